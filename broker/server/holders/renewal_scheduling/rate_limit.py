"""Per-host rate limiting of renewal attempts.

The CA keeps one entry per member ID, shared by push and pull renewals. Each node also keeps one
entry for its own certificate, regardless of who requests a new key. None of this is journaled.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError, StorageError, ThrottledError
from broker.common.units import BACKDATE_S, Millis, UnixSeconds, compute_due_time
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.ledger.rows import CertificateRow, CertifiedKeyRow, MemberRow
from broker.server.rules.policy import renewal_schedule
from broker.wire.processes.work import GenerateKeyAndCSR, RenewMember, RenewOwnCertificate, WorkItem

LOCAL_RATE_LIMIT = "pace"
OWN_CERTIFICATE_KEY = ("own",)
"""The lease and backoff key for this node's own certificate."""
_OWN_RATE_LIMIT_KEY = "own"
FORCED_RETRY_MS = 15_000
"""Retry delay for a forced renewal. With `DEFERRALS_MAX` retries it outlasts an election."""


def get_member_interval_ms(renewal: RenewalState) -> int:
    """Return the minimum interval between renewal attempts for a member."""
    mesh = renewal.node.get_mesh_row()
    settings = renewal.settings
    lifetime_s = mesh.policy.leaf_lifetime_s if mesh else settings.policy.leaf_lifetime.s
    return renewal_schedule.compute_min_interval_ms(settings.renewal.attempt_every.ms, lifetime_s)


def get_earliest_pull_ms(
    renewal: RenewalState,
    member_id: str,
    newest: CertificateRow | CertifiedKeyRow | None,
    caller: Caller,
) -> int:
    """Return the earliest boot-clock time at which the member may attempt a renewal.

    A time in the past means that it may do so now.
    """
    interval_ms = get_member_interval_ms(renewal)
    allowed_at_ms = renewal.rate_limiter.get_next_allowed_attempt_ms(member_id, interval_ms)
    if allowed_at_ms is None:
        # After a restart or failover, derive the last attempt from the newest certificate.
        wait_ms = (
            renewal_schedule.compute_issuance_cooldown_left_ms(
                newest.not_before, caller.now, interval_ms
            )
            if newest
            else 0
        )
        allowed_at_ms = caller.now_ms + wait_ms
    return allowed_at_ms


def get_earliest_push_ms(
    renewal: RenewalState, member: MemberRow, newest: CertificateRow, caller: Caller
) -> int:
    """Return the earliest boot-clock time at which the CA may initiate a member's renewal.

    If the member requested its last renewal itself, the CA waits one interval longer than the
    member would. A host that the CA cannot reach thus causes no failures as long as it renews by
    itself.
    """
    backoff = renewal.backoff.get(("member", member.member_id))
    reserved_until_ms = renewal.rate_limiter.get_reservation_end_ms(member.member_id)
    if renewal.rate_limiter.is_renewal_host_initiated(member.member_id):
        issued_at = UnixSeconds(newest.not_before + BACKDATE_S)
        not_after = UnixSeconds(newest.not_after)
        pull_due_at = renewal_schedule.compute_member_initiated_time(
            _get_due_time_without_jitter(renewal, newest), issued_at, not_after
        )
        pull_due_ms = caller.now_ms + (pull_due_at - caller.now) * 1000
        reserved_until_ms = max(reserved_until_ms, pull_due_ms + get_member_interval_ms(renewal))
    return max(
        get_earliest_pull_ms(renewal, member.member_id, newest, caller),
        reserved_until_ms,
        backoff.not_before_ms if backoff is not None else 0,
    )


def _get_due_time_without_jitter(renewal: RenewalState, newest: CertificateRow) -> UnixSeconds:
    """Return when the member considers its certificate due. It does not know the CA's jitter."""
    mesh = renewal.node.get_mesh_row()
    due = compute_due_time(newest.not_before, newest.not_after, mesh.policy.renew_at if mesh else 0)
    return UnixSeconds(max(newest.renew_at, due))


