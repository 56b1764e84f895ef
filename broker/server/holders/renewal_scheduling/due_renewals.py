"""Find the renewal work that can be leased now, in priority order.

Tasks with a waiting caller (rekey, install) come first, then this node's own certificate, then
members that are due.

Due dates are wall-clock times and are reread on every scan, so a suspend or clock change only
shifts when work starts. A scan reads due rows in pages. It skips offline members, because the
failure would be recorded against a host that renews as soon as it is back.
"""

from collections.abc import Hashable, Iterator

import msgspec

from broker.common.units import UnixSeconds
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.endpoints import get_primary_endpoint
from broker.server.engine.peers import presence
from broker.server.engine.processes.state import POLL_DELAY_MS_MAX, Candidate
from broker.server.holders.renewal_scheduling import authorization, local_retry, rate_limit
from broker.server.holders.renewal_scheduling.hook_events import list_runnable_hook_work_items
from broker.server.holders.renewal_scheduling.state import DueRow, RenewalState
from broker.server.ledger.rows import MemberRow
from broker.wire.processes.work import RenewMember, RenewOwnCertificate

SCAN_PAGE_SIZE = 32


SCAN_START = (-1, "")


PAGES_PER_REQUEST = 32
"""Limits one work request to about ten milliseconds of scanning."""


RESCAN_DELAY_MS = 500
"""Delay before rescanning the ledger after a scan found no member ready for renewal."""


CONTINUE_SCAN_MS = 20
"""Delay before continuing a scan that is too long for one work request."""


def iter_members_due_for_renewal(renewal: RenewalState, caller: Caller) -> Iterator[DueRow]:
    """Yield the members to renew now, each with its due certificate.

    Queued rows are handed out before the ledger is read again, so each row is scanned once. A
    queued row may be stale by then, so it is rechecked.
    """
    if not renewal.node.is_active_primary or renewal.authority.keys.issuer is None:
        return
    for _ in range(PAGES_PER_REQUEST):
        if not renewal.due and not _queue_next_page(renewal, caller):
            break
        while renewal.due:
            yield from _yield_if_still_due(renewal, renewal.due.popleft(), caller)


def get_next_scan_delay_ms(renewal: RenewalState, caller: Caller) -> int | None:
    """Return the delay until a scan could find a due member, or None if unknown.

    The delay is exact, so members that are backing off, rate-limited or expired cause no polling.
    """
    if not renewal.node.is_active_primary or renewal.authority.keys.issuer is None:
        return None
    if renewal.due or renewal.due_after != SCAN_START:
        return CONTINUE_SCAN_MS
    wake_times_ms = [renewal.due_wake_ms]
    if renewal.due_not_before_ms < caller.now_ms + RESCAN_DELAY_MS:
        # This scan was skipped because the previous one was too recent.
        wake_times_ms.append(renewal.due_not_before_ms)
    waits = [at - caller.now_ms for at in wake_times_ms if at > caller.now_ms]
    due_at = renewal.ledger.get_earliest_renewal_time_after(caller.now)
    if due_at is not None:
        waits.append((due_at - caller.now) * 1000)
    return min(waits, default=None)


def _queue_next_page(renewal: RenewalState, caller: Caller) -> bool:
    """Queue the next page of members due for renewal; return whether to keep scanning.

    After the last page, the scan restarts from the beginning shortly afterward. Paging keeps each
    step short and stops members in backoff from hiding the others.
    """
    if caller.now_ms < renewal.due_not_before_ms:
        return False
    if renewal.due_after == SCAN_START:
        renewal.due_wake_ms = 0
    rows = renewal.ledger.members_due_for_renewal(caller.now, SCAN_PAGE_SIZE, renewal.due_after)
    renewal.due.extend(row for row in rows if _can_attempt_now(renewal, row, caller))
    if len(rows) < SCAN_PAGE_SIZE:
        renewal.due_after = SCAN_START
        renewal.due_not_before_ms = 0 if renewal.due else caller.now_ms + RESCAN_DELAY_MS
    else:
        last_member, last_certificate = rows[-1]
        renewal.due_after = (last_certificate.renew_at, last_member.member_id)
    return bool(renewal.due) or len(rows) == SCAN_PAGE_SIZE


def _is_offline(renewal: RenewalState, member: MemberRow, now: UnixSeconds) -> bool:
    """Return whether a member has stopped reporting. One that has never reported is new."""
    node = renewal.node
    if (beat := node.presence.get(member.member_id)) is None:
        return presence.is_offline(node, member, now)
    return presence.is_unconfirmed(node, member.member_id, beat.seen_at, now)


