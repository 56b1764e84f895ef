"""Tests for parallel peer calls: an unresponsive node must not delay the others."""

import threading
from collections.abc import Callable, Iterator

import msgspec
import pytest

from broker.common.errors import NoMeshError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Body
from broker.wire.ids import Service
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.polling import FOREVER_MS, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.worker_loop_helpers import (
    FakeStopSignal,
    endpoint,
    open_worker_context,
    write_membership_file,
)
from workers.shared.log_dedup import KEYS_MAX, LogDeduplicator
from workers.shared.loop import WorkerContext
from workers.shared.peers.parallel_calls import ParallelPeerCaller, PeerSessionProtocol

AMPLE_MS = 30_000
"""The deadline for calls that are expected to finish."""


class FakeSession:
    """A fake peer session that records whether it was aborted or closed."""

    def __init__(self) -> None:
        self.closed = 0
        self.aborted = threading.Event()

    def call(
        self, endpoint: NodeEndpoint, method: str, path: str, body: Body | None, kind: type
    ) -> msgspec.Struct:
        """Raise `PeerUnreachableError`, because these tests need no replies."""
        raise PeerUnreachableError(f"{endpoint.host} {method} {path} {body} {kind}")

    def fetch(
        self,
        endpoint: NodeEndpoint,
        path: str,
        body: Body | None = None,
        *,
        port: str = "mesh",
        timeout_s: float | None = None,
        bytes_max: int = 0,
    ) -> bytes:
        """Block until aborted or timed out, then return an empty body."""
        self.aborted.wait(timeout_s)
        return f"{endpoint.host}{port}{path}{body}{bytes_max}".encode()[:0]

    def abort(self) -> None:
        """Unblock a pending `fetch`."""
        self.aborted.set()

    def close(self) -> None:
        self.closed += 1


class FakeSessionFactory:
    """Creates fake sessions and records them in `opened`."""

    def __init__(self) -> None:
        self.opened: list[FakeSession] = []

    def __call__(self, paths: Paths, membership: Membership) -> PeerSessionProtocol:
        assert paths.membership.exists()
        assert membership.host
        self.opened.append(FakeSession())
        return self.opened[-1]  # type: ignore[return-value]  # `call` always raises


@pytest.fixture
def stop_signal() -> FakeStopSignal:
    """The worker context's stop signal."""
    return FakeStopSignal()


@pytest.fixture
def worker_context(
    paths: Paths, settings: Settings, stop_signal: FakeStopSignal
) -> Iterator[WorkerContext]:
    """The worker context of a node that is a mesh member."""
    write_membership_file(paths)
    with (
        StubBroker(paths),
        open_worker_context(paths, settings, Service.FAILOVER, stop_signal) as found,
    ):
        yield found


@pytest.fixture
def session_factory() -> FakeSessionFactory:
    return FakeSessionFactory()


@pytest.fixture
def fanout(session_factory: FakeSessionFactory) -> Iterator[ParallelPeerCaller[str]]:
    with ParallelPeerCaller[str](session_factory) as found:
        yield found


@pytest.fixture
def unblock_event() -> Iterator[threading.Event]:
    """An event that blocks peer calls until the test sets it."""
    event = threading.Event()
    yield event
    event.set()


def make_blocking_peer_call(gate: threading.Event) -> Callable[[PeerSessionProtocol], str]:
    """Return a peer call that blocks until `gate` is set."""

    def wait_then_return_late(_: PeerSessionProtocol) -> str:
        gate.wait(10)
        return "late"

    return wait_then_return_late


def make_peer_call_returning(result: str) -> Callable[[PeerSessionProtocol], str]:
    """Return a peer call that immediately returns the given string."""
    return lambda _: result


