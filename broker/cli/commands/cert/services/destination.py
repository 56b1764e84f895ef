"""Prepare and remove what a service's deployment needs: its directory, and root's help."""

import os
import pwd
import shlex
import stat
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

import click
from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.cli.node.certificates import summarize_file
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.node.system_tools import run_system_command
from broker.cli.service import root_helper
from broker.cli.service.polkit import get_hook_user_name
from broker.cli.service.undoable_steps import UndoableStep, apply_steps_or_roll_back
from broker.cli.service.unit import build_systemd_unit
from broker.common.deploy import files, programs
from broker.common.deploy.messages import Destination, Source
from broker.common.deploy.service import ServiceDescription, list_configs
from broker.common.errors import (
    ConflictError,
    FileRejectedError,
    ForbiddenError,
    NotFoundError,
    StorageError,
)
from broker.common.host.service_files import (
    SERVICES_DIR,
    UNCHANGED_ID,
    resolve_user_and_group,
)
from broker.common.host.systemd import is_systemd_running
from broker.common.proxy import site_records
from broker.common.runtime import memo
from broker.common.runtime.unsafe_dirs import read_file_in_untrusted_directory
from broker.common.sentences import with_sudo
from broker.wire.monitoring.problems import ProblemCode


def plan(
    ctx: CLIContext, config: ServiceDescription, previous: ServiceDescription | None
) -> tuple[ServiceDescription, list[UndoableStep]]:
    """Return the completed configuration, and the steps for `apply` that prepare this host for it.

    The node can write `previous`, so nothing in it decides what root does.
    """
    _check_owner_exists(config.user)
    node_user = get_hook_user_name(ctx.settings)
    is_confined = bool(node_user) or ctx.settings.users.uses_separate_accounts
    with run_as_root_if_started_as_root() as is_root:
        helper = root_helper.find(ctx.home) if is_root else None
        recorded = helper.read_description(config.label) if helper else None
        config = _prepare_root_command(config, node_user, is_root=is_root)
        if is_root and is_systemd_running() and _needs_root(config, is_confined=is_confined):
            config = replace(config, truststore=_may_write_truststore(config, recorded))
            return _plan_with_helper(ctx, config, recorded, node_user or "root")
    if config.source and is_root and is_confined:
        raise ConflictError(
            "without systemd, root cannot read the files of --from for a node that is not root",
            hint="repeat the command as the node's user, with files that this user may read",
        )
    _check_node_can_deploy_alone(config, node_user, is_root=is_root)
    earlier = previous.destination if previous and not previous.helper else None
    config = replace(config, truststore=_may_write_truststore(config, recorded or earlier))
    config = replace(config, created=_find_directory_to_create(config.place, earlier))
    steps = _build_directory_steps(config.destination, as_root=not node_user)
    if not (node_user and is_root):
        steps += _build_owner_steps(config.destination, earlier)
    if helper and recorded:
        steps.append(
            UndoableStep("remove its description", partial(helper.remove_description, config.label))
        )
    return config, steps


def _needs_root(config: ServiceDescription, *, is_confined: bool) -> bool:
    return bool(config.destination.has_reload or config.source or (config.place and is_confined))


def apply(ctx: CLIContext, steps: Sequence[UndoableStep]) -> None:
    """Run the steps from `plan`. If one fails, the earlier ones are undone."""
    try:
        with run_as_root_if_started_as_root():
            apply_steps_or_roll_back(steps, ctx.screen.warn)
    except OSError as error:
        raise StorageError(f"cannot set up the service: {error}; nothing was changed") from None


def _plan_with_helper(
    ctx: CLIContext, config: ServiceDescription, recorded: Destination | None, node_user: str
) -> tuple[ServiceDescription, list[UndoableStep]]:
    for unit in config.destination.units:
        _check_unit_exists(unit)
    root_helper.check_user_cannot_change_program(node_user)
    helper = root_helper.RootHelper(build_systemd_unit(ctx.home, system=True))
    created = _find_directory_to_create(config.place, recorded)
    config = replace(config, created=created, helper=helper.socket)
    if config.source and not config.user.partition(":")[0]:  # the node must not get that key
        config = replace(config, user=f"root{config.user}")
    destination = replace(config.destination, user=config.user or node_user)
    steps = helper.build_install_steps(node_user, {config.label: destination})
    steps = [*_build_owner_steps(destination, recorded), *steps]
    return config, [*_build_directory_steps(destination, as_root=True), *steps]


