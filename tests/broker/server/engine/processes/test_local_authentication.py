"""Clients on the broker's local sockets are authenticated by kernel peer credentials."""

from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import ForbiddenError, UnregisteredError
from broker.common.units import Millis
from broker.wire.authority.ca import LockAuthority
from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.liveness import (
    Goodbye,
    WorkerHeartbeat,
    WorkerHeartbeatReply,
    WorkerRegistered,
)
from broker.wire.processes.watchdog import OverdueProcessesView, ReportProcesses
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.peer_credentials import (
    GATEWAY_UID,
    SERVICE_UID,
    PeerCredentialHarness,
    make_worker_registration,
)


@pytest.fixture
def credential_harness(home: Path) -> PeerCredentialHarness:
    """A broker whose gateway runs as a separate user."""
    return PeerCredentialHarness(home)


def test_gateway_user_cannot_register_as_console(credential_harness: PeerCredentialHarness) -> None:
    """The console may unlock, approve and revoke. The denial is audited."""
    credential_harness.send(
        make_worker_registration(Service.GATEWAY), WorkerRegistered, uid=GATEWAY_UID, pid=10
    )
    with pytest.raises(
        ForbiddenError, check=has_reason(Reason.PROCESS_WRONG_USER, GATEWAY_UID, "console")
    ):
        credential_harness.send(
            make_worker_registration(Service.CONSOLE),
            WorkerRegistered,
            uid=GATEWAY_UID,
            pid=10,
            identity=b"two",
        )
    with pytest.raises(UnregisteredError):
        credential_harness.send(
            LockAuthority(operator="eve"), Ack, uid=GATEWAY_UID, pid=10, identity=b"two"
        )
    assert credential_harness.list_denied_audit_actors() == [f"uid {GATEWAY_UID}"]


def test_repeated_denied_registrations_are_audited_once(
    credential_harness: PeerCredentialHarness,
) -> None:
    """A compromised process must not be able to fill the audit log."""
    for _ in range(50):
        with pytest.raises(ForbiddenError):
            credential_harness.send(
                make_worker_registration(Service.CONSOLE), WorkerRegistered, uid=GATEWAY_UID, pid=10
            )
    assert len(credential_harness.list_denied_audit_actors()) == 1


def test_denied_registration_keeps_existing_registration(
    credential_harness: PeerCredentialHarness,
) -> None:
    credential_harness.send(
        make_worker_registration(Service.GATEWAY), WorkerRegistered, uid=GATEWAY_UID, pid=10
    )
    with pytest.raises(ForbiddenError):
        credential_harness.send(
            make_worker_registration(Service.CONSOLE), WorkerRegistered, uid=GATEWAY_UID, pid=10
        )
    assert credential_harness.send(GetNode(), NodeView, uid=GATEWAY_UID, pid=10).host == "atlas"


def test_root_may_register_as_any_service(credential_harness: PeerCredentialHarness) -> None:
    """An operator may run a worker by hand as root."""
    assert (
        credential_harness.send(
            make_worker_registration(Service.GATEWAY), WorkerRegistered, uid=0, pid=77
        ).node
        == "atlas"
    )


def test_process_that_reuses_a_worker_routing_identity_is_treated_as_unregistered(
    credential_harness: PeerCredentialHarness,
) -> None:
    """A routing identity can be reused, but its privileges are not inherited."""
    credential_harness.send(
        make_worker_registration(Service.CONSOLE), WorkerRegistered, uid=SERVICE_UID, pid=10
    )
    for uid, pid in ((GATEWAY_UID, 10), (GATEWAY_UID, 11), (SERVICE_UID, 11), (0, 11)):
        with pytest.raises(UnregisteredError):
            credential_harness.send(LockAuthority(operator="eve"), Ack, uid=uid, pid=pid)


def test_other_process_cannot_send_heartbeat_or_goodbye_for_worker(
    credential_harness: PeerCredentialHarness,
) -> None:
    """An impostor could keep a dead worker registered or release a live one's leases."""
    credential_harness.send(
        make_worker_registration(Service.RENEWAL), WorkerRegistered, uid=SERVICE_UID, pid=10
    )
    beat = WorkerHeartbeat(progress=1, within_ms=1000)
    assert not credential_harness.send(
        beat, WorkerHeartbeatReply, uid=GATEWAY_UID, pid=11
    ).registered
    credential_harness.send(Goodbye("bye"), Ack, uid=GATEWAY_UID, pid=11)
    assert credential_harness.send(beat, WorkerHeartbeatReply, uid=SERVICE_UID, pid=10).registered


def test_watchdog_gets_pid_from_kernel_not_from_worker(
    credential_harness: PeerCredentialHarness,
) -> None:
    """A worker that reported its own PID could give the broker's and have it killed."""
    credential_harness.send(
        make_worker_registration(Service.GATEWAY, pid=1, instance="broker"),
        WorkerRegistered,
        uid=GATEWAY_UID,
        pid=4711,
    )
    credential_harness.send(
        make_worker_registration(Service.WATCHDOG),
        WorkerRegistered,
        uid=SERVICE_UID,
        pid=12,
        identity=b"dog",
    )
    subsystems = credential_harness.broker.subsystems
    subsystems.processes.workers.update_liveness(Millis(boottime_ms() + 10_000_000))
    view = credential_harness.send(
        ReportProcesses(()), OverdueProcessesView, uid=SERVICE_UID, pid=12, identity=b"dog"
    )
    assert [(one.instance, one.pid) for one in view.overdue] == [("broker", 4711)]


def test_reported_pid_is_used_when_kernel_pid_is_unavailable(
    credential_harness: PeerCredentialHarness,
) -> None:
    """The kernel reports PID 0 for a process in another PID namespace."""
    credential_harness.send(
        make_worker_registration(Service.RENEWAL, pid=33), WorkerRegistered, uid=SERVICE_UID, pid=0
    )
    (worker,) = credential_harness.broker.subsystems.processes.workers.list_all_workers()
    assert worker.pid == 33
