"""Sans-IO logic for joining: request parsing, validation and error classification.

The CA must be pinned, by the invite or a confirmed fingerprint, before any credential is sent. An
invite that has expired or is for another host is never sent.
"""

import hashlib
from typing import Literal
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from broker.common import errors
from broker.common.display.formatting import format_rfc3339
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.wire.hosts.enrollment import JoinAnswer
from broker.wire.hosts.invite import decode_invite, is_for_host, is_pattern
from broker.wire.mesh_api import InviteEndpoint, InviteTicket, JoinBody
from broker.wire.node import Membership, NodeEndpoint

ENROLL_PORT = 7642
MESH_PORT = 7643
UNKNOWN_SERVER = "ca"
"""Placeholder in an invite that has no server name."""

POLL_MS_MIN = 200
POLL_MS_MAX = 10_000
DEFAULT_POLL_MS = 1000
RETRY_MS = 3000
"""The pause before another attempt to reach the CA with a reusable invite."""

MAX_CLOCK_BEHIND_S = 60
"""Certificates are backdated by this much.

If the clock is further behind, they are not yet valid.
"""
MAX_CLOCK_AHEAD_S = 60
"""A clock that is this far ahead causes a warning but does not prevent joining."""
CLOCK_HINT = (
    "correct the wrong clock (timedatectl set-ntp true, or install chrony), then join again"
)

Method = Literal["invite", "totp"]

REJECTION_CODES = frozenset(
    {
        errors.ErrorCode.BAD_CREDENTIAL,
        errors.ErrorCode.INVITE_EXPIRED,
        errors.ErrorCode.INVITE_USED,
        errors.ErrorCode.INVITE_MALFORMED,
        errors.ErrorCode.ENROLLMENT_CLOSED,
        errors.ErrorCode.NAME_NOT_ALLOWED,
        errors.ErrorCode.ALREADY_ENROLLED,
        errors.ErrorCode.CSR_REJECTED,
        errors.ErrorCode.APPROVAL_DENIED,
        errors.ErrorCode.APPROVAL_EXPIRED,
        errors.ErrorCode.FORBIDDEN,
        errors.ErrorCode.REVOKED,
        errors.ErrorCode.PIN_MISMATCH,
    }
)
"""Errors for which retrying the same request cannot succeed."""

TRANSIENT_CODES = frozenset(
    {
        errors.ErrorCode.CA_LOCKED,
        errors.ErrorCode.NOT_PRIMARY,
        errors.ErrorCode.STORAGE,
        errors.ErrorCode.WITHHELD,
    }
)
"""Errors that do not end a wait, in addition to all retryable errors."""


class EnrollRequest(msgspec.Struct, frozen=True):
    """The request that the CLI sends as JSON on stdin.

    A join needs either `invite`, or `url` with `pin` and `totp`. `probe` only reports the
    fingerprint of the CA at `url`. `dry_run` runs all checks without sending secrets or writing
    files. `leave` leaves the mesh instead, notifying `primary` if it is set.
    """

    invite: str = ""
    url: str = ""
    totp: str = ""
    pin: str = ""
    host: str = ""
    sans: tuple[str, ...] = ()
    wait_s: float = 0.0
    probe: bool = False
    dry_run: bool = False
    leave: bool = False
    primary: NodeEndpoint | None = None


class SavedJoinState(msgspec.Struct, frozen=True):
    """The state of a join in progress, saved to `ticket.json` before the first request.

    `credential` is the SHA-256 of the invite secret, or empty for a TOTP join. `answer` holds the
    issued certificate, so that it survives a crash before installation.
    """

    pin: str
    host: str
    method: Method
    credential: str
    secret: str
    nonce: str
    ticket_id: str = ""
    answer: JoinAnswer | None = None


