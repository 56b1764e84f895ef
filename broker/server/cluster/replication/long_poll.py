"""The primary's side of replication: pages, acknowledgments and long polling.

A request for rows states what the follower has on disk, so it acknowledges all earlier rows. A
follower that is up to date waits here until the next commit.
"""

from broker.common.errors import CALockedError, ForkedError, NotPrimaryError
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover.gossip import sign_journal_head
from broker.server.cluster.replication.logic.pages import compress_journal_page
from broker.server.cluster.replication.state import JournalLongPoll, ReplicationState
from broker.server.ledger.journal.pages import convert_row_to_replicated_entry
from broker.wire.cluster.replication import (
    PAGE_BYTES_MAX,
    JournalPage,
    JournalPageReply,
    JournalPosition,
    Locator,
)
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.codec import convert_error_to_reply

POLLS_MAX = 64


def record_follower_position(
    replication: ReplicationState, host: str, locator: Locator, now_ms: Millis
) -> JournalPosition:
    """Record how far a standby has replicated; return the newest row that both journals share.

    Raises:
        ForkedError: The journals do not even share their first row.
    """
    common = replication.ledger.find_common_position(locator)
    if common is None or (common.sequence == 0 and len(locator) > 1):
        raise ForkedError(
            f"the journal of {host} has no row in common with this one",
            hint="it belongs to another mesh, or one of the ledgers was replaced",
        )
    newest = locator[0] if locator else common
    if newest == common and replication.node.followers is not None:
        caught_up = common.sequence == replication.ledger.head.sequence
        replication.node.followers.record_progress(
            host, common.sequence, now_ms, caught_up=caught_up
        )
    return common


def read_journal_page_after_position(
    replication: ReplicationState, mark: JournalPosition, now: UnixSeconds
) -> JournalPageReply:
    """Return the journal entries after position `mark`, with a signed head for the last one.

    Raises:
        CALockedError: The CA is locked and cannot sign the head.
    """
    if replication.authority.keys.issuer is None:
        raise CALockedError.on_host(replication.node.host)
    rows = replication.ledger.read_rows_after_sequence(mark.sequence, PAGE_BYTES_MAX)
    head_sequence = replication.ledger.head.sequence
    last = (
        JournalHeadPosition(
            rows[-1].term, rows[-1].sequence, rows[-1].hash.hex(), replication.node.host, now
        )
        if rows
        else JournalHeadPosition(
            replication.ledger.head.term, mark.sequence, mark.hash, replication.node.host, now
        )
    )
    page = JournalPage(
        after=mark,
        lines=tuple(convert_row_to_replicated_entry(row) for row in rows),
        head=sign_journal_head(replication.failover, last),
        behind=head_sequence - last.sequence,
    )
    return JournalPageReply(compress_journal_page(page))


def send_new_entries_to_long_polls(replication: ReplicationState, now: UnixSeconds) -> None:
    """Reply to all long-polling followers with the newly committed journal entries."""
    polls = replication.polls
    while polls:
        request_id, poll = polls.popitem(last=False)
        mark = replication.ledger.find_common_position(poll.locator)
        if mark is None or replication.authority.keys.issuer is None:
            error = CALockedError(
                "the CA key was locked while the request was waiting", retry_after_ms=1000
            )
            replication.core.resolve_deferred_reply(request_id, convert_error_to_reply(error))
            continue
        replication.core.resolve_deferred_reply(
            request_id, read_journal_page_after_position(replication, mark, now)
        )


def reply_to_expired_long_polls(
    replication: ReplicationState, now_ms: Millis, now: UnixSeconds
) -> None:
    """Reply to expired long polls with an empty page."""
    polls = replication.polls
    expired = [key for key, poll in polls.items() if now_ms >= poll.until_ms]
    for request_id in expired:
        poll = polls.pop(request_id)
        mark = replication.ledger.find_common_position(poll.locator)
        if (
            mark is not None
            and replication.authority.keys.issuer is not None
            and replication.node.is_active_primary
        ):
            replication.core.resolve_deferred_reply(
                request_id, read_journal_page_after_position(replication, mark, now)
            )


def reject_all_as_not_primary(replication: ReplicationState) -> None:
    """Reject all waiting followers because this node is no longer the primary."""
    error = NotPrimaryError(f"{replication.node.host} is no longer the primary")
    while replication.polls:
        request_id, _ = replication.polls.popitem(last=False)
        replication.core.resolve_deferred_reply(request_id, convert_error_to_reply(error))


def register_journal_long_poll(
    replication: ReplicationState, request_id: bytes, poll: JournalLongPoll
) -> None:
    """Register a long poll.

    A retry with the same request ID is registered only once. A new request from the same follower
    replaces its earlier, abandoned one.
    """
    polls = replication.polls
    for earlier in [key for key, old in polls.items() if old.host == poll.host]:
        if earlier != request_id:
            del polls[earlier]
            replication.core.waiting.pop(earlier, None)
    polls.setdefault(request_id, poll)
    if len(polls) > POLLS_MAX:
        polls.popitem(last=False)


def count_live_and_caught_up_standbys(
    replication: ReplicationState, sequence: int, now_ms: Millis
) -> tuple[int, int]:
    """Return the number of live standbys, and how many have journal entry `sequence` on disk."""
    followers = replication.node.followers
    if followers is None:
        return 0, 0
    standbys = {
        member.host
        for member in replication.ledger.list_ca_key_holders()
        if member.role == "standby"
    }
    return followers.count_live_and_caught_up_standbys(sequence, now_ms, standbys)
