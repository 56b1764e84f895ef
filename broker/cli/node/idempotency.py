"""Detect whether `init` or `join` has already been done, so that repeating it succeeds.

Only an exact match counts. A different setting, mesh or host name is a conflict, and a host that
was revoked or whose certificate has expired does not count as joined.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path

from broker.cli.context import CLIContext
from broker.cli.node.certificates import read_leaf_summary
from broker.cli.node.home import NODE_NAME_KEY, SettingValues, convert_tuple_to_toml_list
from broker.cli.node.settings_file import parse_toml, read_settings_text
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError, MeshExistsError
from broker.common.sentences import Command
from broker.wire.json_files import decode_json
from broker.wire.mesh_api import InviteTicket
from broker.wire.node import GetNode, Membership


def find_membership_from_earlier_init(
    ctx: CLIContext, name: str, requested: SettingValues
) -> Membership | None:
    """Return the membership if this node holds the CA of mesh `name` (any mesh if empty)."""
    membership = _load_membership(ctx)
    if membership is None or not path_checks.exists(ctx.paths.authority):
        return None
    if name.strip().lower() not in ("", membership.mesh_name):
        return None
    _require_settings_match(ctx, membership, requested)
    return membership


def find_membership_from_earlier_join(
    ctx: CLIContext, ticket: InviteTicket | None, pin: str, requested: SettingValues
) -> Membership | None:
    """Return the membership if this node is already a valid member of the requested mesh.

    Args:
        ctx: The CLI context.
        ticket: The decoded invite. Without one, `pin` identifies the mesh.
        pin: The CA fingerprint. If it is empty and there is no invite, any mesh matches.
        requested: The settings from command-line options.
    """
    membership = _load_membership(ctx)
    if membership is None or not _is_own_certificate_still_valid(ctx, membership):
        return None
    if ticket is None:
        is_same = pin in ("", membership.pin)
    else:
        is_same = was_joined_with_invite(membership, ticket) or (
            (ticket.mesh or membership.mesh_id, ticket.host)
            == (membership.mesh_id, membership.host)
        )
    if not is_same:
        return None
    _require_settings_match(ctx, membership, requested)
    return membership


def was_joined_with_invite(membership: Membership, ticket: InviteTicket) -> bool:
    return membership.invite_id == hashlib.sha256(ticket.secret.encode()).hexdigest()


def is_node_answering(ctx: CLIContext) -> bool:
    """Return whether the node runs. One that does not cannot tell whether it was revoked."""
    try:
        ctx.create_api_client().call(GetNode())
    except MeshError:
        return False
    return True


def is_blank_invite(args: Sequence[str]) -> bool:
    """Return whether the invite is blank, as `invite create` prints it for an existing member."""
    return bool(args) and not "".join(args).strip()


def _load_membership(ctx: CLIContext) -> Membership | None:
    """Return this node's membership, or None. The code that runs next reports unreadable files."""
    try:
        return decode_json(ctx.paths.membership.read_bytes(), Membership)
    except OSError, MeshError:
        return None


def _require_settings_match(
    ctx: CLIContext, membership: Membership, requested: SettingValues
) -> None:
    """Raise `MeshExistsError` if the options ask for settings that the node does not have."""
    raw = parse_toml(read_settings_text(ctx.settings_file), str(ctx.settings_file))
    differing = {
        (section, key): value
        for (section, key), value in requested.items()
        if raw.get(section, {}).get(key) != convert_tuple_to_toml_list(value)
    }
    if not differing:
        return
    names = [".".join(name) for name in differing]
    hint = "to change a setting: " + ctx.format_command(f"config set {names[0]} VALUE")
    if NODE_NAME_KEY in differing:
        hint = Command(
            f"certmesh host rename {membership.host} {differing[NODE_NAME_KEY]}", on="the primary"
        )
    raise MeshExistsError(
        f"the node in {ctx.home} already belongs to a mesh, with another {', '.join(names)}; "
        "nothing was changed",
        hint=hint,
    )


def _is_own_certificate_still_valid(ctx: CLIContext, membership: Membership) -> bool:
    """Return whether this host's certificate is unexpired and not known to be revoked."""
    if (
        _read_not_after(ctx.paths.certificates / membership.host / "live" / "cert.pem")
        <= wall_clock_s()
    ):
        return False
    try:
        return not ctx.create_api_client().call(GetNode()).put_out
    except MeshError:
        return True  # the node is not running: `certmesh up` is the next step either way


def _read_not_after(certificate: Path) -> int:
    try:
        return read_leaf_summary(certificate).not_after
    except OSError, MeshError:
        return 0
