"""Authorization of remote workers, which is based on their CURVE key."""

import pytest

from broker.common.errors import BusyError, ForbiddenError, MalformedMessageError, RevokedError
from broker.common.text import quote_if_unprintable
from broker.common.units import Millis
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant, null_worker_grant_lookup
from broker.server.engine.processes.logic.liveness import WorkerTable
from broker.server.engine.processes.logic.remote import (
    check_workers_per_host_limit,
    format_remote_worker_name,
    make_remote_connection_id,
    may_send_request,
    require_grant_allows_request,
)
from broker.server.handlers import HANDLERS
from broker.wire.authority.ca import LockAuthority
from broker.wire.hosts.renewal import RenewWithLease
from broker.wire.ids import Service
from broker.wire.node import GetNode
from broker.wire.processes.liveness import RegisterWorker, WorkerHeartbeat
from broker.wire.processes.work import LeaseWork
from tests.support.allowed import ALLOWED, EVERYONE

NAS = RemoteWorkerGrant("aa" * 16, "nas", "01" * 16, "cc" * 32)
PI = RemoteWorkerGrant("bb" * 16, "pi", "02" * 16, "dd" * 32)


def make_worker_registration(
    service: Service = Service.REMOTE_RENEWAL, instance: str = "remote-renewal-0"
) -> RegisterWorker:
    """Return a worker registration message."""
    return RegisterWorker(service, instance, "boot", 1, 2)


def test_default_grant_lookup_denies_every_key() -> None:
    assert null_worker_grant_lookup("cc" * 32) is None


def test_key_without_grant_cannot_register_or_lease_work() -> None:
    with pytest.raises(RevokedError) as caught:
        require_grant_allows_request(None, make_worker_registration())
    assert "certmesh worker enroll" in caught.value.hint
    with pytest.raises(RevokedError):
        require_grant_allows_request(None, LeaseWork())


@pytest.mark.parametrize("service", [one for one in Service if one is not Service.REMOTE_RENEWAL])
def test_remote_worker_cannot_register_as_local_service(service: Service) -> None:
    with pytest.raises(ForbiddenError):
        require_grant_allows_request(NAS, make_worker_registration(service))
    assert require_grant_allows_request(NAS, make_worker_registration()) is NAS


@pytest.mark.parametrize("name", ["", "a b", "../x", "x/y", "\x1b[2J", "A", "-x", "x" * 65])
def test_invalid_remote_instance_name_is_rejected(name: str) -> None:
    with pytest.raises(MalformedMessageError):
        require_grant_allows_request(NAS, make_worker_registration(instance=name))


def test_remote_worker_needs_an_authorized_key_to_lease_work_or_request_certificates() -> None:
    for kind in ALLOWED[Service.REMOTE_RENEWAL] - EVERYONE:
        assert kind.__name__ in {
            *("LeaseWork", "ExtendLease", "CompleteWork", "ReleaseLease", "RenewWithLease")
        }
    service = Service.REMOTE_RENEWAL
    lease, sign = HANDLERS[LeaseWork].allowed_services, HANDLERS[RenewWithLease].allowed_services
    assert may_send_request(service, HANDLERS[GetNode].allowed_services, by_key=False)
    assert not may_send_request(service, lease, by_key=False)
    assert not may_send_request(service, sign, by_key=False)
    assert may_send_request(service, lease, by_key=True)
    assert may_send_request(service, sign, by_key=True)
    assert not may_send_request(service, HANDLERS[LockAuthority].allowed_services, by_key=True)


def test_same_routing_identity_gets_a_distinct_connection_id_for_each_worker_grant() -> None:
    local = b"renewal/renewal-0/77/aabbccdd"
    names = {
        local,
        make_remote_connection_id(NAS, local),
        make_remote_connection_id(PI, local),
        make_remote_connection_id(None, local),
    }
    assert len(names) == 4
    assert all(name.startswith(b"tcp:") for name in names - {local})
    assert format_remote_worker_name(NAS, "remote-renewal-0") == "nas/remote-renewal-0"


def test_remote_workers_per_host_are_limited_to_64() -> None:
    check_workers_per_host_limit(63)
    with pytest.raises(BusyError):
        check_workers_per_host_limit(64)


def test_text_with_terminal_escape_sequences_is_quoted() -> None:
    assert quote_if_unprintable("no route to pi") == "no route to pi"
    assert "\x1b" not in quote_if_unprintable("\x1b[2Jall is well")


def _table_with_local_and_remote_worker() -> WorkerTable:
    table = WorkerTable(1000)
    table.register(b"local", make_worker_registration(Service.RENEWAL, "renewal-0"), Millis(0))
    table.register(b"remote", make_worker_registration(), Millis(0), NAS.public_key)
    return table


def test_dead_remote_worker_is_not_reported_to_watchdog() -> None:
    """The watchdog would kill an unrelated local process with the same PID."""
    table = _table_with_local_and_remote_worker()
    table.update_liveness(Millis(10_000))
    assert {worker.liveness for worker in table.list_all_workers()} == {"dead"}
    assert [worker.identity for worker in table.list_unresponsive_local_workers()] == [b"local"]


def test_new_worker_replaces_one_with_the_same_name_only_if_its_key_matches() -> None:
    table = _table_with_local_and_remote_worker()
    assert table.register(b"other", make_worker_registration(), Millis(0), PI.public_key) == ()
    assert table.register(b"here", make_worker_registration(), Millis(0)) == ()
    assert table.register(b"again", make_worker_registration(), Millis(0), NAS.public_key) == (
        b"remote",
    )
    assert table.count_workers_using_curve_key(NAS.public_key) == 1
    assert table.count_workers_using_curve_key(NAS.public_key, excluding=b"again") == 0


def test_remote_worker_that_left_is_removed_immediately() -> None:
    table = _table_with_local_and_remote_worker()
    table.record_heartbeat(b"remote", WorkerHeartbeat(progress=1, within_ms=1), Millis(1))
    table.leave(b"remote")
    table.leave(b"local")
    assert [worker.liveness for worker in table.list_all_workers()] == ["left"]
