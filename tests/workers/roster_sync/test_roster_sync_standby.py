"""The roster-sync loop of a standby, over real mutual TLS, against a stub broker."""

import logging
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from broker.common.errors import (
    CALockedError,
    ClaimRejectedError,
    ForbiddenError,
    ForkedError,
    KeyRejectedError,
    StorageError,
)
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Reply, Request
from broker.wire.cluster.replication import (
    EncryptedCAKeyPackage,
    FetchCAKeyBody,
    GetRosterSyncPlan,
    InstallCAKey,
    InstallJournalPage,
    JournalLongPollBody,
    JournalPageApplied,
    JournalPosition,
    MarkEntriesMerged,
    MergeUnreplicatedEntriesBody,
    MergeUnreplicatedEntriesReply,
    RosterSyncPlan,
)
from broker.wire.events import RoleChanged, RosterSyncRequested
from broker.wire.hosts.roster import InstallTrustBundle, SignedTrustBundle, TrustBundleInstalled
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeEndpoint
from tests.support.polling import PATIENCE_S, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import CannedResponse, FakeNode, RecordedRequest
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import (
    FakeStopSignal,
    endpoint,
    get_logged_event_fields,
    install_certificate_and_membership,
    make_enrolled_node_view,
    open_peer_session,
    open_worker_context,
    start_worker_process,
)
from workers.roster_sync.bundle import NO_SOURCE
from workers.roster_sync.loop import RosterSyncLoop
from workers.roster_sync.polling import (
    FETCH_FAILED,
    INVALID_RESPONSE,
    LONG_POLL_MS,
    PAGE_BYTES_MAX,
    POLL_INTERVAL_MS_MIN,
    SHORT_POLL_MS,
)
from workers.shared.loop import WorkerContext

EVENTS = ("POST", "/v1/replica/events")
ADOPT = ("POST", "/v1/replica/adopt")
ACCEPT = ("POST", "/v1/standby/accept")
READY = ("POST", "/v1/standby/ready")
BUNDLE = ("GET", "/v1/bundle")
LOCATOR = (JournalPosition(9, "ab" * 32), JournalPosition(0, "00" * 32))
PAGE = bytes(range(256)) * 3
"""A journal page that is neither JSON nor text, which the worker must pass on unparsed."""

PACKAGE = EncryptedCAKeyPackage(sealed=b"\x00sealed\xff", term=3, giver="cd" * 32)


def make_journal_replication_plan(
    source: NodeEndpoint | None, *, sequence: int = 9
) -> RosterSyncPlan:
    """Return the `RosterSyncPlan` of a standby whose journal ends at `sequence`."""
    locator = (JournalPosition(sequence, "ab" * 32), LOCATOR[-1])
    return RosterSyncPlan(errand="follow", source=source, locator=locator)


def get_received_journal_requests(primary: FakeNode) -> list[JournalLongPollBody]:
    """Return the bodies of the journal requests that the primary received."""
    return [
        msgspec.json.decode(v.body, type=JournalLongPollBody)
        for v in primary.requests_for_path(EVENTS[1])
    ]


class BlockingLongPollHandler:
    """A long-poll handler that blocks until the test sets its `open` event."""

    def __init__(self) -> None:
        self.open = threading.Event()
        self.has_replied = False

    def __call__(self, _: RecordedRequest) -> bytes:
        self.open.wait(LONG_POLL_MS / 1000)
        self.has_replied = True
        return PAGE


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake mTLS server for the primary, node-a."""
    table: dict[tuple[str, str], Callable[[RecordedRequest], Any]] = {
        EVENTS: lambda _: PAGE,
        BUNDLE: lambda _: CannedResponse(status=304),
        ACCEPT: lambda _: PACKAGE,
        READY: lambda _: Ack(),
        ADOPT: lambda _: MergeUnreplicatedEntriesReply(adopted=2, known=1, conflicts=0),
    }
    with FakeNode(ca, table, host="node-a", mutual=True) as node:
        yield node


@pytest.fixture
def blocking_poll_handler() -> Iterator[BlockingLongPollHandler]:
    """A long-poll handler that blocks until the test opens it."""
    found = BlockingLongPollHandler()
    yield found
    found.open.set()


@pytest.fixture
def stub_broker(paths: Paths, ca: SmallCA, fake_primary: FakeNode) -> Iterator[StubBroker]:
    """A stub broker for node-b, which is a standby."""
    install_certificate_and_membership(paths, ca)
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: make_enrolled_node_view(role="standby"),
        GetRosterSyncPlan: lambda _: make_journal_replication_plan(fake_primary.endpoint()),
        InstallJournalPage: lambda _: JournalPageApplied(sequence=9, behind=0, rows=0),
        InstallTrustBundle: lambda _: TrustBundleInstalled(bundle_sequence=8, term=3, changed=True),
        InstallCAKey: lambda _: Ack(),
        MarkEntriesMerged: lambda _: Ack(),
    }
    with StubBroker(paths, answers) as stub:
        yield stub


@pytest.fixture
def stop_signal() -> FakeStopSignal:
    """The worker context's stop signal."""
    return FakeStopSignal()


