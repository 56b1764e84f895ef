"""Helpers for observing a node whose ledger has storage errors."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import StorageError
from broker.wire.ids import Service
from broker.wire.node import GetNode, GetStatus, NodeView, StatusView
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from workers.shared.httpserver.health import (
    HealthStatus,
    evaluate_node_readiness,
    evaluate_readiness_as_primary,
)


def run_ignoring_storage_errors(mesh: InProcessMesh, node: InProcessNode, ms: int) -> None:
    """Advance time and run the node's periodic tasks, rolling back on storage errors."""
    for _ in range(ms // 250):
        mesh.clock.advance(250)
        node.run_periodic_tasks_with_rollback()


def get_node_and_primary_readiness(node: InProcessNode) -> tuple[HealthStatus, HealthStatus]:
    """Return the results of `/readyz` and `/readyz?role=primary`."""
    view = node.ask(Service.GATEWAY, GetNode(), NodeView)
    return evaluate_node_readiness(view, wall_clock_s()), evaluate_readiness_as_primary(view)


def status(node: InProcessNode) -> StatusView:
    """Return the data behind `certmesh status`."""
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


@contextmanager
def simulate_full_disk(broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make every commit inside the block roll back and fail, as on a full disk."""

    def fail_commit() -> None:
        broker.ledger.rollback()
        raise StorageError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(broker.ledger, "commit", fail_commit)
        yield
