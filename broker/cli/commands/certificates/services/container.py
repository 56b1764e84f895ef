"""`cert add --container`: find the container, choose defaults from it, and check its mounts."""

import json
import re
from pathlib import Path
from typing import Any

import click

from broker.cli.commands.certificates.services.presets import Instructions
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.deploy import containers, programs, units
from broker.deploy.containers import Container
from broker.deploy.service import ServiceCertificateConfig
from broker.display.duration import Duration
from broker.errors import ConflictError, ForbiddenError, NotFoundError
from broker.settings.advertised_addresses import join_host_port

RESTART_WAIT = Duration.parse("2m")
_NAME = re.compile(r"(?:(docker|podman):)?([A-Za-z0-9][A-Za-z0-9_.-]{0,252})")


def fill_in(options: dict[str, Any], preset: str | None) -> Container:
    """Inspect the container, and set the options of `cert add` that follow from it."""
    if preset or options["unit"] or options["run_as"]:
        raise click.UsageError(
            "--container cannot be used with --for, --reload, --restart or --run-as; it restarts "
            "the container, or runs COMMAND in it"
        )
    if not (match := _NAME.fullmatch(options["container"])):
        raise click.UsageError(
            f"--container takes NAME, docker:NAME or podman:NAME, not {options['container']!r}"
        )
    name, command = match[2], options["command"]
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise ForbiddenError(
                f"only root can let this host reload the container {name}",
                hint="repeat the command with sudo on the container's host; for a rootless engine, "
                f"use: --to DIR -- podman exec {name} COMMAND",
            )
        engine, container = _find((match[1],) if match[1] else containers.ENGINES, name)
        if not command:
            _require_restartable(engine, container)
    options.update(container=name, engine=engine, restart=not command)
    options.update(root_command=command, command=())
    if not options["owner"] and re.fullmatch(r"[0-9]+(:[0-9]+)?", container.config.user):
        options["owner"] = container.config.user
    if not command:
        options["hook_timeout"] = options["hook_timeout"] or RESTART_WAIT
        if options["probes"]:
            options["probe_wait"] = options["probe_wait"] or RESTART_WAIT
    return container


def _require_restartable(engine: str, container: Container) -> None:
    name = container.name.removeprefix("/")
    try:
        if unit := containers.find_unit(container):
            hint = containers.advise(engine, container, unit)
            raise ConflictError(f"systemd manages the container {name}", hint=hint)
    except units.ReloadError as error:
        raise ConflictError(
            f"cannot tell whether systemd manages the container {name}: {error}",
            hint="try again, or add a COMMAND that reloads it",
        ) from None


def _find(engines: tuple[str, ...], name: str) -> tuple[str, Container]:
    found, reasons = {}, []
    for engine in filter(None, map(programs.find, engines)):
        try:
            if containers.is_engine_stopped(engine):
                reasons.append("Docker is not running")
                continue
            container = containers.inspect(engine, name)
            found[container.id] = engine, container  # `docker` may be a wrapper for Podman
        except units.ReloadError as error:
            reasons.append(str(error))
    if len(found) > 1:
        raise ConflictError(
            f"both Docker and Podman have a container named {name}",
            hint=f"use --container docker:{name} or --container podman:{name}",
        )
    if not found:
        reason = "; ".join(reasons) or f"this host has no {' or '.join(engines)}"
        raise NotFoundError(
            f"cannot find the container {name}: {reason}",
            hint=f"create it first, and give the name that sudo {engines[0]} ps --all shows",
        )
    return found.popitem()[1]


def build_instructions(config: ServiceCertificateConfig, container: Container) -> Instructions:
    """Return the Compose lines that the container lacks. They are empty if its mounts are right."""
    with run_as_root_if_started_as_root():
        files = container.list_mounted_files(config.place)
        if not files and container.find_directory(config.place):
            return Instructions("")
    problem = (
        f"mounts {', '.join(files)} singly, and would keep the old files after a renewal. Mount "
        "the directory instead"
        if files
        else "does not mount the directory. Add it"
    )
    volume = json.dumps(f"{config.place}:{config.place}:ro".replace("$", "$$"), ensure_ascii=False)
    return Instructions(
        f"the container {config.container} {problem}, with these Compose lines or with -v. Have "
        "the program read fullchain.pem and key.pem there, and recreate the container.",
        settings=f"volumes:\n  - {volume}\n",
    )


def print_notes(ctx: CLIContext, config: ServiceCertificateConfig, container: Container) -> None:
    """Say what the program in the container needs, before the command waits for its port."""
    name, note = config.container, ctx.screen.print_note
    with run_as_root_if_started_as_root():
        inside = container.find_directory(config.place)
        users = containers.list_network_users(config.engine, container) if config.restart else []
    if names := ", ".join(one.name.removeprefix("/") for one in users):
        note(f"each restart of {name} also restarts what uses its network: {names}")
    if inside:
        note(f"in {name}, the files are {Path(inside, 'fullchain.pem')} and key.pem beside it")
    if config.owner == "root":
        user = container.config.user if container.config.user not in {"", "root"} else ""
        note(
            f"only root can read the key; if the program starts as {user or 'another user'}, add "
            "--user UID[:GID]"
        )
    if not config.probes and (ports := _list_published_ports(container)):
        note(f"{name} publishes {', '.join(ports)}; give its TLS port with --probe")
    if container.state.status not in {"running", "restarting"}:
        note(f"{name} is not running, and renewals will not start it")
    elif inside and config.restart and config.probes:
        note(f"{name} will be restarted, and has {config.probe_wait_ms / 1000:g} s to serve them")


def _list_published_ports(container: Container) -> list[str]:
    local = {"", "0.0.0.0", "::", "127.0.0.1"}  # noqa: S104 (nothing is bound here)
    targets = {
        b.host_port if b.host_ip in local else join_host_port(b.host_ip, int(b.host_port))
        for port, bindings in (container.network_settings.ports or {}).items()
        for b in bindings or ()
        if port.endswith("/tcp") and b.host_port.isdecimal()
    }
    return sorted(targets)
