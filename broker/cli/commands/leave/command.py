"""`certmesh leave`: remove this host from its mesh.

The command first notifies the CA, while the certificate can still authenticate the host. It then
stops the node, deletes the private key and archives the remaining state. If it is interrupted at
any point, running it again resumes.
"""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import msgspec

from broker.cli.commands.cert.services import destination
from broker.cli.commands.leave import cleanup as leave_cleanup
from broker.cli.commands.up import stop_node
from broker.cli.context import CLIContext
from broker.cli.node import local_names, subprocesses
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.ssh import guard
from broker.common import errors, path_checks
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import list_configs
from broker.common.host.service_files import SERVICES_DIR
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence, Wording, with_sudo
from broker.wire.json_files import decode_json
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import GetNode, Membership, NodeEndpoint, NodeView
from broker.wire.processes.helper_error import HelperProcessErrorOutput

ENROLL_MODULE = "workers.enroll"
FORCEABLE_ERRORS = frozenset(
    {errors.ErrorCode.PEER_UNREACHABLE, errors.ErrorCode.NOT_PRIMARY, errors.ErrorCode.NOT_A_MEMBER}
)
"""Errors that `--force` ignores: no primary is reachable, or it rejects this certificate."""


@click.command(cls=CommandWithGlobalOptions)
@click.option("--force", is_flag=True, help="Leave even if the primary cannot be notified.")
@pass_session
def leave(ctx: CLIContext, *, force: bool) -> int:
    """Leave the mesh and delete this host's private key.

    The host's certificates are revoked and its remaining state is archived. A node that has the CA
    key must give it up first, unless the node has already been removed from the mesh.
    """
    if (previous := leave_cleanup.find_completed_leave(ctx.paths)) is not None:
        _print_leave_result(ctx, *previous, changed=False)
        return Exit.OK
    membership = _read_membership(ctx)
    marker = leave_cleanup.read_leave_marker(ctx.paths)
    if marker is None:
        require_no_ca_key(ctx, membership)
        if ctx.settings.ssh.enabled:
            raise errors.ConflictError(
                "SSH is enabled, and other hosts would refuse this host's revoked certificate",
                hint=t"first run: {with_sudo(ctx.format_command('ssh disable'))}",
            )
        guard.require_disabled(ctx)
        question = f"Leave {membership.mesh_name} as {membership.host} and delete its private key?"
        services = list_configs(ctx.paths.certificates / SERVICES_DIR)
        if labels := ", ".join(one.label for one in services if one.source):
            question = f"This ends the deployment of these services: {labels}. {question}"
        if labels := ", ".join(one.label for one in services if not one.source):
            question = f"This revokes the certificates of these services: {labels}. {question}"
        if names := local_names.list_announced(ctx.paths, ctx.settings):
            ctx.screen.print_note(f"once this host has left, {', '.join(names)} will not resolve")
        if ctx.settings.listen.check:
            text = "once this host has left, a proxy that asks its check refuses every request"
            ctx.screen.warn(ProblemCode.CHECK_DISABLED, text)
        ctx.confirm(question)
        # If the CA key is still here, the node was already removed, so skip the notification.
        notified = not path_checks.exists(ctx.paths.authority) and _notify_ca_of_leave(
            ctx, membership, force=force
        )
        marker = leave_cleanup.write_leave_marker(
            ctx.paths, _format_today_utc(), ca_notified=notified
        )
    stop_node(ctx)
    destination.release_all(ctx)
    _print_leave_result(
        ctx,
        membership,
        marker,
        str(leave_cleanup.delete_keys_and_archive_node_state(ctx.paths, marker)),
    )
    return Exit.OK


def leave_without_notifying_ca(ctx: CLIContext, *, keeps_services: bool) -> None:
    """Stop this node and archive its state without notifying the CA, for `join --again`."""
    marker = leave_cleanup.read_leave_marker(ctx.paths) or leave_cleanup.write_leave_marker(
        ctx.paths, _format_today_utc(), ca_notified=False
    )
    stop_node(ctx)
    if not keeps_services:
        destination.release_all(ctx)
    has_ca_key = path_checks.exists(ctx.paths.authority)
    archive_dir = leave_cleanup.delete_keys_and_archive_node_state(ctx.paths, marker)
    ctx.screen.print_note(
        f"deleted the old private key; the remaining state is archived in {archive_dir}"
    )
    _mention_kept_backups(ctx, archive_dir)
    if has_ca_key:
        ctx.screen.print_note(f"delete {archive_dir}/ca, which has an encrypted copy of the CA key")


def _mention_kept_backups(ctx: CLIContext, archive_dir: Path) -> None:
    """Leaving never deletes them, because they may be all that is left of the CA."""
    directory = archive_dir / ctx.paths.kept_backups.name
    if any(directory.glob("*.cmbackup")):
        ctx.screen.print_note(
            f"{directory} has a backup of the CA, which the recovery kit opens; delete it unless "
            "you need it to rebuild the CA"
        )