def _can_attempt_now(renewal: RenewalState, row: DueRow, caller: Caller) -> bool:
    """Return whether the member may be renewed now. If it must wait, record when to wake up."""
    member, certificate = row
    expired = certificate.not_after <= caller.now
    is_leased = renewal.processes.leases.is_item_leased(("member", member.member_id))
    has_no_listener = member.member_id in renewal.node.presence.timer_ids
    if member.host == renewal.node.host or expired or is_leased or has_no_listener:
        return False
    if _is_offline(renewal, member, caller.now):
        return False
    allowed_at_ms = rate_limit.get_earliest_push_ms(renewal, member, certificate, caller)
    if allowed_at_ms > caller.now_ms:
        renewal.due_wake_ms = min(renewal.due_wake_ms or allowed_at_ms, allowed_at_ms)
        return False
    return True


def _yield_if_still_due(renewal: RenewalState, row: DueRow, caller: Caller) -> Iterator[DueRow]:
    """Reload a queued member from the ledger and yield it if it is still ready for renewal."""
    member, certificate = row
    fresh = renewal.ledger.member(member.member_id)
    if (
        fresh is not None
        and fresh.state == "active"
        and fresh.current_serial == certificate.serial
        and UnixSeconds(certificate.renew_at) <= caller.now
        and _can_attempt_now(renewal, (fresh, certificate), caller)
    ):
        yield fresh, certificate


POLL_DELAY_MS_MIN = 250
KEY_HOLDER_ROLES = frozenset({"primary", "standby"})


def iter_work_for_local_worker(renewal: RenewalState, caller: Caller) -> Iterator[Candidate]:
    """Yield the work for a local renewal worker, highest priority first."""
    yield from _iter_work_items_for_this_node(renewal, caller)
    for row in iter_members_due_for_renewal(renewal, caller):
        yield _build_member_work_item(renewal, row)


def iter_work_for_remote_worker(renewal: RenewalState, caller: Caller) -> Iterator[Candidate]:
    """Yield the members that a remote worker may renew now, excluding CA key holders.

    A remote worker could substitute its own CSR and then impersonate the CA node, which other nodes
    identify only by certificate. Nodes that hold the CA key are therefore renewed only by local
    workers. The next scan finds skipped rows again.
    """
    if caller.grant is None:
        return
    for row in iter_members_due_for_renewal(renewal, caller):
        member = row[0]
        if member.role not in KEY_HOLDER_ROLES and not member.nominated:
            key, item = _build_member_work_item(renewal, row)
            yield (
                key,
                authorization.attach_signed_delegation(renewal, caller.grant, item, caller.now),
            )


def has_unclaimed_work_for_this_node(renewal: RenewalState, caller: Caller) -> bool:
    """Return whether there is unleased renewal work for this node itself."""
    return any(
        not renewal.processes.leases.is_item_leased(key)
        for key, _ in _iter_work_items_for_this_node(renewal, caller)
    )


def get_local_worker_poll_delay_ms(renewal: RenewalState, caller: Caller) -> int:
    """Return how long a local worker should wait before it polls for renewal work again.

    An event can wake the worker earlier.
    """
    return _clamp_poll_delay(
        _get_ms_until_own_cert_renewal(renewal, caller),
        get_next_scan_delay_ms(renewal, caller),
    )


def get_remote_worker_poll_delay_ms(renewal: RenewalState, caller: Caller) -> int:
    """Return how long a remote worker should wait before it polls for renewal work again."""
    return _clamp_poll_delay(get_next_scan_delay_ms(renewal, caller))


def _clamp_poll_delay(*waits: int | None) -> int:
    soonest = min((wait for wait in waits if wait is not None), default=POLL_DELAY_MS_MAX)
    return (
        soonest
        if soonest == CONTINUE_SCAN_MS
        else max(POLL_DELAY_MS_MIN, min(soonest, POLL_DELAY_MS_MAX))
    )


def _get_ms_until_own_cert_renewal(renewal: RenewalState, caller: Caller) -> int | None:
    """Return the delay until this node may renew its certificate, or None if it is blocked."""
    due = local_retry.adjust_due_time(renewal, get_own_cert_renewal_due_time(renewal, caller.now))
    if (
        due is None
        or renewal.node.membership is None
        or renewal.processes.leases.is_item_leased(rate_limit.OWN_CERTIFICATE_KEY)
    ):
        return None
    if _is_issuer_unavailable(renewal, caller.now):
        return None
    allowed_at_ms = (
        rate_limit.get_earliest_own_ms(renewal, caller.now_ms, caller.now) - caller.now_ms
    )
    if renewal.force_renewal:
        return max(0, allowed_at_ms)
    backoff = renewal.backoff.get(rate_limit.OWN_CERTIFICATE_KEY)
    backoff_ms = backoff.not_before_ms - caller.now_ms if backoff is not None else 0
    return max(0, (due - caller.now) * 1000, allowed_at_ms, backoff_ms)


def get_own_planned_time(renewal: RenewalState, now: UnixSeconds) -> UnixSeconds | None:
    """Return when the CA plans to initiate this node's next renewal, for display."""
    return get_own_cert_renewal_due_time(renewal, now, pulls=False)