class JoinTarget(msgspec.Struct, frozen=True):
    """The CA to contact, the names to request, and the credential to present.

    Attributes:
        addresses: Addresses of the CA's enrollment endpoint, in order of preference.
        port: The enrollment port.
        pin: SHA-256 fingerprint of the root certificate, in hex.
        server_name: The CA's expected server name, or None if it is not yet known.
        host: The host name to request.
        sans: Additional names to request.
        method: The type of credential.
        secret: The credential. May be empty when resuming a pending join.
        until: When the invite expires.
        pattern: The names that a reusable invite admits. Such an invite survives a failover.
        standbys: Where else to ask if the CA does not answer at `addresses`.
    """

    addresses: tuple[str, ...]
    port: int
    pin: str
    server_name: str | None
    host: str
    sans: tuple[str, ...]
    method: Method
    secret: str
    until: UnixSeconds | None = None
    pattern: str = ""
    standbys: tuple[InviteEndpoint, ...] = ()

    def list_candidates(self) -> list[JoinTarget]:
        """Return this target, followed by one for each standby."""
        others = (
            replace(
                self, addresses=one.addresses, port=one.enroll_port, server_name=one.server_name
            )
            for one in self.standbys
        )
        return [self, *others]

    @property
    def invite_secret_hash(self) -> str:
        """The invite secret's SHA-256 hash, as saved in `ticket.json`; empty for TOTP."""
        return hashlib.sha256(self.secret.encode()).hexdigest() if self.method == "invite" else ""


def parse_enroll_request(raw: bytes) -> EnrollRequest:
    """Decode the CLI's JSON request. Raise MalformedMessageError if it is invalid."""
    try:
        return msgspec.json.decode(raw, type=EnrollRequest)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise errors.MalformedMessageError(
            f"standard input is not a valid join request: {error}"
        ) from None


def build_join_target(request: EnrollRequest, host: str) -> JoinTarget:
    """Build the join target for `host` from an invite, or from a URL and pin.

    Raises:
        InviteMalformedError: The invite cannot be decoded.
        NameNotAllowedError: The invite is for another host.
        MalformedMessageError: There is no invite, and the URL or pin is missing or invalid.
    """
    if request.invite:
        return _build_join_target_from_invite(decode_invite(request.invite), request, host)
    if not request.pin:
        raise errors.MalformedMessageError(
            "joining with a TOTP code requires the CA's fingerprint",
            hint=t"pass the fingerprint with --pin; to see it, "
            t"{Command('certmesh ca show', on='the CA')}",
        )
    address, port = parse_ca_url(request.url)
    return JoinTarget((address,), port, request.pin, None, host, request.sans, "totp", request.totp)


def check_clock_skew_and_invite_expiry(
    target: JoinTarget, local_time: UnixSeconds, remote: tuple[UnixSeconds, UnixSeconds] | None
) -> str:
    """Check the local clock and the invite's expiry. Return a warning, or "" if there is none.

    `remote` holds the CA's time and the expiry of its server certificate, or None if unavailable.

    Raises:
        ClockSkewError: The CA's certificates would be invalid according to the local clock.
        InviteExpiredError: The invite has expired.
    """
    now, not_after = remote or (local_time, local_time)
    clocks = (
        f"this machine's time is {format_rfc3339(local_time)}, but the CA's is "
        f"{format_rfc3339(now)}"
    )
    if local_time <= now - MAX_CLOCK_BEHIND_S or local_time > not_after:
        raise errors.ClockSkewError(f"{clocks}; nothing was sent", hint=CLOCK_HINT)
    if target.until is not None and now >= target.until:
        arguments = f"'{target.pattern}' --uses N" if target.pattern else target.host
        raise errors.InviteExpiredError(
            f"this invite for {target.pattern or target.host} expired {now - target.until} s ago",
            hint=t"to create a new one, "
            t"{Command(f'certmesh invite create {arguments}', on='the CA')}",
        )
    return f"{clocks}; one of the clocks is wrong" if local_time - now >= MAX_CLOCK_AHEAD_S else ""


def _build_join_target_from_invite(
    ticket: InviteTicket, request: EnrollRequest, host: str
) -> JoinTarget:
    if not is_for_host(ticket.host, host):
        raise errors.NameNotAllowedError(
            f"this invite is for {ticket.host}, but this host is {host}; it was not sent",
            hint=t"use --node-name {ticket.host.replace('*', 'NAME')}, or get a new invite; "
            t"{Command(f'certmesh invite create {host}', on='the CA')}",
        )
    name = None if ticket.server_name in {"", UNKNOWN_SERVER} else ticket.server_name
    sans = request.sans or ticket.sans
    return JoinTarget(
        addresses=ticket.addresses,
        port=ticket.enroll_port,
        pin=ticket.pin,
        server_name=name,
        host=host,
        sans=sans,
        method="invite",
        secret=ticket.secret,
        until=ticket.expires_at,
        pattern=ticket.host if is_pattern(ticket.host) else "",
        standbys=ticket.standbys,
    )