def _read_membership(ctx: CLIContext) -> Membership:
    path = ctx.paths.membership
    try:
        return decode_json(path.read_bytes(), Membership)
    except FileNotFoundError:
        raise errors.NoMeshError(
            f"the node in {ctx.home} is not part of a mesh", hint="there is nothing to leave"
        ) from None
    except (OSError, errors.MalformedMessageError) as error:
        raise errors.NoMeshError(
            f"cannot read {path}: {error}", hint="restore it from a backup"
        ) from None


def require_no_ca_key(ctx: CLIContext, membership: Membership) -> None:
    """Raise ConflictError if this node has the CA key, even with `--force`.

    A node that was removed from the mesh may leave, because the mesh no longer uses its copy of the
    key.
    """
    if not path_checks.exists(ctx.paths.authority):
        return
    try:
        node = ctx.create_api_client().call(GetNode())
    except errors.UnavailableError, errors.NoMeshError:
        node = None
    if node is None or not node.put_out:
        raise errors.ConflictError(
            f"{membership.host} holds the CA key of {membership.mesh_name}",
            hint=_format_how_ca_node_can_leave(ctx, membership.host, node),
        )


def _format_how_ca_node_can_leave(ctx: CLIContext, host: str, node: NodeView | None) -> Wording:
    """Return a hint that explains how a node with the CA key can leave."""
    if node is None:
        return Sentence(
            t"start the node with {ctx.format_command('up')}, then run this command again for "
            t"instructions"
        )
    if node.role == "standby":
        return Sentence(
            t"{Command(f'certmesh standby remove {host}', on='the primary')}; then run this "
            t"command again"
        )
    others = [holder.host for holder in node.key_holders if holder.host != host]
    if others:
        return Sentence(
            t"switch over to a standby first: "
            t"{ctx.format_command(f'standby step-down --to {others[0]}')}; then "
            t"{Command(f'certmesh standby remove {host}', on='the new primary')}; then run this "
            t"command again"
        )
    return Sentence(
        t"this is the only CA host; to destroy {node.mesh.name if node.mesh else 'the mesh'} and "
        t"start over: {ctx.format_command('ca destroy')}, then {ctx.format_command('init')}"
    )


def _notify_ca_of_leave(ctx: CLIContext, membership: Membership, *, force: bool) -> bool:
    """Tell the CA that this host is leaving the mesh, and return True.

    If it cannot be notified, raise, or return False with `force`.
    """
    try:
        _send_leave_request(ctx)
    except errors.MeshError as error:
        if error.code not in FORCEABLE_ERRORS:
            raise
        if not force:
            forced = Sentence(
                t"leave without notifying the CA: {ctx.format_command('leave --force')}"
            )
            hint = Sentence(t"{error.marked_hint}; or {forced}") if error.hint else forced
            raise type(error)(error.detail, hint=hint, reason=error.reason) from None
        ctx.screen.warn(
            ProblemCode.NODE_LEAVE_UNREPORTED,
            t"the CA was not notified ({error.detail}) and still lists {membership.host}; "
            t"{Command(f'certmesh host revoke {membership.host}', on='the primary')}",
        )
        return False
    return True


def _send_leave_request(ctx: CLIContext) -> None:
    """Send the leave request to the primary through the enroll subprocess, over mutual TLS."""
    request: dict[str, Any] = {"leave": True, "primary": _find_primary_endpoint(ctx)}
    last: dict[str, Any] = {}
    settings = str(ctx.paths.settings)
    for message in subprocesses.stream_json_from_helper_process(
        ENROLL_MODULE, ctx.paths, settings, stdin=msgspec.json.encode(request)
    ):
        last = message
    if last.get("kind") == "fault":
        raise msgspec.convert(last, HelperProcessErrorOutput, strict=False).to_exception()
    if last.get("kind") != "left":
        raise subprocesses.build_helper_crash_error(ENROLL_MODULE, 0, ctx.paths)


def _find_primary_endpoint(ctx: CLIContext) -> NodeEndpoint | None:
    """Return the primary's endpoint, or None if the node is stopped or does not know it."""
    try:
        mesh = ctx.create_api_client().call(GetNode()).mesh
    except errors.UnavailableError, errors.NoMeshError:
        return None
    return mesh.primary if mesh is not None else None


def _format_today_utc() -> str:
    return datetime.fromtimestamp(wall_clock_s(), UTC).date().isoformat()


def _print_leave_result(
    ctx: CLIContext,
    membership: Membership,
    marker: leave_cleanup.LeaveInProgressMarker,
    archive_dir: str,
    *,
    changed: bool = True,
) -> None:
    if ctx.json:
        names = {"host": membership.host, "mesh": membership.mesh_name}
        ctx.screen.print_json(
            "leave", {**names, "told": marker.told, "aside": archive_dir, "changed": changed}
        )
        return
    ctx.screen.line(f"{membership.host} left {membership.mesh_name}")
    ctx.screen.line(f"deleted its private key; the remaining state is archived in {archive_dir}")
    _mention_kept_backups(ctx, Path(archive_dir))