@pytest.fixture
def worker_context(
    stub_broker: StubBroker, paths: Paths, settings: Settings, stop_signal: FakeStopSignal
) -> Iterator[WorkerContext]:
    """The worker context that the loop runs in."""
    assert stub_broker.boot_id
    with open_worker_context(
        paths, settings, Service.ROSTER_SYNC, stop_signal, RosterSyncLoop.wake_events
    ) as found:
        yield found


@pytest.fixture
def roster_sync_loop(settings: Settings) -> RosterSyncLoop:
    return RosterSyncLoop(settings, open_peer_session)


@pytest.fixture(autouse=True)
def _debug_logging(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")


def get_logged_rejection_reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the reasons of the logged `ROSTER_REJECTED` events, in order."""
    return [line["reason"] for line in get_logged_event_fields(caplog, EventName.ROSTER_REJECTED)]


def test_journal_page_is_passed_to_the_broker_unchanged(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    outcome = roster_sync_loop.run_iteration(worker_context)

    assert get_received_journal_requests(fake_primary) == [
        JournalLongPollBody(LOCATOR, SHORT_POLL_MS)
    ]
    assert stub_broker.received_requests(InstallJournalPage) == [
        InstallJournalPage("node-a", PAGE, LOCATOR[0].hash)
    ]
    assert (outcome.error, outcome.state) == ("", "in sync with node-a")


def test_standby_does_not_sync_from_itself(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view("NODE-A", role="standby")

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert fake_primary.received == []
    assert NO_SOURCE in outcome.error
    assert outcome.next_in_ms == 1000


def test_lagging_standby_polls_again_immediately_with_a_new_plan(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    behind = iter([500, 200, 0])
    plans = iter(range(9, 99, 10))
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_journal_replication_plan(
        fake_primary.endpoint(), sequence=next(plans)
    )
    stub_broker.answers[InstallJournalPage] = lambda _: JournalPageApplied(
        19, behind=next(behind), rows=10
    )

    outcomes = [roster_sync_loop.run_iteration(worker_context) for _ in range(3)]

    assert [outcome.next_in_ms for outcome in outcomes] == [0, 0, 0]
    assert outcomes[0].state == "500 rows behind node-a"
    assert [body.locator[0].sequence for body in get_received_journal_requests(fake_primary)] == [
        9,
        19,
        29,
    ]
    assert {body.wait_ms for body in get_received_journal_requests(fake_primary)} == {SHORT_POLL_MS}
    assert len(fake_primary.requests_for_path(BUNDLE[1])) == 1


def test_caught_up_standby_switches_to_long_polling(
    roster_sync_loop: RosterSyncLoop, worker_context: WorkerContext, fake_primary: FakeNode
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    roster_sync_loop.run_iteration(worker_context)

    assert [body.wait_ms for body in get_received_journal_requests(fake_primary)] == [
        SHORT_POLL_MS,
        LONG_POLL_MS,
    ]
    assert len(fake_primary.requests_for_path(BUNDLE[1])) == 2


def test_standby_also_fetches_the_bundle(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    """Members fetch the bundle from a standby when the primary is down."""
    signed = msgspec.msgpack.encode(SignedTrustBundle(b"body", b"der", b"sig"))
    fake_primary.table[BUNDLE] = lambda _: signed

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert stub_broker.received_requests(InstallTrustBundle) == [
        InstallTrustBundle(signed, "node-a")
    ]
    assert [visit.path for visit in fake_primary.requests_for_path(BUNDLE[1])] == [
        "/v1/bundle?after=7&term=3"
    ]
    assert outcome.error == ""


def test_malformed_bundle_does_not_stop_journal_replication(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    fake_primary.table[BUNDLE] = lambda _: b"<html>"

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert stub_broker.received_requests(InstallJournalPage)
    assert outcome.error.startswith("node-a: invalid response")
    assert outcome.state == "in sync with node-a"
    assert get_logged_rejection_reasons(caplog)[0].startswith(INVALID_RESPONSE)


def test_standby_does_not_fetch_journal_entries_from_another_standby(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    ca: SmallCA,
) -> None:
    """Another standby's journal entries may never have been acknowledged."""
    with FakeNode(ca, {EVENTS: lambda _: PAGE}, host="node-s", mutual=True) as other:
        stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view(
            role="standby", key_holders=(other.endpoint(),)
        )
        stub_broker.answers[GetRosterSyncPlan] = lambda _: make_journal_replication_plan(
            endpoint("node-a", port=9)
        )
        outcome = roster_sync_loop.run_iteration(worker_context)
        assert other.received == []

    assert outcome.error.startswith("node-a: fetch failed")
    assert stub_broker.received_requests(InstallJournalPage) == []


@pytest.mark.long
def test_replication_failures_back_off_briefly_and_are_logged_once(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:

    def raise_ca_locked(_: RecordedRequest) -> None:
        raise CALockedError("the CA is locked")

    fake_primary.table[EVENTS] = raise_ca_locked
    assert [roster_sync_loop.run_iteration(worker_context).next_in_ms for _ in range(4)] == [
        1000,
        2000,
        5000,
        5000,
    ]
    assert get_logged_rejection_reasons(caplog) == ["fetch failed: the CA is locked"]

    fake_primary.table[EVENTS] = lambda _: PAGE
    assert roster_sync_loop.run_iteration(worker_context).error == ""
    fake_primary.table[EVENTS] = raise_ca_locked
    assert roster_sync_loop.run_iteration(worker_context).next_in_ms == 1000
    assert stub_broker.received_requests(InstallJournalPage)


@pytest.mark.parametrize(
    ("refusal", "words"),
    [
        (ClaimRejectedError("not of this mesh"), "verification failed: not of this mesh"),
        (ForkedError("no common row"), "journal diverged: no common row"),
    ],
)
def test_page_rejected_by_the_broker_is_reported_with_its_source(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    refusal: Exception,
    words: str,
) -> None:

    def reject_journal_page(_: InstallJournalPage) -> Reply:
        raise refusal

    stub_broker.answers[InstallJournalPage] = reject_journal_page

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert outcome.error == f"node-a: {words}"


def test_local_storage_error_is_retried_and_not_logged_as_a_peer_failure(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    caplog: pytest.LogCaptureFixture,
) -> None:

    def raise_storage_error(_: InstallJournalPage) -> Reply:
        raise StorageError("the disk is full")

    stub_broker.answers[InstallJournalPage] = raise_storage_error

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert (outcome.error, outcome.next_in_ms) == ("the disk is full", 1000)
    assert get_logged_rejection_reasons(caplog) == []


def test_oversized_page_is_not_passed_to_the_broker(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    fake_primary.table[EVENTS] = lambda _: bytes(PAGE_BYTES_MAX + 1)

    assert INVALID_RESPONSE in roster_sync_loop.run_iteration(worker_context).error
    assert stub_broker.received_requests(InstallJournalPage) == []


def test_journal_fork_is_logged_with_the_number_of_unreplicated_entries(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub_broker.answers[InstallJournalPage] = lambda _: JournalPageApplied(
        12, behind=0, rows=3, orphaned=4
    )

    assert roster_sync_loop.run_iteration(worker_context).next_in_ms == 0
    (line,) = get_logged_event_fields(caplog, EventName.ROSTER_FORKED)
    assert (line["source"], line["orphaned"]) == ("node-a", 4)


def run_iteration_in_thread(
    loop: RosterSyncLoop, context: WorkerContext
) -> tuple[threading.Thread, list[Any]]:
    """Run one iteration in a thread, which has sole use of the context until it ends."""
    outcomes: list[Any] = []
    thread = threading.Thread(
        target=lambda: outcomes.append(loop.run_iteration(context)), daemon=True
    )
    thread.start()
    return thread, outcomes


def test_sync_requested_event_interrupts_a_long_poll(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    fake_primary.table[EVENTS] = blocking_poll_handler
    thread, outcomes = run_iteration_in_thread(roster_sync_loop, worker_context)
    eventually(lambda: len(get_received_journal_requests(fake_primary)) == 2)

    stub_broker.publish_until(RosterSyncRequested(), lambda: not thread.is_alive())

    assert outcomes[0].next_in_ms == 0
    assert outcomes[0].error == ""
    fake_primary.table[EVENTS] = lambda _: PAGE
    # The event was published repeatedly, so a duplicate may interrupt one more iteration.
    eventually(
        lambda: roster_sync_loop.run_iteration(worker_context).state == "in sync with node-a"
    )


def test_role_change_interrupts_a_long_poll(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    fake_primary.table[EVENTS] = blocking_poll_handler
    thread, outcomes = run_iteration_in_thread(roster_sync_loop, worker_context)
    eventually(lambda: len(get_received_journal_requests(fake_primary)) == 2)

    stub_broker.publish_until(RoleChanged("primary", 4), lambda: not thread.is_alive())

    assert outcomes[0].next_in_ms == 0
    assert len(stub_broker.received_requests(InstallJournalPage)) == 1


@pytest.mark.long
def test_broker_restart_interrupts_a_long_poll(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    fake_primary.table[EVENTS] = blocking_poll_handler
    thread, outcomes = run_iteration_in_thread(roster_sync_loop, worker_context)
    eventually(lambda: len(get_received_journal_requests(fake_primary)) == 2)

    stub_broker.restart()

    eventually(lambda: not thread.is_alive())
    assert outcomes[0].next_in_ms == 0


@pytest.mark.long
def test_shutdown_interrupts_a_long_poll_without_an_error(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
    stop_signal: FakeStopSignal,
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    fake_primary.table[EVENTS] = blocking_poll_handler
    thread, outcomes = run_iteration_in_thread(roster_sync_loop, worker_context)
    eventually(lambda: len(get_received_journal_requests(fake_primary)) == 2)

    stop_signal.trigger()

    eventually(lambda: not thread.is_alive())
    assert not blocking_poll_handler.has_replied
    assert outcomes[0].error == ""


@pytest.mark.long
def test_worker_reports_progress_during_a_long_poll(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
) -> None:
    roster_sync_loop.run_iteration(worker_context)
    fake_primary.table[EVENTS] = blocking_poll_handler
    thread, _ = run_iteration_in_thread(roster_sync_loop, worker_context)
    eventually(lambda: len(get_received_journal_requests(fake_primary)) == 2)
    before = worker_context.status.progress

    eventually(lambda: worker_context.status.progress >= before + 3)

    assert stub_broker.registered_workers
    blocking_poll_handler.open.set()
    eventually(lambda: not thread.is_alive())


def make_ca_key_fetch_plan(source: NodeEndpoint) -> RosterSyncPlan:
    """Return the `RosterSyncPlan` of a newly nominated standby that must fetch the CA key."""
    return RosterSyncPlan(errand="accept", source=source, public_key=b"k" * 32)


def test_standby_reports_ready_only_after_the_broker_installed_the_key(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_ca_key_fetch_plan(
        fake_primary.endpoint()
    )
    ready_calls_before: list[int] = []

    def record_ready_calls_and_ack(_: InstallCAKey) -> Reply:
        ready_calls_before.append(len(fake_primary.requests_for_path(READY[1])))
        return Ack()

    stub_broker.answers[InstallCAKey] = record_ready_calls_and_ack

    outcome = roster_sync_loop.run_iteration(worker_context)

    (visit,) = fake_primary.requests_for_path(ACCEPT[1])
    assert msgspec.json.decode(visit.body, type=FetchCAKeyBody).public_key == b"k" * 32
    assert stub_broker.received_requests(InstallCAKey) == [InstallCAKey("node-a", PACKAGE)]
    assert ready_calls_before == [0]
    assert len(fake_primary.requests_for_path(READY[1])) == 1
    assert (outcome.error, outcome.next_in_ms) == ("", POLL_INTERVAL_MS_MIN)
    assert get_logged_event_fields(caplog, EventName.STANDBY_KEY_RECEIVED)[0]["term"] == 3


def test_standby_does_not_report_ready_if_the_broker_rejects_the_key(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:

    def raise_key_rejected(_: InstallCAKey) -> Reply:
        raise KeyRejectedError("it does not fit the issuing certificate")

    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_ca_key_fetch_plan(
        fake_primary.endpoint()
    )
    stub_broker.answers[InstallCAKey] = raise_key_rejected

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert outcome.error.startswith("node-a: verification failed")
    assert outcome.next_in_ms == 1000
    assert fake_primary.requests_for_path(READY[1]) == []


def test_node_not_nominated_as_standby_reports_the_error_and_installs_no_ca_key(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:

    def raise_not_nominated(_: RecordedRequest) -> None:
        raise ForbiddenError("node-b is not nominated")

    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_ca_key_fetch_plan(
        fake_primary.endpoint()
    )
    fake_primary.table[ACCEPT] = raise_not_nominated

    assert (
        roster_sync_loop.run_iteration(worker_context).error
        == "node-a: fetch failed: node-b is not nominated"
    )
    assert stub_broker.received_requests(InstallCAKey) == []


def test_unreplicated_entries_are_sent_to_the_primary_until_none_remain(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    left = [b"\x00first\xff", b"\x00second\xff"]

    def plan_next_unreplicated_page(_: GetRosterSyncPlan) -> Reply:
        source = fake_primary.endpoint()
        return (
            RosterSyncPlan("return", source, orphans=left[0])
            if left
            else make_journal_replication_plan(source)
        )

    def remove_merged_journal_page(request: MarkEntriesMerged) -> Reply:
        left.remove(request.page)
        return Ack()

    stub_broker.answers[GetRosterSyncPlan] = plan_next_unreplicated_page
    stub_broker.answers[MarkEntriesMerged] = remove_merged_journal_page

    outcomes = [roster_sync_loop.run_iteration(worker_context) for _ in range(3)]

    sent = [
        msgspec.json.decode(v.body, type=MergeUnreplicatedEntriesBody).page
        for v in fake_primary.requests_for_path(ADOPT[1])
    ]
    assert sent == [b"\x00first\xff", b"\x00second\xff"]
    assert [outcome.next_in_ms for outcome in outcomes] == [0, 0, 0]
    assert outcomes[-1].state == "in sync with node-a"


def test_unreplicated_entries_stay_queued_if_the_primary_does_not_confirm_the_merge(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    stub_broker.answers[GetRosterSyncPlan] = lambda _: RosterSyncPlan(
        "return", fake_primary.endpoint(), orphans=b"rows"
    )
    fake_primary.table[ADOPT] = lambda _: None

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert FETCH_FAILED in outcome.error
    assert stub_broker.received_requests(MarkEntriesMerged) == []


def test_split_brain_merge_with_conflicts_is_logged_as_a_warning(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub_broker.answers[GetRosterSyncPlan] = lambda _: RosterSyncPlan(
        "return", fake_primary.endpoint(), orphans=b"rows"
    )
    fake_primary.table[ADOPT] = lambda _: MergeUnreplicatedEntriesReply(
        adopted=3, known=0, conflicts=1
    )

    roster_sync_loop.run_iteration(worker_context)

    (line,) = get_logged_event_fields(caplog, EventName.MERGE_ADOPTED)
    assert (line["adopted"], line["conflicts"]) == (3, 1)
    assert [r.levelname for r in caplog.records if r.msg is line] == ["WARNING"]


@pytest.mark.long
def test_sigterm_stops_the_process_promptly_during_a_long_poll(
    stub_broker: StubBroker,
    paths: Paths,
    fake_primary: FakeNode,
    blocking_poll_handler: BlockingLongPollHandler,
) -> None:
    process = start_worker_process("workers.roster_sync", paths)
    try:
        eventually(lambda: stub_broker.received_requests(InstallJournalPage))
        fake_primary.table[EVENTS] = blocking_poll_handler
        eventually(lambda: get_received_journal_requests(fake_primary)[-1].wait_ms == LONG_POLL_MS)
    finally:
        process.send_signal(signal.SIGTERM)
        output, _ = process.communicate(timeout=PATIENCE_S)

    assert process.returncode == 0, output
    assert not blocking_poll_handler.has_replied