@pytest.mark.long
def test_call_all_returns_at_the_deadline_when_one_peer_hangs(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext, unblock_event: threading.Event
) -> None:
    """The other peers' results are still returned."""
    answers = fanout.call_peers_in_parallel(
        {"dead": make_blocking_peer_call(unblock_event), "well": make_peer_call_returning("yes")},
        worker_context,
        2000,
    )

    assert answers["well"] == "yes"
    assert isinstance(answers["dead"], PeerUnreachableError)
    assert "within 2 s" in answers["dead"].detail


def test_repeated_calls_to_a_hanging_peer_use_one_thread(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext, unblock_event: threading.Event
) -> None:
    before = set(threading.enumerate())  # threads of earlier tests may still be exiting
    for _ in range(4):
        fanout.call_peers_in_parallel(
            {"dead": make_blocking_peer_call(unblock_event)}, worker_context, 20
        )
    answers = fanout.call_peers_in_parallel(
        {"dead": make_blocking_peer_call(unblock_event)}, worker_context, 20
    )

    assert len(set(threading.enumerate()) - before) == 1
    assert has_reason(Reason.PEER_BUSY)(answers["dead"])


def test_late_result_is_not_returned_by_the_next_call_all(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext, unblock_event: threading.Event
) -> None:
    fanout.call_peers_in_parallel({"a": make_blocking_peer_call(unblock_event)}, worker_context, 20)
    unblock_event.set()
    eventually(lambda: not fanout._calls._finished.empty())

    assert fanout.call_peers_in_parallel(
        {"a": make_peer_call_returning("new")}, worker_context, AMPLE_MS
    ) == {"a": "new"}


def test_late_result_arriving_during_the_next_call_all_is_discarded(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext, unblock_event: threading.Event
) -> None:
    fanout.call_peers_in_parallel({"a": make_blocking_peer_call(unblock_event)}, worker_context, 20)

    def release_then_sleep(_: PeerSessionProtocol) -> str:
        unblock_event.set()
        threading.Event().wait(0.2)
        return "b"

    answers = fanout.call_peers_in_parallel(
        {"a": make_peer_call_returning("new"), "b": release_then_sleep}, worker_context, AMPLE_MS
    )

    assert has_reason(Reason.PEER_BUSY)(answers["a"])
    assert answers["b"] == "b"


def test_exception_in_a_peer_call_is_returned_as_its_result(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext
) -> None:

    def raise_key_error(_: PeerSessionProtocol) -> str:
        raise KeyError("bug")

    answers = fanout.call_peers_in_parallel(
        {"a": raise_key_error, "b": make_peer_call_returning("yes")}, worker_context, AMPLE_MS
    )

    assert isinstance(answers["a"], KeyError)
    assert answers["b"] == "yes"


@pytest.mark.long
def test_stop_signal_interrupts_call_all(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    unblock_event: threading.Event,
    stop_signal: FakeStopSignal,
) -> None:
    threading.Timer(0.05, stop_signal.trigger).start()

    answers = fanout.call_peers_in_parallel(
        {"dead": make_blocking_peer_call(unblock_event)}, worker_context, FOREVER_MS
    )

    assert answers.get("dead") != "late"


@pytest.mark.long
def test_call_all_reports_progress_while_waiting(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext
) -> None:
    before = worker_context.status.progress

    def wait_for_progress(_: PeerSessionProtocol) -> bool:
        return eventually(lambda: worker_context.status.progress >= before + 2)

    answers = fanout.call_peers_in_parallel({"slow": wait_for_progress}, worker_context, AMPLE_MS)
    assert answers == {"slow": True}


def test_session_is_reused_per_peer_and_closed_once_the_peer_is_no_longer_needed(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    session_factory: FakeSessionFactory,
) -> None:
    for _ in range(3):
        fanout.call_peers_in_parallel(
            {"a": make_peer_call_returning("x"), "b": make_peer_call_returning("y")},
            worker_context,
            AMPLE_MS,
        )
    assert len(session_factory.opened) == 2

    fanout.close_idle_sessions_except({"a"})

    assert sorted(session.closed for session in session_factory.opened) == [0, 1]