def get_own_cert_renewal_due_time(
    renewal: RenewalState, now: UnixSeconds, *, pulls: bool | None = None
) -> UnixSeconds | None:
    """Return when this node should renew its own certificate, or None if that is unknown.

    If `pulls` is true, the node first leaves the CA time to initiate the renewal. It defaults to
    true except on the primary.
    """
    if (
        local_retry.is_own_certificate_not_yet_valid(renewal, now)
        or (renewal.outdated and renewal.outdated == renewal.node.own_certificate.serial)
        or _is_certificate_of_former_identity(renewal)
    ):
        return UnixSeconds(0)
    pulls = renewal.node.role != "primary" if pulls is None else pulls
    due = renewal.node.own_certificate.compute_renewal_due_time(
        fraction=get_renew_at_lifetime_fraction(renewal), pulls=pulls
    )
    for_trust = renewal.authority.trust.due_at
    return due if due is None or for_trust is None else min(due, for_trust)


def _is_certificate_of_former_identity(renewal: RenewalState) -> bool:
    """Return whether this node still has the certificate from before it took its role back."""
    restore = renewal.failover.restored
    if restore is None or not restore.mark.member_id:
        return False
    record = renewal.ledger.certificate(renewal.node.own_certificate.serial)
    return record is not None and record[0].member_id == restore.mark.was


def get_renew_at_lifetime_fraction(renewal: RenewalState) -> float:
    """Return the fraction of its lifetime after which this node's certificate is due."""
    mesh = renewal.node.get_mesh_row()
    if mesh is not None:
        return mesh.policy.renew_at
    # A member has no roster: use the primary's last reported value, or else the local setting.
    return renewal.node.mesh_view.renew_at or renewal.settings.policy.renew_at


def _iter_work_items_for_this_node(renewal: RenewalState, caller: Caller) -> Iterator[Candidate]:
    """Yield this node's own work items: queued tasks, its renewal, then pending hooks."""
    for task in renewal.processes.tasks.all():
        yield ("task", task.request_id), task.item
    yield from _iter_own_cert_renewal_work(renewal, caller)
    yield from list_runnable_hook_work_items(renewal, caller)


def _iter_own_cert_renewal_work(renewal: RenewalState, caller: Caller) -> Iterator[Candidate]:
    """Yield the work item that renews this node's own certificate, if it can start now."""
    node = renewal.node
    due = local_retry.adjust_due_time(renewal, get_own_cert_renewal_due_time(renewal, caller.now))
    if (
        due is None
        or node.membership is None
        or renewal.processes.leases.is_item_leased(rate_limit.OWN_CERTIFICATE_KEY)
    ):
        return
    if node.mesh_view.original_address and node.role != "primary":
        return  # this node is a clone; only the original machine may renew
    if not renewal.force_renewal and (
        due > caller.now or _is_backing_off(renewal, rate_limit.OWN_CERTIFICATE_KEY, caller)
    ):
        return
    if rate_limit.get_earliest_own_ms(renewal, caller.now_ms, caller.now) > caller.now_ms:
        return
    if _is_issuer_unavailable(renewal, caller.now):
        return
    is_primary = node.role == "primary"
    sans: tuple[str, ...] = (node.membership.server_name,)
    if local_retry.must_sign_with_old_key(renewal, caller.now):
        work = local_retry.build_work_for_expired_cert(renewal, caller, sans)
        yield (
            rate_limit.OWN_CERTIFICATE_KEY,
            msgspec.structs.replace(work, renew_at=get_renew_at_lifetime_fraction(renewal)),
        )
        return
    yield (
        rate_limit.OWN_CERTIFICATE_KEY,
        RenewOwnCertificate(
            host=node.host,
            sans=sans,
            via_broker=is_primary,
            primary=None if is_primary else get_primary_endpoint(node),
            fresh=renewal.force_renewal,
            renew_at=get_renew_at_lifetime_fraction(renewal),
        ),
    )


def _is_issuer_unavailable(renewal: RenewalState, now: UnixSeconds) -> bool:
    """Return whether no issuer is available to renew this node's certificate right now."""
    node = renewal.node
    if node.role == "primary":
        return renewal.authority.keys.issuer is None or not node.is_active_primary
    return get_primary_endpoint(node) is None and not local_retry.must_sign_with_old_key(
        renewal, now
    )


def _build_member_work_item(renewal: RenewalState, row: DueRow) -> tuple[Hashable, RenewMember]:
    """Return the work lease key and the work item for renewing a member's certificate."""
    member, certificate = row
    return (
        ("member", member.member_id),
        RenewMember(
            host=member.host,
            member_id=member.member_id,
            endpoint=member.endpoint,
            serial=certificate.serial,
            not_after=UnixSeconds(certificate.not_after),
            term=renewal.ledger.term,
        ),
    )


def _is_backing_off(renewal: RenewalState, key: Hashable, caller: Caller) -> bool:
    backoff = renewal.backoff.get(key)
    return backoff is not None and not backoff.has_elapsed(caller.now_ms)
