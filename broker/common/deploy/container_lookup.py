"""Find the container that `--container` names, in whichever engine has it."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from broker.common.deploy import containers, programs, units
from broker.common.deploy.containers import Container
from broker.common.deploy.messages import Destination
from broker.common.errors import ConflictError, NotFoundError
from broker.common.runtime import memo


def find(engines: Sequence[str], name: str, recorded: Destination) -> tuple[str, Container]:
    """Return the engine and the container with this name, or else of this Compose service.

    The container that root has `recorded` counts as stopped while it does not exist. It then has
    no ID.
    """
    found, reasons = _find_by_name(tuple(engines), name)
    found = found or [pair for pair in list_all(engines) if pair[1].compose_service == name]
    # `docker` may be a wrapper for Podman.
    found = list({one.id: (engine, one) for engine, one in found}.values())
    if len({(engine, one.replica_group or one.id) for engine, one in found}) > 1:
        choices = sorted(f"--container {Path(e).name}:{one.plain_name}" for e, one in found)
        raise ConflictError(f"several containers match {name}", hint=f"use {' or '.join(choices)}")
    if found:  # scaling down removes the replicas with the highest numbers
        return min(found, key=lambda pair: (len(pair[1].name), pair[1].name))
    if _is_recorded(engines, name, recorded):
        if successor := find_successor(recorded):
            raise NotFoundError(
                f"the container {recorded.container} is gone, and {successor} mounts its files",
                hint=f"use --container {successor}",
            )
        return recorded.engine, Container("", recorded.container, containers.State("removed"))
    reason = "; ".join(reasons) or f"this host has no {' or '.join(engines)}"
    raise NotFoundError(
        f"cannot find the container or Compose service {name}: {reason}",
        hint=f"start it first, or give the name that sudo {engines[0]} ps --all shows; for "
        "rootless Docker or Podman, follow the manual's recipe for rootless Podman",
    )


def find_recorded(engine: str, name: str) -> tuple[str, Container]:
    """Return the engine and the container of a service, or raise `ReloadError`.

    The node can write the service's options, so they only choose among the known engines.
    """
    engines = [one for one in containers.ENGINES if one == Path(engine).name]
    found, reasons = _find_by_name(tuple(engines), name)
    if not found:
        raise units.ReloadError("; ".join(reasons) or "its engine is not installed")
    return found[0]


def find_successor(destination: Destination) -> str:
    """Return the running container that mounts the very directory of a missing one, or ""."""
    with suppress(units.ReloadError):
        find_recorded(destination.engine, destination.container)
        return ""
    existing = {one.plain_name: one for _, one in list_all(containers.ENGINES)}
    if destination.container in existing:
        return ""
    names = (name for name, one in existing.items() if _may_replace(one, destination))
    return min(names, key=lambda name: (len(name), name), default="")


def _may_replace(other: Container, recorded: Destination) -> bool:
    """An unrelated project may read the same files, and goes on running after `compose down`."""
    sources = {mount.source for mount in other.mounts or ()}
    if other.state.status != "running" or recorded.directory not in sources or other.is_one_off:
        return False
    if not _is_compose_name(recorded.container):
        return True
    project = re.escape(other.compose_project)
    service = re.escape(other.compose_service)
    is_same_project = _is_compose_name(recorded.container, project=project)
    return is_same_project or _is_compose_name(recorded.container, service=service)


def _is_recorded(engines: Sequence[str], name: str, recorded: Destination) -> bool:
    is_named = name == recorded.container
    is_service = _is_compose_name(recorded.container, service=re.escape(name))
    return Path(recorded.engine).name in engines and (is_named or is_service)


def _is_compose_name(name: str, project: str = ".+", service: str = ".+") -> bool:
    """Compose names a container PROJECT-SERVICE-NUMBER, or the same with underscores."""
    return bool(re.fullmatch(rf"{project}[-_]{service}[-_][0-9]+", name))


@memo.remembered
def _find_by_name(
    engines: tuple[str, ...], name: str
) -> tuple[list[tuple[str, Container]], list[str]]:
    """Return the matches, and why the other engines have none."""
    found = []
    reasons = []
    for engine in filter(None, map(programs.find, engines)):
        try:
            if containers.is_engine_stopped(engine):
                reasons.append("root's Docker is not running")
            else:
                found.append((engine, containers.inspect(engine, name)))
        except units.ReloadError as error:
            reasons.append(str(error))
    return found, reasons


def list_all(engines: Sequence[str]) -> Iterator[tuple[str, Container]]:
    for engine in filter(None, map(programs.find, engines)):
        try:
            if not containers.is_engine_stopped(engine):
                yield from ((engine, one) for one in containers.list_all(engine))
        except units.ReloadError:
            continue
