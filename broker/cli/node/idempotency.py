"""Detect whether `init` or `join` has already been done, so that repeating it succeeds.

Only an exact match counts. A different setting, mesh or host name is a conflict, and a host that
was revoked or whose certificate has expired does not count as joined.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path

from broker.cli.context import CLIContext
from broker.cli.node.certificates import read_leaf_summary
from broker.cli.node.home import SettingValues, convert_tuple_to_toml_list
from broker.cli.node.settings_file import parse_toml, read_settings_text
from broker.clock import wall_clock_s
from broker.errors import MeshError
from broker.wire.json_files import decode_json
from broker.wire.mesh_api import InviteTicket
from broker.wire.node import GetNode, Membership


def find_membership_from_earlier_init(
    ctx: CLIContext, name: str, requested: SettingValues
) -> Membership | None:
    """Return the membership if this node holds the CA of mesh `name` (any mesh if empty)."""
    membership = _load_membership_if_settings_match(ctx, requested)
    if membership is None or not ctx.paths.authority.exists():
        return None
    return membership if name.strip().lower() in ("", membership.mesh_name) else None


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
    membership = _load_membership_if_settings_match(ctx, requested)
    if membership is None or not _is_own_certificate_still_valid(ctx, membership):
        return None
    if ticket is None:
        return membership if pin in ("", membership.pin) else None
    is_same = (ticket.mesh or membership.mesh_id, ticket.host) == (
        membership.mesh_id,
        membership.host,
    )
    return membership if is_same or was_joined_with_invite(membership, ticket) else None


def was_joined_with_invite(membership: Membership, ticket: InviteTicket) -> bool:
    """Return whether the membership was created with this invite, which is single-use."""
    return membership.invite_id == hashlib.sha256(ticket.secret.encode()).hexdigest()


def is_blank_invite(args: Sequence[str]) -> bool:
    """Return whether the invite is blank, as `invite create` prints it for an existing member."""
    return bool(args) and not "".join(args).strip()


def _load_membership_if_settings_match(
    ctx: CLIContext, requested: SettingValues
) -> Membership | None:
    """Return this node's membership if it has one and its settings match `requested`.

    Unreadable files yield None; the code that runs next reports the error.
    """
    file = ctx.settings_file
    if not file.exists():
        return None
    try:
        raw = parse_toml(read_settings_text(file), str(file))
        membership = decode_json(ctx.paths.membership.read_bytes(), Membership)
    except (OSError, MeshError):
        return None
    settings_match = all(
        raw.get(section, {}).get(key) == convert_tuple_to_toml_list(value)
        for (section, key), value in requested.items()
    )
    return membership if settings_match else None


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
    except (OSError, MeshError):
        return 0
