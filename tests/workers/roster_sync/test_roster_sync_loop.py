"""The roster-sync loop of a member, over real mutual TLS, against a stub broker."""

import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from broker.common.errors import BundleRejectedError, CALockedError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Reply, Request
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.hosts.roster import InstallTrustBundle, SignedTrustBundle, TrustBundleInstalled
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeEndpoint
from tests.support.stub_broker import StubBroker, make_unenrolled_node_view
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import (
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
from workers.shared.loop import WorkerContext

BUNDLE = msgspec.msgpack.encode(SignedTrustBundle(body=b"body", issuing=b"der", signature=b"sig"))
PATH = ("GET", "/v1/bundle")


def make_bundle_fetch_plan(primary: NodeEndpoint | None) -> RosterSyncPlan:
    """Return the `RosterSyncPlan` of a member, which only fetches the bundle."""
    return RosterSyncPlan(errand="bundle", source=primary)


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake mTLS server for the primary, node-a."""
    with FakeNode(ca, {PATH: lambda _: BUNDLE}, host="node-a", mutual=True) as node:
        yield node


@pytest.fixture
def fake_standby(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake mTLS server for a standby, node-s."""
    with FakeNode(ca, {PATH: lambda _: BUNDLE}, host="node-s", mutual=True) as node:
        yield node


@pytest.fixture
def stub_broker(paths: Paths, ca: SmallCA, fake_primary: FakeNode) -> Iterator[StubBroker]:
    """A stub broker for the member node-b."""
    install_certificate_and_membership(paths, ca)
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: make_enrolled_node_view(),
        GetRosterSyncPlan: lambda _: make_bundle_fetch_plan(fake_primary.endpoint()),
        InstallTrustBundle: lambda _: TrustBundleInstalled(bundle_sequence=8, term=3, changed=True),
    }
    with StubBroker(paths, answers) as stub:
        yield stub


@pytest.fixture
def worker_context(
    stub_broker: StubBroker, paths: Paths, settings: Settings
) -> Iterator[WorkerContext]:
    """The worker context that the loop runs in."""
    assert stub_broker.boot_id
    with open_worker_context(paths, settings, Service.ROSTER_SYNC) as found:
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


