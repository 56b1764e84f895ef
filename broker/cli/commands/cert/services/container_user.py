"""Choose the owner of a container's files, as a user and group of the host."""

import contextlib
import io
import re
import tarfile

import click

from broker.cli.context import CLIContext
from broker.common.deploy import commands, containers, units
from broker.common.deploy.containers import Container
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import ServiceDescription
from broker.common.host.container_program import Process, map_to_host
from broker.common.host.service_files import resolve_user_and_group
from broker.common.sentences import Sentence, Wording, with_sudo

_ENTRY = re.compile(r"(?m)^([^:\n]+):[^:\n]*:([0-9]{1,10}):")


def choose(
    engine: str, container: Container, program: Process | None, recorded: Destination
) -> str:
    """Return the program's user. While none runs, keep the owner, or use the image's user."""
    user = container.config.user
    earlier = recorded.user if recorded.container == container.plain_name else ""
    if program:
        ids = f"{program.uid}:{program.gid}"
        # Another spelling of the same owner would count as a change.
        spellings = (one for one in (earlier, user) if one in {ids, str(program.uid)})
        return next(spellings, ids if program.uid else "root")
    if earlier not in {"", "root"}:
        return earlier
    if user not in {"", "root"}:
        with contextlib.suppress(LookupError):
            return _translate(engine, container, user)
    return "root"


def is_plain_default(container: Container, owner: str) -> bool:
    """Return whether 0.4.0, which looked at no process, chooses this owner without `--user`."""
    user = container.config.user
    return owner == (user if re.fullmatch(r"[0-9]+(:[0-9]+)?", user) else "root")


def resolve(engine: str, container: Container, owner: str) -> str:
    """Return the value of `--user`, in numbers if only the container knows its names."""
    with contextlib.suppress(LookupError):
        resolve_user_and_group(owner)
        return owner
    try:
        return _translate(engine, container, owner)
    except LookupError:
        raise click.UsageError(
            f"cannot find {owner!r} on this host or in the container {container.plain_name}; "
            "omit --user, or give UID[:GID]"
        ) from None


def describe_doubt(ctx: CLIContext, config: ServiceDescription, program: Process | None) -> Wording:
    """Return why the program may be unable to read its key, or ""."""
    uid, _ = resolve_user_and_group(config.user)
    edit = ctx.format_command(f"cert edit {config.label}")
    if config.group_readable:
        return ""
    if program is None and uid == 0:
        return Sentence(
            t"only root can read the key; for another user, run: {with_sudo(edit)} --user UID"
        )
    if program and program.uid not in {0, uid}:
        return Sentence(
            t"the program in {config.container} runs as UID {program.uid}, which cannot read the "
            t"key; to allow that, run: {with_sudo(edit)} --user {program.uid}:{program.gid}"
        )
    return ""


def _translate(engine: str, container: Container, owner: str) -> str:
    """Return a container's USER[:GROUP] in the host's numbers, or raise `LookupError`."""

    def look_up(name: str, path: str, table: str) -> str:
        if not name:
            return ""
        number = name if name.isdecimal() else _read_ids(engine, container, path)[name]
        return str(map_to_host(container.state.pid, table, int(number)))

    user, colon, group = owner.partition(":")
    return look_up(user, "/etc/passwd", "uid_map") + colon + look_up(group, "/etc/group", "gid_map")


def _read_ids(engine: str, container: Container, path: str) -> dict[str, str]:
    if not container.id:
        return {}
    with contextlib.suppress(units.ReloadError, tarfile.TarError):
        data = io.BytesIO(containers.read_archive(engine, container, path))
        with tarfile.open(fileobj=data, mode="r:") as archive:
            entry = archive.next()
            if entry and entry.isfile() and (file := archive.extractfile(entry)):
                text = file.read(commands.OUTPUT_BYTES_MAX).decode(errors="replace")
                return dict(_ENTRY.findall(text))
    return {}
