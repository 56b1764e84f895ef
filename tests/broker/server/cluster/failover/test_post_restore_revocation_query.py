"""After a restore from backup, a node polls the members before it acts as primary.

Their trust bundles reveal later revocations and any newer primary.
"""

import pytest

from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover.restore_poll import (
    LEADER_RECHECK_MS,
    POLL_ATTEMPTS,
    POLL_RETRY_MS,
    PostRestoreMemberPoll,
    PrimaryJournalPosition,
)
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.hosts.roster import KeyHolder, TrustBundleContents
from broker.wire.node import NodeEndpoint


def make_trust_bundle_contents(
    primary: str = "atlas",
    term: int = 1,
    sequence: int = 9,
    *holders: str,
    out: tuple[str, ...] = (),
) -> TrustBundleContents:
    """Build a trust bundle; `out` lists the revoked serials and member IDs."""
    return TrustBundleContents(
        mesh_id="aa",
        pin="bb",
        head=JournalHeadPosition(term, sequence, "cc", primary, UnixSeconds(0)),
        bundle_sequence=sequence,
        key_holders=tuple(
            KeyHolder("dd", "standby", NodeEndpoint(host, ("127.0.0.1",), 1, 2, host))
            for host in holders
        ),
        revoked_serials=out,
        revoked_members=out,
    )


def get_query_verdict(poll: PostRestoreMemberPoll) -> str:
    """Return the poll's verdict on whether the restored node may resume as primary.

    This is a function so that mypy does not narrow the type between asserts.
    """
    return poll.decision_on_resuming_as_primary


@pytest.fixture
def post_restore_query() -> PostRestoreMemberPoll:
    """The poll that atlas sends to members birch and cedar after its restore from a backup.

    The backup ends at journal entry 5 of term 1.
    """
    poll = PostRestoreMemberPoll("atlas", PrimaryJournalPosition(1, 5, "atlas"))
    poll.add_hosts(("atlas", "birch", "cedar"))
    return poll


def test_post_restore_poll_of_single_node_mesh_finishes_immediately() -> None:
    alone = PostRestoreMemberPoll("atlas", PrimaryJournalPosition(1, 5, "atlas"))
    alone.add_hosts(("atlas",))
    assert get_query_verdict(alone) == "go"


def test_post_restore_poll_waits_for_a_trust_bundle_from_every_member(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("birch", make_trust_bundle_contents())
    assert get_query_verdict(post_restore_query) == "asking"
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents())
    assert get_query_verdict(post_restore_query) == "go"


def test_restore_poll_gives_up_on_member_after_three_failures(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("birch", make_trust_bundle_contents())
    for _ in range(POLL_ATTEMPTS):
        assert get_query_verdict(post_restore_query) == "asking"
        post_restore_query.record_failure("cedar")
    assert get_query_verdict(post_restore_query) == "go"
    assert post_restore_query.unresponsive_hosts == ("cedar",)


def test_restore_poll_waits_between_retries(post_restore_query: PostRestoreMemberPoll) -> None:
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(0)) == ("birch", "cedar")
    post_restore_query.record_failure("birch")
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(POLL_RETRY_MS - 1)) == ()
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(POLL_RETRY_MS)) == (
        "birch",
        "cedar",
    )


def test_restore_poll_also_asks_a_ca_key_holder_known_only_from_a_trust_bundle(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply(
        "birch", make_trust_bundle_contents("atlas", 1, 9, "atlas", "dogwood")
    )
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents())
    assert get_query_verdict(post_restore_query) == "asking"
    assert "dogwood" in post_restore_query.pick_due_hosts_and_mark_polled(Millis(0))


def test_restored_node_defers_to_a_newer_primary_that_answers_the_poll(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents("birch", 2))
    post_restore_query.record_trust_bundle_reply("birch", make_trust_bundle_contents("birch", 2))
    assert get_query_verdict(post_restore_query) == "led"


def test_restore_poll_reports_a_newer_primary_that_does_not_answer(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents("birch", 2))
    for _ in range(POLL_ATTEMPTS):
        post_restore_query.record_failure("birch")
    assert get_query_verdict(post_restore_query) == "silent"


def test_restore_poll_notices_when_a_newer_primary_stops_answering(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents("birch", 2))
    post_restore_query.record_trust_bundle_reply("birch", make_trust_bundle_contents("birch", 2))
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(0)) == ("birch",)
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(LEADER_RECHECK_MS - 1)) == ()
    assert post_restore_query.pick_due_hosts_and_mark_polled(Millis(LEADER_RECHECK_MS)) == (
        "birch",
    )
    post_restore_query.record_failure("birch")
    assert get_query_verdict(post_restore_query) == "silent"


def test_restore_proceeds_when_the_newer_primary_was_the_restored_node_itself(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    for host in ("birch", "cedar"):
        post_restore_query.record_trust_bundle_reply(
            host, make_trust_bundle_contents("atlas", 4, 80)
        )
    assert get_query_verdict(post_restore_query) == "go"
    assert post_restore_query.newest == PrimaryJournalPosition(4, 80, "atlas")


def test_post_restore_poll_collects_revocations_from_all_trust_bundles(
    post_restore_query: PostRestoreMemberPoll,
) -> None:
    post_restore_query.record_trust_bundle_reply("birch", make_trust_bundle_contents(out=("m1",)))
    post_restore_query.record_trust_bundle_reply("cedar", make_trust_bundle_contents(out=("s2",)))
    assert post_restore_query.evidence.revocations.keys() == {"m1", "member:m1", "s2", "member:s2"}