def test_newer_bundle_is_passed_to_the_broker_unchanged(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    outcome = roster_sync_loop.run_iteration(worker_context)

    assert [visit.path for visit in fake_primary.received] == ["/v1/bundle?after=7&term=3"]
    assert stub_broker.received_requests(InstallTrustBundle) == [
        InstallTrustBundle(bundle=BUNDLE, source="node-a")
    ]
    assert (outcome.error, outcome.state) == ("", "synced from node-a")
    assert get_logged_event_fields(caplog, EventName.ROSTER_SYNCED)[0]["bundle_sequence"] == 8


def test_unchanged_bundle_succeeds_without_logging(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    fake_primary.table[PATH] = lambda _: b""

    assert roster_sync_loop.run_iteration(worker_context).error == ""
    assert stub_broker.received_requests(InstallTrustBundle) == []
    assert caplog.records == []


def test_member_does_not_sync_from_itself(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view("node-a")

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert fake_primary.received == []
    assert NO_SOURCE in outcome.error


def test_bundle_rejected_by_the_broker_fails_the_iteration_and_is_logged_once(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    caplog: pytest.LogCaptureFixture,
) -> None:

    def raise_bundle_rejected(_: InstallTrustBundle) -> Reply:
        raise BundleRejectedError("signed by another CA")

    stub_broker.answers[InstallTrustBundle] = raise_bundle_rejected

    outcomes = [roster_sync_loop.run_iteration(worker_context) for _ in range(3)]

    assert all("verification failed: signed by another CA" in o.error for o in outcomes)
    assert get_logged_rejection_reasons(caplog) == ["verification failed: signed by another CA"]


def test_malformed_bundle_is_not_passed_to_the_broker(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    fake_primary.table[PATH] = lambda _: b"<html>hello</html>"

    assert "invalid response" in roster_sync_loop.run_iteration(worker_context).error
    assert stub_broker.received_requests(InstallTrustBundle) == []
    assert get_logged_rejection_reasons(caplog)[0].startswith("invalid response")


def test_bundle_is_fetched_from_a_standby_if_the_primary_is_unreachable(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_standby: FakeNode,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view(
        key_holders=(fake_standby.endpoint(),)
    )
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_bundle_fetch_plan(
        endpoint("node-a", port=9)
    )

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert stub_broker.received_requests(InstallTrustBundle) == [
        InstallTrustBundle(bundle=BUNDLE, source="node-s")
    ]
    assert outcome.state == "synced from node-s"
    assert outcome.error.startswith("node-a: fetch failed")
    assert len(get_logged_rejection_reasons(caplog)) == 1


def test_standby_is_not_contacted_if_the_primary_is_reachable(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
    fake_standby: FakeNode,
) -> None:
    stub_broker.answers[GetNode] = lambda _: make_enrolled_node_view(
        key_holders=(fake_standby.endpoint(),)
    )

    roster_sync_loop.run_iteration(worker_context)

    assert (len(fake_primary.received), fake_standby.received) == (1, [])


def test_error_from_the_primary_is_reported_as_a_failed_fetch(
    roster_sync_loop: RosterSyncLoop, worker_context: WorkerContext, fake_primary: FakeNode
) -> None:

    def raise_ca_locked(_: RecordedRequest) -> None:
        raise CALockedError("the CA is locked")

    fake_primary.table[PATH] = raise_ca_locked

    assert (
        roster_sync_loop.run_iteration(worker_context).error
        == "node-a: fetch failed: the CA is locked"
    )


def test_no_bundle_is_accepted_from_another_member_at_the_primary_address(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_standby: FakeNode,
) -> None:
    """The impostor's certificate is from the right CA but has the wrong name."""
    moved = msgspec.structs.replace(endpoint("node-a"), mesh_port=fake_standby.port)
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_bundle_fetch_plan(moved)

    outcome = roster_sync_loop.run_iteration(worker_context)

    assert stub_broker.received_requests(InstallTrustBundle) == []
    assert "fetch failed" in outcome.error


def test_unexpected_exception_in_fetch_is_logged_and_does_not_crash_the_loop(
    worker_context: WorkerContext, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:

    class CrashingSession:
        def call(self, *_: object, **__: object) -> Any:
            raise KeyError("bug")

        def fetch(self, *_: object, **__: object) -> bytes:
            raise KeyError("bug")

        def abort(self) -> None:
            """Do nothing."""

        def close(self) -> None:
            """Do nothing."""

    loop = RosterSyncLoop(settings, lambda *_: CrashingSession())

    assert "unexpected error: KeyError" in loop.run_iteration(worker_context).error
    assert get_logged_rejection_reasons(caplog)[0].startswith("unexpected error")


def test_local_broker_error_propagates_and_is_not_logged_as_a_peer_failure(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    caplog: pytest.LogCaptureFixture,
) -> None:

    def raise_unavailable(_: InstallTrustBundle) -> Reply:
        raise UnavailableError("starting")

    stub_broker.answers[InstallTrustBundle] = raise_unavailable

    with pytest.raises(UnavailableError):
        roster_sync_loop.run_iteration(worker_context)
    assert get_logged_rejection_reasons(caplog) == []


def test_missing_sync_source_fails_the_iteration_and_is_logged_once(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_bundle_fetch_plan(None)

    for _ in range(2):
        assert NO_SOURCE in roster_sync_loop.run_iteration(worker_context).error
    assert len(get_logged_rejection_reasons(caplog)) == 1


def test_sync_loop_is_idle_without_a_mesh_or_with_nothing_to_sync(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    stub_broker.answers[GetRosterSyncPlan] = lambda _: RosterSyncPlan(
        "none", reason="the primary syncs from nobody"
    )
    assert (
        roster_sync_loop.run_iteration(worker_context).state
        == "idle: the primary syncs from nobody"
    )

    stub_broker.answers[GetNode] = lambda _: make_unenrolled_node_view()
    assert roster_sync_loop.run_iteration(worker_context).state == "no mesh"
    assert len(stub_broker.received_requests(GetRosterSyncPlan)) == 1
    assert fake_primary.received == []


def test_failed_member_sync_retries_with_exponential_backoff(
    roster_sync_loop: RosterSyncLoop,
    worker_context: WorkerContext,
    stub_broker: StubBroker,
    fake_primary: FakeNode,
) -> None:
    """A new bundle is announced only once, but retries must not flood the primary."""
    working_plan = stub_broker.answers[GetRosterSyncPlan]
    stub_broker.answers[GetRosterSyncPlan] = lambda _: make_bundle_fetch_plan(
        endpoint("node-a", port=9)
    )
    waits = [roster_sync_loop.run_iteration(worker_context).next_in_ms for _ in range(9)]
    assert waits[:4] == [5_000, 10_000, 20_000, 40_000]
    assert waits[-2:] == [roster_sync_loop.period_ms, roster_sync_loop.period_ms]

    stub_broker.answers[GetRosterSyncPlan] = working_plan
    assert roster_sync_loop.run_iteration(worker_context).next_in_ms is None
    assert fake_primary.received


@pytest.mark.long
def test_roster_sync_process_with_once_flag_syncs_and_exits(
    stub_broker: StubBroker, paths: Paths, fake_primary: FakeNode
) -> None:
    process = start_worker_process("workers.roster_sync", paths, "--once")
    output, _ = process.communicate(timeout=20)

    assert process.returncode == 0, output
    assert len(fake_primary.received) == 1
    assert stub_broker.received_requests(InstallTrustBundle)
