"""The tasks that the broker leases to renewal workers for CA-initiated renewals."""

from pathlib import Path

import pytest

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.processes.state import AwaitedWorkerTask
from broker.server.holders.renewal_scheduling.due_renewals import SCAN_PAGE_SIZE
from broker.server.ledger.ledger import Ledger
from broker.wire.base import Ack
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.processes.work import (
    GenerateKeyAndCSR,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RenewMember,
    RenewOwnCertificate,
)
from tests.broker.server.holders.renewal_scheduling.enrolled_member import enroll_member_by_invite
from tests.support.mesh.in_process_broker import InProcessBroker

LEASE_MEMBERS_ONLY = LeaseWork(local=False)
LEASE_ANY = LeaseWork()


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A mesh whose certificates are due as soon as they are issued."""
    return InProcessBroker.create_with_new_mesh(
        home,
        policy={"leaf_lifetime": "1h", "renew_at": 0.00001},
        renewal={"jitter": 0.0, "attempt_every": "0s"},
    )


def report_missing_own_certificate(broker: InProcessBroker) -> None:
    """Report that this node has no certificate, which creates local renewal work."""
    none = UnixSeconds(0)
    note = ReportOwnCertificate(
        present=False, serial="", not_before=none, not_after=none, state="unknown", detail=""
    )
    broker.ask(Service.RENEWAL, note, Ack)


def test_worker_renewing_other_hosts_is_told_when_local_renewal_work_is_pending(
    broker: InProcessBroker,
) -> None:
    """A worker renewing other hosts must not run local hooks, yet they must not wait long."""
    enroll_member_by_invite(broker, "nas")
    enroll_member_by_invite(broker, "pi")
    worker, other = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    first = broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply)
    assert first.lease is not None
    assert isinstance(first.lease.item, RenewMember)
    report_missing_own_certificate(broker)
    answer = broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply)
    assert (answer.lease, answer.local_waits, answer.next_in_ms) == (None, True, 0)
    own = broker.send(other, LEASE_ANY, LeaseWorkReply)
    assert own.lease is not None
    assert isinstance(own.lease.item, RenewOwnCertificate)
    # Another worker has the local work, so push renewal continues.
    again = broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply)
    assert again.lease is not None
    assert isinstance(again.lease.item, RenewMember)
    assert not again.local_waits


def test_pending_rekey_of_this_node_is_reported_as_waiting_until_a_worker_leases_it(
    broker: InProcessBroker,
) -> None:
    enroll_member_by_invite(broker, "nas")
    worker, other = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    broker.subsystems.processes.tasks.add(AwaitedWorkerTask(b"1" * 16, GenerateKeyAndCSR("atlas")))
    assert broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply).local_waits
    taken = broker.send(other, LEASE_ANY, LeaseWorkReply).lease
    assert taken is not None
    assert isinstance(taken.item, GenerateKeyAndCSR)
    more = broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply)
    assert (more.local_waits, more.lease is not None) == (False, True)


def test_each_member_renewal_is_leased_to_exactly_one_of_several_workers(
    broker: InProcessBroker,
) -> None:
    hosts = {f"m{number}" for number in range(12)}
    for host in sorted(hosts):
        enroll_member_by_invite(broker, host)
    workers = [broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in range(3)]
    given = []
    while True:
        answers = [broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply) for worker in workers]
        leases = [answer.lease for answer in answers if answer.lease is not None]
        if not leases:
            break
        given += [lease.item.host for lease in leases]
    assert sorted(given) == sorted(hosts)


def test_renewal_released_by_one_worker_is_offered_to_another(broker: InProcessBroker) -> None:
    enroll_member_by_invite(broker, "nas")
    worker, other = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    granted = broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply).lease
    assert granted is not None
    broker.send(worker, ReleaseLease(granted.lease_id), Ack)
    broker.subsystems.renewal.due_not_before_ms = Millis(0)
    taken = broker.send(other, LEASE_MEMBERS_ONLY, LeaseWorkReply).lease
    assert taken is not None
    assert taken.item.host == "nas"


def test_consecutive_work_requests_share_one_query_for_members_due_for_renewal(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(SCAN_PAGE_SIZE - 2):
        enroll_member_by_invite(broker, f"m{number}")
    queries = []
    original = Ledger.members_due_for_renewal

    def counting_members_due(self: Ledger, *arguments: object) -> object:
        queries.append(arguments)
        return original(self, *arguments)  # type: ignore[arg-type]  # passed through unchanged

    monkeypatch.setattr(Ledger, "members_due_for_renewal", counting_members_due)
    worker = broker.register_worker(Service.RENEWAL)
    for _ in range(SCAN_PAGE_SIZE - 2):
        assert broker.send(worker, LEASE_MEMBERS_ONLY, LeaseWorkReply).lease is not None
    assert len(queries) == 1
