"""Worker liveness tracking: heartbeat deadlines and the suspect, dead and left states."""

from broker.common.units import Millis
from broker.server.engine.processes.logic.liveness import DEAD_KEPT_MS, WorkerTable
from broker.wire.ids import Service
from broker.wire.processes.liveness import SILENCE_MS_MAX, RegisterWorker, WorkerHeartbeat


def make_worker_registration(instance: str = "renewal-0", pid: int = 1) -> RegisterWorker:
    """Return the registration message of a renewal worker."""
    return RegisterWorker(Service.RENEWAL, instance, f"boot{pid}", pid, 1)


def test_silent_worker_becomes_suspect_then_dead() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(), Millis(0))
    assert table.update_liveness(Millis(999)) == ()
    assert [w.liveness for w in table.update_liveness(Millis(1000))] == ["suspect"]
    assert [w.liveness for w in table.update_liveness(Millis(2000))] == ["dead"]
    assert [w.pid for w in table.list_unresponsive_local_workers()] == [1]


def test_any_request_counts_as_heartbeat() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(), Millis(0))
    table.update_liveness(Millis(1500))
    table.record_activity(b"a", Millis(1500))
    assert table.list_unresponsive_local_workers() == ()


def test_worker_can_extend_heartbeat_deadline_up_to_limit() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(), Millis(0))
    table.record_heartbeat(b"a", WorkerHeartbeat(1, within_ms=30_000), Millis(0))
    assert table.update_liveness(Millis(29_999)) == ()
    table.record_heartbeat(b"a", WorkerHeartbeat(2, within_ms=10**9), Millis(0))
    assert [w.liveness for w in table.update_liveness(Millis(SILENCE_MS_MAX))] == ["suspect"]


def test_restarted_worker_replaces_previous_registration() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(pid=1), Millis(0))
    assert table.register(b"b", make_worker_registration(pid=2), Millis(5)) == (b"a",)
    assert table.get_worker_service(b"a") is None
    assert [w.pid for w in table.list_all_workers()] == [2]


def test_worker_that_left_is_unregistered_and_not_overdue() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(), Millis(0))
    table.leave(b"a")
    assert table.update_liveness(Millis(10**6)) == ()
    assert table.list_unresponsive_local_workers() == ()
    assert table.get_worker_service(b"a") is None
    assert not table.record_heartbeat(b"a", WorkerHeartbeat(1, 0), Millis(1))


def test_dead_worker_is_removed_after_retention_period() -> None:
    table = WorkerTable(1000)
    table.register(b"a", make_worker_registration(), Millis(0))
    table.update_liveness(Millis(2000))
    assert table.list_unresponsive_local_workers()
    table.update_liveness(Millis(1000 + DEAD_KEPT_MS))
    assert table.list_all_workers() == ()
