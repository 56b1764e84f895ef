"""Tests for roster sync logic: source selection, poll timing and error descriptions."""

from typing import Any

import msgspec
import pytest

from broker.common.errors import (
    BundleRejectedError,
    ClaimRejectedError,
    ForkedError,
    KeyRejectedError,
    MalformedMessageError,
    PeerUnreachableError,
)
from broker.wire.cluster.replication import JournalPageApplied
from broker.wire.hosts.roster import SignedTrustBundle
from broker.wire.node import NodeEndpoint, NodeView
from tests.support.workers.worker_loop_helpers import endpoint, make_enrolled_node_view
from workers.roster_sync.polling import (
    BUNDLE_BYTES_MAX,
    LONG_POLL_MS,
    PAGE_BYTES_MAX,
    PAGES_PER_BUNDLE_CHECK,
    POLL_INTERVAL_MS_MIN,
    SHORT_POLL_MS,
    SOURCES_MAX,
    ReplicationPollState,
    build_bundle_request_path,
    check_journal_page_size,
    check_trust_bundle_format,
    compute_standby_retry_delay_ms,
    describe_sync_error,
    format_replication_state,
    is_other_node_with_address,
    list_sync_source_nodes,
)

BUNDLE = msgspec.msgpack.encode(SignedTrustBundle(body=b"body", issuing=b"der", signature=b"sig"))
HUGE = msgspec.msgpack.encode(SignedTrustBundle(bytes(BUNDLE_BYTES_MAX), b"der", b"sig"))


def make_member_node_view(*key_holders: NodeEndpoint) -> NodeView:
    """Return the `NodeView` of the member node-b, in a mesh with the given CA key holders."""
    return make_enrolled_node_view(key_holders=key_holders)


def make_journal_page_applied_reply(**changes: Any) -> JournalPageApplied:
    """Return the `JournalPageApplied` reply for an empty page, with `changes` applied."""
    return msgspec.structs.replace(JournalPageApplied(sequence=9, behind=0, rows=0), **changes)


def test_sync_sources_lists_the_primary_first_and_excludes_this_node() -> None:
    node = make_member_node_view(endpoint("NODE-B"), endpoint("node-a"), endpoint("node-s"))

    assert [source.host for source in list_sync_source_nodes(node, endpoint("node-a"))] == [
        "node-a",
        "node-s",
    ]
    assert list_sync_source_nodes(make_member_node_view(), endpoint("node-b")) == ()
    assert list_sync_source_nodes(make_member_node_view(), None) == ()


def test_valid_sync_source_must_be_another_node_with_an_address() -> None:
    nowhere = NodeEndpoint("node-a", (), 7642, 7643, "node-a.home.internal")

    assert is_other_node_with_address(endpoint("node-a"), "node-b")
    assert not is_other_node_with_address(endpoint("Node-B"), "node-b")
    assert not is_other_node_with_address(nowhere, "node-b")
    assert not is_other_node_with_address(None, "node-b")


def test_sync_sources_limits_the_number_of_sources() -> None:
    many = [endpoint(f"node-{number}") for number in range(40)]

    assert (
        len(list_sync_source_nodes(make_member_node_view(*many), endpoint("node-a"))) == SOURCES_MAX
    )


def test_bundle_path_includes_the_known_sequence_and_term() -> None:
    assert build_bundle_request_path(make_member_node_view()) == "/v1/bundle?after=7&term=3"


@pytest.mark.parametrize(
    "octets",
    [b"\xc1", b"{}", BUNDLE[:-1], b"\x81\xa4body\xa3\xff\xff\xff", HUGE],
    ids=["reserved byte", "JSON", "torn", "invalid UTF-8", "oversized"],
)
def test_check_bundle_rejects_malformed_or_oversized_bytes(octets: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        check_trust_bundle_format(octets)
    check_trust_bundle_format(BUNDLE)


def test_empty_and_oversized_journal_pages_are_rejected() -> None:
    for octets in (b"", bytes(PAGE_BYTES_MAX + 1)):
        with pytest.raises(MalformedMessageError):
            check_journal_page_size(octets)
    check_journal_page_size(bytes(PAGE_BYTES_MAX))


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (BundleRejectedError("x"), "verification failed: x"),
        (ClaimRejectedError("x"), "verification failed: x"),
        (KeyRejectedError("x"), "verification failed: x"),
        (ForkedError("x"), "journal diverged: x"),
        (MalformedMessageError("x"), "invalid response: x"),
        (PeerUnreachableError("x"), "fetch failed: x"),
        (KeyError("x"), "unexpected error: KeyError: 'x'"),
    ],
)
def test_describe_sync_error_has_a_prefix_for_each_error_type(error: Exception, words: str) -> None:
    assert describe_sync_error(error) == words


def test_first_journal_poll_has_a_short_wait_and_also_fetches_the_bundle() -> None:
    assert ReplicationPollState().wait_ms == SHORT_POLL_MS
    assert ReplicationPollState().should_fetch_bundle


def test_lagging_standby_polls_again_immediately_without_fetching_the_bundle() -> None:
    """The primary publishes a bundle only after a standby has acknowledged its rows."""
    state, next_ms = ReplicationPollState(is_caught_up=True).advance(
        make_journal_page_applied_reply(rows=3, behind=40), spent_ms=5
    )

    assert next_ms == 0
    assert state.wait_ms == SHORT_POLL_MS
    assert not state.should_fetch_bundle


def test_caught_up_standby_switches_to_long_polling() -> None:
    state, next_ms = ReplicationPollState(pages=1).advance(
        make_journal_page_applied_reply(), spent_ms=SHORT_POLL_MS
    )

    assert (state.wait_ms, state.should_fetch_bundle, next_ms) == (LONG_POLL_MS, True, 0)
    assert state.advance(make_journal_page_applied_reply(), spent_ms=LONG_POLL_MS) == (state, 0)


def test_bundle_is_fetched_periodically_while_rows_keep_arriving() -> None:
    state, asked = ReplicationPollState(is_caught_up=True), 0
    for _ in range(2 * PAGES_PER_BUNDLE_CHECK):
        state, _next_ms = state.advance(make_journal_page_applied_reply(rows=1), spent_ms=5)
        asked += state.should_fetch_bundle

    assert asked == 2


@pytest.mark.parametrize("behind", [0, 7])
def test_standby_keeps_minimum_poll_interval_if_primary_replies_empty_at_once(behind: int) -> None:
    state = ReplicationPollState(is_caught_up=True)
    for _ in range(5):
        state, next_ms = state.advance(make_journal_page_applied_reply(behind=behind), spent_ms=10)
        assert next_ms == POLL_INTERVAL_MS_MIN - 10


def test_standby_polls_again_immediately_after_archiving_diverged_journal_entries() -> None:
    assert (
        ReplicationPollState(is_caught_up=True).advance(
            make_journal_page_applied_reply(orphaned=4), spent_ms=5
        )[1]
        == 0
    )


def test_standby_backoff_is_capped_at_five_seconds() -> None:
    """A standby that lags by minutes cannot take over."""
    assert [compute_standby_retry_delay_ms(count) for count in (1, 2, 3, 4, 1000)] == [
        1000,
        2000,
        5000,
        5000,
        5000,
    ]


def test_format_replication_state_shows_rows_behind_or_in_sync() -> None:
    assert (
        format_replication_state("node-a", make_journal_page_applied_reply(behind=3))
        == "3 rows behind node-a"
    )
    assert (
        format_replication_state("node-a", make_journal_page_applied_reply())
        == "in sync with node-a"
    )