def parse_ca_url(url: str) -> tuple[str, int]:
    """Parse `https://HOST[:PORT]` or `HOST[:PORT]` into a host and port."""
    try:
        parts = urlsplit(url if "://" in url else f"https://{url}")
        port = parts.port or ENROLL_PORT
    except ValueError:
        parts = urlsplit("")
        port = 0
    if parts.scheme != "https" or not parts.hostname or parts.path not in {"", "/"}:
        raise errors.MalformedMessageError(
            f"{url!r} is not a valid CA URL", hint="use the form https://HOST:7642"
        )
    return parts.hostname, port


def parse_port(listen: str, default: int) -> int:
    """Return the port in `host:port`, or `default` if there is none."""
    text = listen.rpartition(":")[2]
    return int(text) if text.isascii() and text.isdigit() else default


def is_saved_join_for_target(ticket: SavedJoinState | None, target: JoinTarget) -> bool:
    """Return whether `ticket` belongs to a join with the same CA, host and credential."""
    return ticket is not None and (
        (ticket.pin, ticket.host, ticket.method, ticket.credential)
        == (target.pin, target.host, target.method, target.invite_secret_hash)
    )


def build_join_request_body(
    target: JoinTarget, ticket: SavedJoinState, csr: bytes, endpoint: NodeEndpoint
) -> JoinBody:
    """Build the join request. `endpoint` holds the addresses that this host advertises."""
    return JoinBody(
        host=target.host,
        csr=csr,
        ticket_hash=hashlib.sha256(ticket.secret.encode()).hexdigest(),
        nonce=ticket.nonce,
        invite_secret=target.secret if target.method == "invite" else "",
        totp_code=target.secret if target.method == "totp" else "",
        sans=target.sans,
        addresses=endpoint.addresses,
        mesh_port=endpoint.mesh_port,
        enroll_port=endpoint.enroll_port,
    )


def clamp_poll_interval_ms(retry_after_ms: int) -> int:
    """Clamp the server's suggested poll interval to the allowed range."""
    return max(POLL_MS_MIN, min(retry_after_ms or DEFAULT_POLL_MS, POLL_MS_MAX))


def is_transient_error(error: errors.MeshError) -> bool:
    """Return whether to keep waiting after `error`."""
    return error.retryable or error.code in TRANSIENT_CODES


def does_error_invalidate_join_ticket(error: errors.MeshError) -> bool:
    """Return whether an error from polling means that the saved join request cannot be resumed."""
    return error.code in {
        errors.ErrorCode.APPROVAL_DENIED,
        errors.ErrorCode.APPROVAL_EXPIRED,
        errors.ErrorCode.NOT_FOUND,
    }


def is_permanent_rejection(error: errors.MeshError) -> bool:
    """Return whether the CA rejected the join permanently, so its saved state can be deleted."""
    return error.code in REJECTION_CODES - {errors.ErrorCode.PIN_MISMATCH}


def get_exit_status_for_error(error: errors.MeshError) -> int:
    """Return the exit status for a failed join."""
    return Exit.REFUSED if error.code in REJECTION_CODES else Exit.FAILED


def build_membership(
    answer: JoinAnswer, target: JoinTarget, root_pem: str, primary: NodeEndpoint
) -> Membership:
    """Build this node's membership record. `primary` is used if the response names none."""
    return Membership(
        mesh_id=answer.mesh_id,
        mesh_name=answer.mesh_name,
        pin=target.pin,
        root_pem=root_pem,
        host=target.host,
        member_id=answer.member_id,
        server_name=answer.server_name,
        primary=answer.primary or primary,
        term=answer.term,
        invite_id=hashlib.sha256(target.secret.encode()).hexdigest()
        if target.method == "invite"
        else "",
    )
