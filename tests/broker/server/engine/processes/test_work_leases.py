"""A work lease (a worker's temporary claim on a job) has one holder and an increasing ID."""

import pytest

from broker.common.errors import LeaseLostError
from broker.common.units import Millis
from broker.server.engine.processes.logic.lease import BOOT_SHIFT, LeaseTable
from broker.wire.processes.work import GenerateKeyAndCSR

ITEM = GenerateKeyAndCSR("nas")


def as_millis(ms: int) -> Millis:
    return Millis(ms)


def test_lease_expires_after_ttl() -> None:
    table = LeaseTable(1)
    lease = table.grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=100)
    assert table.require_active_lease(lease.lease_id, b"w1", as_millis(99)) == lease
    with pytest.raises(LeaseLostError):
        table.require_active_lease(lease.lease_id, b"w1", as_millis(100))


def test_expired_lease_cannot_complete_work_leased_to_another_worker() -> None:
    table = LeaseTable(1)
    old = table.grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=100)
    assert table.pop_expired(as_millis(100)) == (old,)
    new = table.grant_lease("nas", ITEM, b"w2", now_ms=as_millis(100), ttl_ms=100)
    assert new.lease_id > old.lease_id
    with pytest.raises(LeaseLostError):
        table.pop_active_lease(old.lease_id, b"w1", as_millis(101))
    assert table.pop_active_lease(new.lease_id, b"w2", as_millis(101)) == new


def test_lease_id_is_rejected_from_another_worker() -> None:
    table = LeaseTable(1)
    lease = table.grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=100)
    with pytest.raises(LeaseLostError):
        table.pop_active_lease(lease.lease_id, b"w2", as_millis(1))


def test_lease_ids_increase_across_broker_restarts() -> None:
    before = LeaseTable(7).grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=1)
    after = LeaseTable(8).grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=1)
    assert after.lease_id > before.lease_id + (1 << (BOOT_SHIFT - 1))


def test_extend_postpones_lease_expiry() -> None:
    table = LeaseTable(1)
    lease = table.grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=100)
    table.extend(lease.lease_id, b"w1", now_ms=as_millis(90), ttl_ms=100)
    assert table.require_active_lease(lease.lease_id, b"w1", as_millis(150)).expires_ms == 190


def test_releasing_the_work_leases_of_one_worker_keeps_those_of_other_workers() -> None:
    table = LeaseTable(1)
    mine = table.grant_lease("nas", ITEM, b"w1", now_ms=as_millis(0), ttl_ms=100)
    other = table.grant_lease("pi", ITEM, b"w2", now_ms=as_millis(0), ttl_ms=100)
    assert table.pop_leases_held_by(b"w1") == (mine,)
    assert not table.is_item_leased("nas")
    assert table.require_active_lease(other.lease_id, b"w2", as_millis(1)) == other
    assert len(table) == 1