def get_own_interval_ms(renewal: RenewalState) -> int:
    """Return the minimum interval between this node's own renewal attempts."""
    own = renewal.node.own_certificate
    interval_ms = renewal.settings.renewal.attempt_every.ms
    if not own.present or own.not_before is None or own.not_after is None:
        return interval_ms
    return renewal_schedule.compute_min_interval_ms(
        interval_ms, max(0, own.not_after - own.not_before - BACKDATE_S)
    )


def get_earliest_own_ms(renewal: RenewalState, now_ms: Millis, now: UnixSeconds) -> int:
    """Return the earliest boot-clock time for this node's next renewal, ignoring backoff."""
    if _is_primary_under_old_root(renewal) and OWN_CERTIFICATE_KEY not in renewal.backoff:
        return now_ms  # new invites pin the new root, so no host can join until this renewal
    own = renewal.node.own_certificate
    interval_ms = get_own_interval_ms(renewal)
    allowed_at_ms = renewal.rate_limiter.get_next_allowed_attempt_ms(
        _OWN_RATE_LIMIT_KEY, interval_ms
    )
    if allowed_at_ms is None:
        known = own.present and own.not_before is not None
        wait_ms = (
            renewal_schedule.compute_issuance_cooldown_left_ms(
                own.not_before or 0, now, interval_ms
            )
            if known
            else 0
        )
        allowed_at_ms = now_ms + wait_ms
    return allowed_at_ms


def _is_primary_under_old_root(renewal: RenewalState) -> bool:
    node = renewal.node
    row = node.rollover() if node.is_active_primary else None
    if row is None or row.phase != "switched":
        return False
    return node.own_certificate.roots[:1] == (row.retiring_pin,)


def enforce_own_renewal_rate_limit(renewal: RenewalState, caller: Caller) -> None:
    """Raise `ThrottledError` if the rate limit does not allow a forced renewal right now."""
    wait_ms = get_earliest_own_ms(renewal, caller.now_ms, caller.now) - caller.now_ms
    if wait_ms <= 0:
        return
    began_ms = renewal.rate_limiter.get_last_attempt_start_ms(_OWN_RATE_LIMIT_KEY)
    if began_ms is not None:
        ago_s = max(0, caller.now_ms - began_ms) // 1000
        last_attempt = f"the last attempt to renew {renewal.node.host} started {ago_s} s ago"
    else:
        ago_s = max(
            0,
            caller.now - ((renewal.node.own_certificate.not_before or 0) + BACKDATE_S),
        )
        last_attempt = f"the certificate of {renewal.node.host} was issued {ago_s} s ago"
    raise _make_throttled_error(last_attempt, wait_ms, get_own_interval_ms(renewal))


@contextmanager
def rate_limit_member_renewal_request(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    newest: CertifiedKeyRow | None,
) -> Iterator[None]:
    """Rate-limit a member's own renewal request and record the attempt around its issuance.

    A successful attempt is evident from the journal, so only a rejected one is saved separately. If
    the request is too early, the next attempt is reserved for the member and not used for a push.

    Raises:
        ThrottledError: The request is too early.
    """
    allowed_at_ms = get_earliest_pull_ms(renewal, member.member_id, newest, caller)
    wait_ms = allowed_at_ms - caller.now_ms
    if wait_ms > 0:
        reserve_next_slot(renewal, member, allowed_at_ms)
        last_attempt = f"the last attempt to renew {member.host} was too recent"
        raise _make_throttled_error(last_attempt, wait_ms, get_member_interval_ms(renewal))
    _record_attempt(renewal, batch, member.member_id, caller)
    try:
        yield
    except StorageError:
        raise  # the attempt cannot be saved either
    except MeshError:
        save_renewal_rate_limit_state(renewal, batch, caller.now)
        raise
    record_renewal_attempt_success(renewal, batch, member, pulled=True)


def reserve_next_slot(renewal: RenewalState, member: MemberRow, allowed_at_ms: int) -> None:
    """Reserve the next renewal attempt for a member whose own request was just deferred."""
    interval_ms = get_member_interval_ms(renewal)
    opens_ms = max(
        allowed_at_ms,
        renewal.rate_limiter.get_next_allowed_attempt_ms(member.member_id, interval_ms) or 0,
    )
    renewal.rate_limiter.reserve_attempt_for_pull_renewal(member.member_id, opens_ms, interval_ms)