def can_node_read_key(config: ServiceDescription, node_user: str) -> bool:
    """Return whether the copies' owner or group is also the node's, as a container's ID may be."""
    if not (config.helper and node_user):
        return False
    (uid, gid) = resolve_user_and_group(config.user)
    node = pwd.getpwnam(node_user)
    is_in_group = config.group_readable and gid in os.getgrouplist(node_user, node.pw_gid)
    return uid == node.pw_uid or is_in_group


def _check_owner_exists(owner: str) -> None:
    try:
        resolve_user_and_group(owner)
    except LookupError as error:
        hint = "install the service first, or for a container use --user UID[:GID]"
        raise click.UsageError(f"{error}; {hint}") from None


def _prepare_root_command(
    config: ServiceDescription, node_user: str, *, is_root: bool
) -> ServiceDescription:
    if config.root_command or config.container:
        _check_root_can_run_commands(node_user, is_root=is_root)
    if config.root_command and not config.container:
        return replace(config, root_command=_resolve_command(config.root_command))
    return config


def _check_root_can_run_commands(node_user: str, *, is_root: bool) -> None:
    if not is_root:
        raise ForbiddenError(
            "only root can let this host run a command as root",
            hint="repeat the command with sudo, or omit --run-as root and --for",
        )
    if node_user not in {"", "root"} and not is_systemd_running():
        raise ConflictError(
            f"this node runs as {node_user}, and without systemd it cannot run a command as root",
            hint="omit --run-as, --for and --container, and give a COMMAND that it may run",
        )


