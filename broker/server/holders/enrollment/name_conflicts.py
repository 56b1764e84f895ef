"""Detect conflicts over addresses, and decide when a host name may be reused.

A name is never blocked permanently and never reassigned silently. Replacing an active member or
reusing a revoked member's name requires operator consent: either an invite created after the
conflict arose, or an approval whose note describes it. Names of members that left or rejoined are
free.
"""

from collections.abc import Iterable
from datetime import UTC, datetime

import msgspec

from broker.common.errors import AlreadyEnrolledError, ApprovalDeniedError, NameNotAllowedError
from broker.common.sentences import Command
from broker.common.text import replace_unprintable
from broker.common.units import UnixSeconds
from broker.server.authority.revocation.record import record_revocation
from broker.server.authority.sites import lost_lists
from broker.server.engine.core.batch import Batch
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.rows import ApprovalRow, InviteRow, MemberRow
from broker.server.rules.pki.profile import parse_ip_san
from broker.wire.journal.facts import MemberRevoked

REASON_LENGTH_MAX = 200
"""Maximum length of a revocation reason quoted in an approval note."""
ADDRESS_RESERVATION_S = 3600
"""How long an offline member is assumed to keep its address. DHCP leases last longer than this."""
REPLACES_MEMBER = "{host} is an active host: approving replaces it"


def check_addresses_unused(
    enrollment: EnrollmentState, host: str, sans: Iterable[str], now: UnixSeconds
) -> None:
    """Reject IP addresses that another active member currently uses.

    A member that has been offline for an hour loses its claim, because DHCP may have reassigned the
    address. `sans` should hold only new SANs and omit the host's own source address.

    Raises:
        NameNotAllowedError: A recently seen member reports one of the addresses.
    """
    for san in filter(parse_ip_san, sans):
        for member_id, other, joined_at in enrollment.ledger.list_other_members_at_address(
            san, host
        ):
            presence = enrollment.node.presence.get(member_id)
            last_seen_at = presence.seen_at if presence is not None else joined_at
            if other == enrollment.node.host or now - last_seen_at <= ADDRESS_RESERVATION_S:
                raise NameNotAllowedError(
                    f"{san!r} is the address of the host {other}",
                    hint="a certificate for it could impersonate that host; wait "
                    f"until {other} reports another address or has been offline for "
                    "an hour",
                )


class NameConflict(msgspec.Struct, frozen=True):
    """A joining host's request for another member's name, which needs an operator's consent.

    `active` is the member to be replaced, if any.
    """

    member_id: str
    note: str
    active: MemberRow | None = None


def find_host_name_conflict(enrollment: EnrollmentState, host: str) -> NameConflict | None:
    """Return the conflict that giving this name to a new host would cause, or None.

    Raises:
        AlreadyEnrolledError: The name belongs to a key holder, which a join cannot replace.
    """
    member = enrollment.ledger.member_by_host(host)
    if member is not None:
        reject_replacing_key_holder(member)
        note = REPLACES_MEMBER.format(host=host)
        return NameConflict(member.member_id, note, member)
    bar = enrollment.ledger.find_revocation_blocking_host_name(host)
    if bar is None:
        return None
    revoked_on = datetime.fromtimestamp(bar.at, UTC).date().isoformat()
    return NameConflict(
        bar.member_id,
        f"this name was revoked on {revoked_on}{_format_because_clause(bar.reason)}",
    )


def reject_replacing_key_holder(member: MemberRow) -> None:
    """Raise `AlreadyEnrolledError` if a join would replace a CA key holder.

    This covers the primary, a standby and a nominated standby, which may already have fetched the
    CA key.
    """
    if member.role == "primary":
        raise AlreadyEnrolledError(
            f"{member.host} is the primary of this mesh",
            hint=t"first, {Command('certmesh standby promote', on='a standby')}",
        )
    if member.role != "member" or member.nominated:
        raise AlreadyEnrolledError(
            f"{member.host} is a standby of this mesh and holds its CA key",
            hint=Command(f"certmesh standby remove {member.host}", on="the primary"),
        )


def invite_permits_reuse(
    enrollment: EnrollmentState, conflict: NameConflict, invite: InviteRow | None
) -> bool:
    """Return whether the invite implies the operator's consent to this conflict.

    It must postdate the conflict and, to replace an active member, allow a rejoin.
    """
    if invite is None or (conflict.active is not None and not invite.rejoin):
        return False
    return enrollment.ledger.invite_is_newer_than_member(invite.invite_id, conflict.member_id)


def require_reuse_approved(
    enrollment: EnrollmentState, conflict: NameConflict | None, approval: ApprovalRow
) -> None:
    """Raise `ApprovalDeniedError` if the name has a conflict that the approval did not cover."""
    if conflict is not None and not (
        conflict.member_id == approval.replaces
        and (
            conflict.active is not None
            or enrollment.ledger.approval_is_newer_than_revocation(
                approval.approval_id, conflict.member_id
            )
        )
    ):
        raise ApprovalDeniedError(
            f"the status of {approval.host} changed after approval was requested: {conflict.note}",
            hint="join again to request a new approval",
        )


def replace_member(
    enrollment: EnrollmentState, batch: Batch, conflict: NameConflict | None
) -> None:
    """Revoke the member that a join replaces. Its successor is enrolled in the same batch."""
    replaced = enrollment.ledger.member(conflict.member_id) if conflict else None
    if replaced is None:
        return
    listed = lost_lists.list_at_stake(enrollment.ledger, replaced.member_id)
    lost_lists.open_reviews(batch, replaced.host, listed, replaced.host)
    if replaced.state != "active":
        return
    reason = "the host joined again with another key"
    fact = MemberRevoked(replaced.member_id, replaced.host, reason, "rejoined")
    record_revocation(enrollment.ledger, batch, fact, replaced.host)


def _format_because_clause(reason: str) -> str:
    printable = replace_unprintable(reason)
    return f" because {printable[:REASON_LENGTH_MAX]}" if printable else ""
