"""Fetch the trust bundle of a member that may know revocations that this primary has lost.

A member of an earlier release cannot report them, and replaces its bundle with any newer one. The
primary therefore withholds its own bundle from such a member until it has fetched the member's, or
has tried a few times. A current member that cannot be reached is also asked, in the reply to its
heartbeat, to send its bundle. Bundles are signed, so the member's word counts for nothing.
"""

from msgspec.structs import replace

from broker.common.errors import BusyError
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover.restore_poll import (
    POLL_ATTEMPTS,
    POLL_BATCH_SIZE,
    POLL_RETRY_MS,
)
from broker.server.cluster.failover.state import FailoverState, MemberBundleFetchProgress
from broker.server.engine.core.batch import Batch
from broker.server.engine.peers.presence import compute_heartbeat_timeout_s
from broker.server.ledger.rows import MemberRow
from broker.wire.events import RosterSyncRequested
from broker.wire.node import NodeEndpoint

QUERIES_MAX = 10_000
BundleVersion = tuple[int, int]


def schedule_member_bundle_fetch(
    failover: FailoverState, batch: Batch, member: MemberRow, version: BundleVersion
) -> None:
    """Schedule a fetch of a member's trust bundle, unless this version was already requested.

    A key holder is exempt, because it returns whole journal entries.
    """
    queries = failover.bundle_queries
    known = queries.get(member.host)
    if member.role != "member" or not any(version) or (known and known.version == version):
        return
    if len(queries) >= QUERIES_MAX:
        del queries[next(iter(queries))]
    queries[member.host] = MemberBundleFetchProgress(version)
    batch.publish(RosterSyncRequested())


def schedule_fetches_for_takeover(
    failover: FailoverState, batch: Batch, *, is_forced: bool
) -> None:
    """Before a new term starts, schedule a fetch from each member that is ahead of this journal.

    OCSP reports nothing as good while a fetch is pending. A forced takeover can come before the
    heartbeat that would show such a member, so it asks all that run continuously.
    """
    ledger = failover.ledger
    presences = failover.node.presence
    for member_id in () if ledger.is_shared else presences.ids():
        presence = presences.get(member_id)
        assert presence is not None
        version = (presence.bundle_term, presence.bundle_sequence)
        is_ahead = version > (ledger.head.term, ledger.head.sequence)
        if is_ahead or (is_forced and not presence.timer_s):
            member = ledger.member(member_id)
            if member is not None and member.state == "active":
                failover.bundle_queries.pop(member.host, None)  # from an earlier term
                schedule_member_bundle_fetch(failover, batch, member, version)


def require_bundle_fetched(
    failover: FailoverState,
    batch: Batch,
    member: MemberRow,
    version: BundleVersion,
    now: UnixSeconds,
) -> None:
    """Withhold a new trust bundle until the member's own has been checked for lost revocations.

    `version` identifies the bundle that the member has now.

    A heartbeat shows whether a member's bundle comes from this journal. A member that returns after
    an absence may ask for a bundle before it sends one.

    Raises:
        BusyError: The member's bundle has to be fetched first.
    """
    presence = failover.node.presence.get(member.member_id)
    restore = failover.restored
    is_unseen = presence is None or (
        version > (presence.bundle_term, presence.bundle_sequence)
        and now - presence.seen_at > compute_heartbeat_timeout_s(failover.node)
    )
    if is_unseen or (restore is not None and member.host in restore.mark.silent):
        schedule_member_bundle_fetch(failover, batch, member, version)
    query = failover.bundle_queries.get(member.host)
    if query is not None and query.is_pending:
        raise BusyError(
            f"{failover.node.host} is checking whether {member.host} knows of lost revocations",
            retry_after_ms=POLL_RETRY_MS,
        )


def has_pending_fetches(failover: FailoverState) -> bool:
    return failover.node.is_active_primary and any(
        query.is_pending for query in failover.bundle_queries.values()
    )


def pick_due_for_fetch(failover: FailoverState, now_ms: Millis) -> tuple[NodeEndpoint, ...]:
    """Return the members to fetch a bundle from now, and count the attempt."""
    endpoints: list[NodeEndpoint] = []
    for host, query in failover.bundle_queries.items():
        is_due = query.asked_ms is None or now_ms - query.asked_ms >= POLL_RETRY_MS
        if not query.is_pending or not is_due or len(endpoints) == POLL_BATCH_SIZE:
            continue
        member = failover.ledger.member_by_host(host)
        query.asked_ms = now_ms
        if member is None or not member.endpoint.addresses or not member.endpoint.enroll_port:
            query.is_pending = False
        else:
            endpoints.append(member.endpoint)
            failover.replacement_poll.asked -= {host}  # this answer is for the recovery
    return tuple(endpoints)


def record_fetch_result(
    failover: FailoverState, batch: Batch, host: str, *, answered: bool
) -> None:
    """Record an attempt to fetch a member's trust bundle; stop on success or repeated failure."""
    query = failover.bundle_queries.get(host)
    if query is None or query.is_answered:
        return
    failures = query.failures + (not answered)
    is_pending = query.is_pending and not answered and failures < POLL_ATTEMPTS
    failover.bundle_queries[host] = replace(
        query, is_pending=is_pending, is_answered=answered, failures=failures
    )
    batch.on_rollback.append(lambda: failover.bundle_queries.update({host: query}))


def is_bundle_version_unseen(failover: FailoverState, host: str, version: BundleVersion) -> bool:
    """Return whether this primary is still waiting for this version of a member's trust bundle."""
    query = failover.bundle_queries.get(host)
    return query is not None and query.version == version and not query.is_answered