def test_membership_change_replaces_the_sessions(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    session_factory: FakeSessionFactory,
    paths: Paths,
) -> None:
    fanout.call_peers_in_parallel({"a": make_peer_call_returning("x")}, worker_context, AMPLE_MS)
    write_membership_file(paths, pin="cd" * 32)

    fanout.call_peers_in_parallel({"a": make_peer_call_returning("x")}, worker_context, AMPLE_MS)

    assert [session.closed for session in session_factory.opened] == [1, 0]


def test_peer_can_be_called_again_immediately_after_its_call_is_abandoned(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    session_factory: FakeSessionFactory,
) -> None:

    def block_in_long_poll(session: PeerSessionProtocol) -> str:
        session.fetch(endpoint("a"), "/", timeout_s=10)
        return "old"

    fanout.call_peers_in_parallel({"a": block_in_long_poll}, worker_context, 20)
    fanout.abort_calls(["a", "never asked"])

    assert fanout.call_peers_in_parallel(
        {"a": make_peer_call_returning("new")}, worker_context, AMPLE_MS
    ) == {"a": "new"}
    assert session_factory.opened[0].aborted.is_set()
    assert not session_factory.opened[1].aborted.is_set()


def test_result_of_an_abandoned_call_is_discarded_and_its_session_closed(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    session_factory: FakeSessionFactory,
    unblock_event: threading.Event,
) -> None:

    def return_after_old_session_closes(_: PeerSessionProtocol) -> str:
        unblock_event.set()
        # The late result has been consumed by now.
        eventually(lambda: session_factory.opened[0].closed)
        return "new"

    fanout.call_peers_in_parallel({"a": make_blocking_peer_call(unblock_event)}, worker_context, 20)
    fanout.abort_calls(["a"])

    assert fanout.call_peers_in_parallel(
        {"a": return_after_old_session_closes}, worker_context, AMPLE_MS
    ) == {"a": "new"}
    assert [session.closed for session in session_factory.opened] == [1, 0]


def test_result_callback_runs_while_other_calls_are_pending(
    fanout: ParallelPeerCaller[str], worker_context: WorkerContext, unblock_event: threading.Event
) -> None:
    received: dict[str, str | Exception] = {}

    def record_result_and_unblock(key: str, answer: str | Exception) -> None:
        received[key] = answer
        unblock_event.set()

    answers = fanout.call_peers_in_parallel(
        {"slow": make_blocking_peer_call(unblock_event), "well": make_peer_call_returning("yes")},
        worker_context,
        10_000,
        record_result_and_unblock,
    )

    assert answers == {"slow": "late", "well": "yes"}
    assert list(received) == ["well", "slow"]


def test_call_all_without_membership_raises_no_mesh(
    fanout: ParallelPeerCaller[str],
    worker_context: WorkerContext,
    session_factory: FakeSessionFactory,
    paths: Paths,
) -> None:
    paths.membership.unlink()

    with pytest.raises(NoMeshError):
        fanout.call_peers_in_parallel(
            {"a": make_peer_call_returning("x")}, worker_context, AMPLE_MS
        )
    assert session_factory.opened == []


def test_log_deduplicator_logs_again_only_when_the_reason_changes() -> None:
    deduplicator = LogDeduplicator()

    news = [deduplicator.should_log("a", why) for why in ("off", "off", "refused", "off")]

    assert news == [True, False, True, True]
    assert deduplicator.clear("a")
    assert not deduplicator.clear("a")
    assert deduplicator.should_log("a", "off")


def test_log_deduplicator_limits_the_number_of_keys() -> None:
    deduplicator = LogDeduplicator()
    for number in range(KEYS_MAX + 10):
        deduplicator.should_log(f"node-{number}", "off")

    assert not deduplicator.clear("node-0")
    assert deduplicator.clear(f"node-{KEYS_MAX}")