def record_renewal_attempt_start(
    renewal: RenewalState, batch: Batch, caller: Caller, grant: WorkLease
) -> None:
    """Record the start of a renewal attempt, if the leased work item is a renewal or rekey."""
    key = _get_key(grant.item)
    if key:
        # Persist the attempt before it starts, so that it still counts after a crash.
        _record_attempt(renewal, batch, key, caller)
        save_renewal_rate_limit_state(renewal, batch, caller.now)


def undo_released_attempt(
    renewal: RenewalState, _batch: Batch, _caller: Caller, grant: WorkLease
) -> None:
    """Undo the recorded renewal attempt when a worker gives up its work lease.

    The next worker can then start at once.
    """
    key = _get_key(grant.item)
    if key and isinstance(grant.item, RenewMember | RenewOwnCertificate):
        renewal.rate_limiter.cancel_attempt(key, None)


def forget_own_attempt(renewal: RenewalState) -> None:
    """Stop counting the last attempt to renew this node's certificate toward the rate limit."""
    renewal.rate_limiter.cancel_attempt(_OWN_RATE_LIMIT_KEY, None)


def allow_forced_retry(renewal: RenewalState, now_ms: Millis) -> None:
    """Let a forced renewal retry before the rate limit ends, after the CA deferred it."""
    renewal.rate_limiter.cancel_attempt(
        _OWN_RATE_LIMIT_KEY,
        Millis(now_ms + FORCED_RETRY_MS - get_own_interval_ms(renewal)),
    )


def record_renewal_attempt_success(
    renewal: RenewalState, batch: Batch, member: MemberRow, *, pulled: bool
) -> None:
    """Mark a member's renewal attempt as successful in the rate limiter, after the commit."""

    def record_success_in_rate_limiter() -> None:
        renewal.rate_limiter.record_success(member.member_id, pulled=pulled)
        if member.host == renewal.node.host:
            renewal.rate_limiter.record_success(_OWN_RATE_LIMIT_KEY, pulled=pulled)

    batch.after_commit.append(record_success_in_rate_limiter)


def load_renewal_rate_limit_state(renewal: RenewalState) -> None:
    """Load the unsuccessful attempts saved by the previous broker process."""
    raw = renewal.ledger.get_local_value(LOCAL_RATE_LIMIT)
    if raw:
        renewal.rate_limiter.restore(raw, boottime_ms(), wall_clock_s())


def save_renewal_rate_limit_state(renewal: RenewalState, batch: Batch, now: UnixSeconds) -> None:
    """Persist the rate limiter's state if it has changed."""
    raw = renewal.rate_limiter.serialize_state_if_changed(boottime_ms(), now)
    if raw:
        batch.on_rollback.append(renewal.rate_limiter.mark_dirty)
        batch.set_node_local_value(LOCAL_RATE_LIMIT, raw)


def _record_attempt(renewal: RenewalState, batch: Batch, key: str, caller: Caller) -> None:
    before = renewal.rate_limiter.start_attempt(
        key, caller.now_ms, renewal.settings.renewal.attempt_every.ms
    )
    batch.on_rollback.append(lambda: renewal.rate_limiter.cancel_attempt(key, before))


def _get_key(item: WorkItem) -> str:
    match item:
        case RenewMember(member_id=member_id):
            return member_id
        case RenewOwnCertificate() | GenerateKeyAndCSR():
            # Count pushes too, so that this node does not pull right after one.
            return _OWN_RATE_LIMIT_KEY
        case _:
            return ""


def _make_throttled_error(last_attempt: str, wait_ms: int, interval_ms: int) -> ThrottledError:
    return ThrottledError(
        f"{last_attempt}; the limit is one attempt per host every {interval_ms / 1000:g} s",
        hint=f"wait {-(-wait_ms // 1000)} s ([renewal] attempt_every)",
        retry_after_ms=wait_ms,
    )
