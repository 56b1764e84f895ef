"""The broker and its workers agree on the heartbeat deadline."""

from pathlib import Path

from broker.client.protocol import default_heartbeat_deadline_ms
from broker.wire.codec import WIRE_VERSION
from broker.wire.ids import Service
from broker.wire.processes.liveness import RegisterWorker, WorkerRegistered
from tests.support.mesh.in_process_broker import InProcessBroker


def test_worker_heartbeat_deadline_equals_worker_dead_after_setting(home: Path) -> None:
    """A longer deadline would delay the replacement of a hung process."""
    broker = InProcessBroker.create_with_new_mesh(home, broker={"worker_dead_after": "15s"})
    ready = RegisterWorker(Service.HEARTBEAT, "heartbeat", "boot", 1, WIRE_VERSION)
    welcome = broker.send(b"heartbeat/heartbeat/1/aa", ready, WorkerRegistered)
    assert default_heartbeat_deadline_ms(welcome.beat_every_ms) == 15_000
