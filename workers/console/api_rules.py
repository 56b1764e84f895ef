"""Sans-IO helpers for the admin API: caller checks, invites and response building."""

import hashlib
from collections.abc import Iterable

from msgspec.structs import replace

from broker.common.errors import ForbiddenError, MalformedMessageError, UnavailableError
from broker.common.sentences import Command
from broker.common.settings.advertised_addresses import join_host_port
from broker.common.settings.sections import HookSettings
from broker.common.text import normalize_text
from broker.wire import console_api
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.hosts.invite import encode_invite
from broker.wire.json_files import decode_json
from broker.wire.mesh_api import InviteEndpoint, InviteTicket
from broker.wire.node import NodeEndpoint, StatusView

ROOT_UID = 0
QR_LENGTH_MAX = 2_000
RUN_LINE_BYTES_MAX = 65_536


def require_node_user_or_root(uid: int | None, own_uid: int) -> int:
    """Return `uid` if it is the node's user or root, who alone may use the local socket.

    Raises:
        ForbiddenError: The UID is another user's or is unknown.
    """
    if uid is None or uid not in (own_uid, ROOT_UID):
        raise ForbiddenError(
            "only the node's user and root may use this socket",
            hint="run certmesh as the user that runs the node",
        )
    return uid


def build_invite_request(
    body: console_api.CreateInviteBody, secret: str, operator: str, default_ttl_s: int
) -> CreateInvite:
    """Build the broker request for a new invite. It carries only the hash of the secret."""
    return CreateInvite(
        secret_hash=hashlib.sha256(secret.encode()).hexdigest(),
        host=normalize_text(body.host).lower(),
        sans=body.sans,
        ttl_s=body.ttl_s or default_ttl_s,
        operator=operator,
        rejoin=body.rejoin,
        uses=body.uses,
        networks=body.networks,
        approve=body.approve,
        person=body.person,
        below=body.below,
    )


def build_invite_with_secret(view: InviteView, secret: str) -> console_api.InviteCreated:
    """Build the invite, including its secret, for display to the operator.

    Raises:
        UnavailableError: The primary's address or the root fingerprint is not known.
    """
    if view.primary is not None and not view.primary.addresses:
        raise UnavailableError(
            "this host has no address that other machines can reach",
            hint=Command("certmesh doctor"),
        )
    if view.primary is None or not view.pin:
        raise UnavailableError(
            "the broker does not know the primary's address yet",
            hint=t"try again when `{Command('certmesh status')}` shows a primary",
        )
    ticket = InviteTicket(
        addresses=view.primary.addresses,
        enroll_port=view.primary.enroll_port,
        pin=view.pin,
        host=view.host,
        expires_at=view.expires_at,
        secret=secret,
        mesh=view.mesh_id,
        sans=view.sans,
        server_name=view.primary.server_name,
    )
    return console_api.InviteCreated(
        invite=encode_invite(_add_standbys(ticket, view.standbys)),
        invite_id=view.invite_id,
        host=view.host,
        sans=view.sans,
        expires_at=view.expires_at,
        state=view.state,
        pin=view.pin,
        mesh_id=view.mesh_id,
        places=tuple(join_host_port(address, ticket.enroll_port) for address in ticket.addresses),
        uses=view.uses,
        networks=view.networks,
        approve=view.approve,
        person=view.person,
        below=view.below,
    )


def _add_standbys(ticket: InviteTicket, standbys: Iterable[NodeEndpoint]) -> InviteTicket:
    """Add the standbys to a ticket, as far as it still fits into a QR code."""
    for standby in standbys:
        added = InviteEndpoint(standby.addresses, standby.enroll_port, standby.server_name)
        longer = replace(ticket, standbys=(*ticket.standbys, added))
        if len(encode_invite(longer)) <= QR_LENGTH_MAX:
            ticket = longer
    return ticket


def build_certificate_view(
    status: StatusView, files: dict[str, str]
) -> console_api.CertificateView:
    """Combine this node's certificate status with its file paths."""
    own = status.own
    return console_api.CertificateView(
        host=status.node.host,
        present=bool(own and own.serial),
        serial=own.serial if own else "",
        not_before=own.not_before if own else None,
        not_after=own.not_after if own else None,
        renew_at=own.renew_at if own else None,
        served=own.served if own else "unknown",
        served_serial=own.served_serial if own else "",
        sans=own.sans if own else (),
        last_error=own.last_error if own else "",
        files=files,
    )


def build_hook_list_entry(hook: HookSettings) -> console_api.HookListEntry:
    """Convert a configured hook to its API representation."""
    return console_api.HookListEntry(
        name=hook.name,
        command=hook.command,
        event=hook.event,
        timeout_ms=hook.timeout.ms,
        user=hook.user,
        retries=hook.retries,
    )


def parse_hook_runs(
    lines: Iterable[bytes], name: str, limit: int
) -> tuple[console_api.HookRun, ...]:
    """Parse the hook log, newest first, skipping damaged lines. An empty `name` matches all."""
    runs = []
    for line in lines:
        try:
            run = decode_json(line[:RUN_LINE_BYTES_MAX], console_api.HookRun)
        except MalformedMessageError:
            continue
        if name in ("", run.hook):
            runs.append(run)
    return tuple(reversed(runs[-limit:] if limit else []))
