"""A primary that will come back locked hands over before it restarts."""

import pytest

from broker.common.runtime import restart_note
from broker.wire.base import Ack
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.ids import Service
from broker.wire.processes.watchdog import (
    OverdueProcessesView,
    ReportProcesses,
    RestartProcess,
    SupervisedProcessEntry,
)
from tests.support.mesh import key_slot_helpers
from tests.support.mesh.failover_helpers import get_role_report

pytestmark = pytest.mark.long
PROCESSES = ReportProcesses((SupervisedProcessEntry("broker", 100, "RUNNING", 0, 0),))


@pytest.fixture
def atlas(mesh):
    mesh.run(6_000)
    return mesh["atlas"]


def damage_credential(broker):
    broker.paths.ca_unlock_secret_file.write_bytes(b"")


def announce_restart(node):
    restart_note.write(node.broker.paths)
    request = StepDown("pool stop", closing=True)
    return node.ask(Service.WATCHDOG, request, StepDownAnswer).successor


def is_restart_due(node):
    return bool(node.ask(Service.WATCHDOG, PROCESSES, OverdueProcessesView).restarts)


@pytest.mark.parametrize("lock", [key_slot_helpers.remove_credential_slot, damage_credential])
def test_standby_takes_over_without_a_grace_period(mesh, atlas, lock):
    lock(atlas.broker)
    mesh.run(2_000)
    assert announce_restart(atlas) == "birch"
    mesh.probe(atlas)
    atlas.down = True
    mesh.run(2_000, until=lambda: mesh.is_active_primary(mesh["birch"]))


def test_primary_without_a_ready_standby_keeps_its_role(mesh, atlas):
    key_slot_helpers.remove_credential_slot(atlas.broker)
    mesh["birch"].down = True
    mesh.run(10_000)
    assert announce_restart(atlas) == ""
    assert (atlas.role, get_role_report(mesh, "atlas").stopping) == ("primary", False)


def test_requested_restart_of_the_broker_waits_for_the_handover(mesh, atlas):
    key_slot_helpers.remove_credential_slot(atlas.broker)
    mesh.run(2_000)
    assert not is_restart_due(atlas)
    for _ in range(2):  # a second click does not cut the wait short
        atlas.ask(Service.CONSOLE, RestartProcess("broker", "ann"), Ack)
    mesh.run(10_000, until=lambda: is_restart_due(atlas))
    assert mesh.is_active_primary(mesh["birch"])


def test_requested_restart_of_a_broker_that_unlocks_itself_begins_at_once(mesh, atlas):
    assert not is_restart_due(atlas)
    atlas.ask(Service.CONSOLE, RestartProcess("broker", "ann"), Ack)
    assert is_restart_due(atlas)
    assert mesh.is_active_primary(atlas)