def _resolve_command(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command with the absolute path of its program, if it is safe for root to run."""
    if not (program := programs.find(command[0])):
        raise NotFoundError(
            f"cannot find the program {command[0]!r}",
            hint="give the full path of an executable file",
        )
    command = (program, *command[1:])
    if problem := programs.find_problem(command):
        raise ConflictError(
            f"root will not run this command, because {problem}",
            hint="give the full path of a copy that only root can change: "
            "sudo install PROGRAM /usr/local/sbin/",
        )
    return command


def _may_write_truststore(config: ServiceDescription, earlier: Destination | None) -> bool:
    """Return whether to deliver a trust store. One that the operator made is never replaced."""
    is_ours = earlier is not None and earlier.truststore and earlier.directory == config.place
    return config.pkcs12 and (is_ours or not os.path.lexists(Path(config.place, files.TRUSTSTORE)))


@memo.remembered
def _check_unit_exists(unit: str) -> None:
    state = run_system_command(["systemctl", "show", "--property=LoadState", "--value", "--", unit])
    if state.strip() == "not-found":
        raise NotFoundError(
            f"this host has no systemd unit {unit}",
            hint="install the service first, or name its unit with --reload UNIT",
        )


def _check_node_can_deploy_alone(
    config: ServiceDescription, node_user: str, *, is_root: bool
) -> None:
    """Refuse what only the root helper could do, and say why it is not available."""
    verb = "restart" if config.restart else "reload"
    if config.unit and not is_systemd_running():
        raise ConflictError(
            f"systemd is not running on this host, so --{verb} {config.unit} cannot work",
            hint=f"omit --{verb}, and end the line with the command that {verb}s the service: "
            "-- COMMAND",
        )
    as_system = (
        "repeat the command with sudo on a node that runs as a system service "
        "(see docs/guides/install.md)"
    )
    if config.unit:
        raise ForbiddenError(
            f"only root can let this host {verb} {config.unit}",
            hint=f"{as_system}; for a user service, use: -- systemctl --user {verb} "
            f"{shlex.quote(config.unit)}",
        )
    if not node_user or not config.place:
        return
    uid, gid = resolve_user_and_group(config.user)
    own_uid, own_gid = resolve_user_and_group(node_user)
    groups = {UNCHANGED_ID, own_gid, os.getegid(), *os.getgroups()}
    is_own_user = os.geteuid() == own_uid
    if uid not in {UNCHANGED_ID, own_uid} or (is_own_user and gid not in groups):
        raise ConflictError(
            f"renewals on this node run as {node_user}, which cannot chown files to {config.user}",
            hint="omit --user and use --group-readable" if is_root else as_system,
        )
    place = Path(config.place)
    nearest = next(path for path in (place, *place.parents) if os.path.exists(path))  # noqa: PTH110 (never raises)
    if is_own_user and not os.access(nearest, os.W_OK | os.X_OK, effective_ids=True):
        create = shlex.join(("sudo", "install", "-d", "-m", "750", "-o", node_user, config.place))
        raise ConflictError(
            f"this node runs as {node_user}, who cannot write to {nearest}",
            hint=f"choose another directory, or give it this one: {create}",
        )


def _find_directory_to_create(place: str, earlier: Destination | None) -> str:
    """Return the topmost directory that exists only for this service, or ""."""
    if earlier is not None and earlier.directory == place and earlier.created:
        return earlier.created
    if not place:
        return ""
    if os.path.lexists(place) and not os.path.isdir(place):  # noqa: PTH112 (never raises)
        raise ConflictError(f"{place} is not a directory", hint="give a directory with --to")
    paths = (*reversed(Path(place).parents), Path(place))
    return next((str(path) for path in paths if not os.path.lexists(path)), "")


def _build_directory_steps(destination: Destination, *, as_root: bool) -> list[UndoableStep]:
    """Return the step that creates the directory. A node that is not root creates its own."""
    if not as_root or not destination.created or os.path.lexists(destination.directory):
        return []
    create, remove = (partial(act, destination) for act in (files.create_directory, files.remove))
    return [UndoableStep(f"create {destination.directory}", create, remove)]


def _build_owner_steps(destination: Destination, earlier: Destination | None) -> list[UndoableStep]:
    """Return the step that applies another owner to a directory that `cert add` created earlier."""
    directory = destination.directory
    if earlier is None or earlier.directory != directory or not earlier.created:
        return []
    before, after = ((each.user, each.group_readable) for each in (earlier, destination))
    if before == after or not os.path.lexists(directory):
        return []
    change, restore = (partial(files.set_directory_owner, each) for each in (destination, earlier))
    return [UndoableStep(f"change the owner of {directory}", change, restore)]


def find_access_problem(config: ServiceDescription) -> str:
    """Return why the owner of the files cannot reach them, and what to do, or ""."""
    user, _, group = config.user.partition(":")
    uid, gid = resolve_user_and_group(config.user)
    if not config.place or uid == 0 or not (user or group) or (user or group).isdecimal():
        return ""  # numbers are a container's, which sees only the mounted directory
    groups = {gid, *(os.getgrouplist(user, pwd.getpwnam(user).pw_gid) if user else ())}
    place = Path(config.place)
    with run_as_root_if_started_as_root():
        for path in (*reversed(place.parents), place):
            try:
                status = path.stat()
            except OSError:
                return ""
            bit = stat.S_IXGRP if status.st_gid in groups else stat.S_IXOTH
            if not status.st_mode & (stat.S_IXUSR if status.st_uid == uid else bit):
                fix = shlex.join(("sudo", "chmod", "a+x", str(path)))
                return f"{user or group} cannot enter {path}; choose another --to, or run: {fix}"
    return ""


def undo(ctx: CLIContext, label: str, config: ServiceDescription | None, *, keep: bool) -> str:
    """Remove a service's description and, unless `keep`, its files. Return their directory if so.

    Files in a directory that the operator made stay if they serve only a COMMAND, because that may
    have other uses for them.
    """
    with run_as_root_if_started_as_root() as is_root:
        # The proxy would not load without them.
        keep |= any(site.label == label and site.is_live for site in site_records.list_all())
        helper = root_helper.find(ctx.home)
        recorded = helper.read_description(label) if helper else None
        if helper and helper.has_description(label) and not is_root:
            raise ForbiddenError(
                f"root deploys the files of {label}, so only root can remove it",
                hint=with_sudo(ctx.format_command(f"cert remove {label}")),
            )
        if helper and recorded:
            removed = _remove_files(recorded, keep=keep)
            helper.remove_description(label)
            return removed
    # This runs as the node's user, who wrote `config`.
    return _remove_files(config.destination, keep=keep) if config and not config.helper else ""


def release_all(ctx: CLIContext) -> None:
    """Remove the root helper of a node that leaves its mesh, and name the copies that stay.

    A service may not start without its files, so they are not deleted.
    """
    directory = ctx.paths.certificates / SERVICES_DIR
    sites = {site.label: site for site in site_records.list_live(ctx.home)}
    for site in sites.values():
        text = (
            f"the site {site.file} stays, but its certificate in {site.place} is no longer "
            f"renewed; to end it, delete the site, reload {site.proxy}, and only then delete the "
            "certificate"
        )
        if site.is_kept:
            text = (
                f"the guard of {site.names[0]} stays, and admits nobody; to open the site, delete "
                f"the lines that refer to it, reload {site.proxy}, and only then delete {site.file}"
            )
        ctx.screen.warn(ProblemCode.SERVICE_FILES_ABANDONED, text, site.label)
    for config in list_configs(directory):
        if config.place and config.label not in sites:
            ctx.screen.warn(
                ProblemCode.SERVICE_FILES_ABANDONED,
                f"the files of {config.label} in {config.place}, including its key, are no longer "
                "renewed; take them out of the service's configuration, and delete them",
                config.label,
            )
    with run_as_root_if_started_as_root() as is_root:
        if is_root and (helper := root_helper.find(ctx.home)):
            helper.uninstall()


def has_own_files(destination: Destination) -> bool:
    """Return whether `cert remove` deletes the copies."""
    is_managed = destination.created or destination.has_reload or destination.pkcs12
    return bool(destination.directory and is_managed)


def _remove_files(destination: Destination, *, keep: bool) -> str:
    if keep or not has_own_files(destination):
        return ""
    try:
        files.remove(destination)
    except OSError as error:
        raise StorageError(
            f"cannot delete the files in {destination.directory}: {error.strerror or error}",
            hint="repair the directory, or add --keep-files",
        ) from None
    return destination.directory


def read_regular_file_with_size_limit(path: Path) -> bytes:
    """Read a bounded part of a node's file, or return b"" unless it is a readable regular file.

    Symlinks are followed, so call this as the node's user.
    """
    real = Path(os.path.realpath(path))
    try:
        return read_file_in_untrusted_directory(real.parent, real.name)
    except OSError:
        return b""


def require_no_unrelated_files_overwritten(
    config: ServiceDescription,
    names: Collection[str],
    services: Sequence[ServiceDescription],
    host_dir: Path,
) -> None:
    """Refuse a directory in which the copies would replace unrelated files.

    `names` are the names requested for the service, normalized.
    """
    host_pem = read_regular_file_with_size_limit(host_dir / "live" / "cert.pem")
    place = Path(config.place)
    hint = "give each service its own --to directory"
    with run_as_root_if_started_as_root():
        users = {
            service.label
            for service in services
            if service.place and os.path.realpath(service.place) == os.path.realpath(place)
        }
        if others := sorted(users - {config.label}):
            raise ConflictError(
                f"the service {others[0]} already uses the directory {place}", hint=hint
            )
        found = [n for n in files.list_names(config.destination) if os.path.lexists(place / n)]
        if not found or users:
            return
        is_own = _directory_has_service_certificate(place, {config.label, *names}, host_pem)
        if not (is_own or _directory_has_copies(place, config.source)):
            raise ConflictError(
                f"{place} already contains {', '.join(found)}, which would be replaced",
                hint=f"{hint}, or move those files away first",
            )


def _directory_has_copies(place: Path, source: Source | None) -> bool:
    """Return whether certmesh has put a certificate with the source's names in the directory."""
    if source is None or not all(os.path.lexists(place / n) for n in ("ca.pem", "combined.pem")):
        return False
    try:
        pem = read_file_in_untrusted_directory(place, "fullchain.pem")
        return not set(summarize_file(pem, "fullchain.pem").names).isdisjoint(source.names)
    except OSError, FileRejectedError:
        return False


def _directory_has_service_certificate(
    place: Path, common_names: Collection[str], host_pem: bytes
) -> bool:
    """Return whether the directory has this service's certificate, as after `cert remove`."""
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415 (slow import)

    errors: tuple[type[Exception], ...] = (OSError, *PARSE_ERRORS)
    try:
        pem = read_file_in_untrusted_directory(place, "fullchain.pem")
        leaf = x509.load_pem_x509_certificate(pem)
        own = x509.load_pem_x509_certificate(host_pem)
    except errors:
        return False
    names = [name.value for name in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    is_ours = len(names) == 1 and names[0] in common_names
    return is_ours and leaf.issuer == own.issuer and leaf.subject != own.subject
