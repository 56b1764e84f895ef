"""Renewal under a work lease, renewal requested by members, and handling of the results."""

import secrets
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    CSRRejectedError,
    ForbiddenError,
    LeaseLostError,
    NotAMemberError,
    NotFoundError,
    RenewalInProgressError,
    RevokedError,
    UnavailableError,
)
from broker.common.units import Millis, UnixSeconds
from broker.wire.base import Ack, ErrorReply
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.events import CertificateChanged, WorkAvailable
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    ForceRenewal,
    HookTestReply,
    RekeyCSRReply,
    RenewalAnswer,
    RenewCallerCertificate,
    RenewWithLease,
    ReportInstalledCertificate,
    ReportOwnCertificate,
    StartCertificateInstall,
    StartHookTest,
    StartRekey,
)
from broker.wire.hosts.roster import (
    AuthenticatedPeer,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.liveness import WorkerHeartbeat, WorkerHeartbeatReply
from broker.wire.processes.work import (
    CompleteWork,
    DryRunHook,
    DryRunHookResult,
    ExtendLease,
    InstallResult,
    LeaseWork,
    LeaseWorkReply,
    RekeyResult,
    ReleaseLease,
    RenewMember,
    RenewOwnCertificate,
    WorkFailed,
)
from broker.wire.reasons import Reason
from tests.broker.server.holders.renewal_scheduling.enrolled_member import enroll_member_by_invite
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    make_csr,
    peer_from_certificate,
)
from tests.support.polling import eventually


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A mesh whose certificates are due as soon as they are issued."""
    return InProcessBroker.create_with_new_mesh(
        home,
        policy={"leaf_lifetime": "1h", "renew_at": 0.00001},
        renewal={"jitter": 0.0, "backoff_min": "1h", "backoff_max": "2h"},
    )


def get_far_future_time() -> UnixSeconds:
    """Return a time far in the future."""
    return UnixSeconds(wall_clock_s() + 10**6)


def report_own_certificate(broker: InProcessBroker, *, present: bool = True) -> None:
    """Report this node's own certificate as fresh, or as missing."""
    note = ReportOwnCertificate(
        present=present,
        serial="aa",
        not_before=wall_clock_s(),
        not_after=get_far_future_time() if present else wall_clock_s(),
        state="installed",
        detail="",
    )
    broker.ask(Service.RENEWAL, note, Ack)


def request_work_lease(broker: InProcessBroker, worker: bytes) -> LeaseWorkReply:
    """Request a work lease from the broker as `worker`."""
    return broker.send(worker, LeaseWork(), LeaseWorkReply)


def test_renewal_of_a_due_member_is_leased_to_only_one_worker(broker: InProcessBroker) -> None:
    enroll_member_by_invite(broker, "nas")
    first, second = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    granted = request_work_lease(broker, first).lease
    assert granted is not None
    assert isinstance(granted.item, RenewMember)
    assert granted.item.host == "nas"
    assert granted.item.endpoint.addresses == ("127.0.0.9",)
    assert request_work_lease(broker, second).lease is None


def test_worker_with_an_expired_work_lease_cannot_get_a_certificate_or_report_success(
    broker: InProcessBroker,
) -> None:
    enroll_member_by_invite(broker, "nas")
    frozen, other = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    granted = request_work_lease(broker, frozen).lease
    assert granted is not None
    subsystems = broker.subsystems
    subsystems.processes.leases.pop_expired(Millis(10**15))
    taken = request_work_lease(broker, other).lease
    assert taken is not None
    before = broker.ledger.head.sequence
    stale = RenewWithLease(granted.lease_id, make_csr("nas"))
    with pytest.raises(LeaseLostError):
        broker.send(frozen, stale, RenewalAnswer)
    done = CompleteWork(granted.lease_id, InstallResult("aa", "served", ""))
    with pytest.raises(LeaseLostError):
        broker.send(frozen, done, Ack)
    assert broker.ledger.head.sequence == before


def test_worker_cannot_get_a_certificate_with_another_workers_work_lease(
    broker: InProcessBroker,
) -> None:
    enroll_member_by_invite(broker, "nas")
    holder, thief = (broker.register_worker(Service.RENEWAL, f"renewal-{n}") for n in (0, 1))
    granted = request_work_lease(broker, holder).lease
    assert granted is not None
    with pytest.raises(LeaseLostError):
        broker.send(thief, RenewWithLease(granted.lease_id, make_csr("nas")), RenewalAnswer)


def test_completed_renewal_records_new_serial_as_current_and_served(
    broker: InProcessBroker,
) -> None:
    first = enroll_member_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    answer = broker.send(worker, RenewWithLease(granted.lease_id, make_csr("nas")), RenewalAnswer)
    assert answer.issued.serial != first.serial
    served = InstallResult(answer.issued.serial, "served", "hook ok")
    broker.send(worker, CompleteWork(granted.lease_id, served), Ack)
    member = broker.ledger.member_by_host("nas")
    assert member is not None
    assert (member.served, member.served_serial) == ("served", answer.issued.serial)
    assert member.current_serial == answer.issued.serial


def test_retried_renewal_with_same_csr_returns_same_certificate(broker: InProcessBroker) -> None:
    enroll_member_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    csr = make_csr("nas")
    ask = RenewWithLease(granted.lease_id, csr)
    first = broker.send(worker, ask, RenewalAnswer)
    again = broker.send(worker, ask, RenewalAnswer)
    assert again.issued.leaf == first.issued.leaf


def test_renewal_with_previously_certified_key_is_rejected(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    old, fresh = make_csr("nas"), make_csr("nas")
    for csr in (old, fresh):
        broker.ask(Service.GATEWAY, RenewCallerCertificate(peer=peer, csr=csr), RenewalAnswer)
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_KEY_REUSED)):
        broker.ask(Service.GATEWAY, RenewCallerCertificate(peer=peer, csr=old), RenewalAnswer)


def test_work_lease_allows_only_one_certificate(broker: InProcessBroker) -> None:
    """A faulty or compromised worker must not get a second certificate from one lease."""
    enroll_member_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    broker.send(worker, RenewWithLease(granted.lease_id, make_csr("nas")), RenewalAnswer)
    before = broker.ledger.head.sequence
    with pytest.raises(LeaseLostError, match="already renewed"):
        broker.send(worker, RenewWithLease(granted.lease_id, make_csr("nas")), RenewalAnswer)
    assert broker.ledger.head.sequence == before


def test_failing_member_backs_off_without_blocking_other_renewals(broker: InProcessBroker) -> None:
    enroll_member_by_invite(broker, "bad")
    enroll_member_by_invite(broker, "good")
    worker = broker.register_worker(Service.RENEWAL)
    hosts = []
    while (granted := request_work_lease(broker, worker).lease) is not None:
        assert isinstance(granted.item, RenewMember)
        hosts.append(granted.item.host)
        broker.send(worker, CompleteWork(granted.lease_id, WorkFailed("no route")), Ack)
    assert sorted(hosts) == ["bad", "good"]
    member = broker.ledger.member_by_host("bad")
    assert member is not None
    assert member.last_error == "no route"


def test_repeated_renewal_failure_is_journaled_once(broker: InProcessBroker) -> None:
    enroll_member_by_invite(broker, "nas")
    subsystems, worker = broker.subsystems, broker.register_worker(Service.RENEWAL)
    for _ in range(3):
        subsystems.renewal.backoff.clear()
        granted = request_work_lease(broker, worker).lease
        assert granted is not None
        broker.send(worker, CompleteWork(granted.lease_id, WorkFailed("no route")), Ack)
    rows = broker.ask(Service.CONSOLE, ListAudit(after=0, limit=500), AuditView).rows
    assert [row.event for row in rows].count("certificate.renewal_failed") == 1


def test_renewal_is_offered_again_immediately_after_its_work_lease_is_released(
    broker: InProcessBroker,
) -> None:
    enroll_member_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    broker.send(worker, ExtendLease(granted.lease_id, 120_000), Ack)
    broker.send(worker, ReleaseLease(granted.lease_id), Ack)
    assert WorkAvailable(Service.RENEWAL) in broker.events
    again = request_work_lease(broker, worker).lease
    assert again is not None
    assert again.lease_id > granted.lease_id


def test_primary_without_certificate_renews_through_its_own_broker(
    broker: InProcessBroker,
) -> None:
    report_own_certificate(broker, present=False)
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    assert isinstance(granted.item, RenewOwnCertificate)
    assert granted.item.via_broker
    csr = make_csr("atlas", granted.item.sans)
    answer = broker.send(worker, RenewWithLease(granted.lease_id, csr), RenewalAnswer)
    member = broker.ledger.member_by_host("atlas")
    assert member is not None
    assert member.current_serial == answer.issued.serial


def test_own_renewal_failure_shows_in_status_until_renewal_is_forced(
    broker: InProcessBroker,
) -> None:
    report_own_certificate(broker, present=False)
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    broker.send(worker, CompleteWork(granted.lease_id, WorkFailed("refused: revoked")), Ack)
    status = broker.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert "renewal of this host's certificate is failing: refused: revoked" in status.warnings
    assert status.own is not None
    assert status.own.last_error == "refused: revoked"
    broker.ask(Service.CONSOLE, ForceRenewal("root"), Ack)
    status = broker.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert status.own is not None
    assert status.own.last_error == ""


def test_worker_last_error_appears_as_status_warning(broker: InProcessBroker) -> None:
    """An error in a worker heartbeat must reach the operator."""
    heartbeat = broker.register_worker(Service.HEARTBEAT)
    beat = WorkerHeartbeat(1, 1000, last_error="atlas refused: revoked")
    broker.send(heartbeat, beat, WorkerHeartbeatReply)
    status = broker.ask(Service.CONSOLE, GetStatus(), StatusView)
    assert "heartbeat: atlas refused: revoked" in status.warnings


def test_member_cannot_request_renewal_while_ca_is_renewing_it(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    request_work_lease(broker, broker.register_worker(Service.RENEWAL))
    with pytest.raises(RenewalInProgressError):
        broker.ask(
            Service.GATEWAY, RenewCallerCertificate(peer=peer, csr=make_csr("nas")), RenewalAnswer
        )


def test_member_cannot_renew_under_another_name(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    enroll_member_by_invite(broker, "pi")
    with pytest.raises(CSRRejectedError):
        broker.ask(
            Service.GATEWAY, RenewCallerCertificate(peer=peer, csr=make_csr("pi")), RenewalAnswer
        )


def test_member_can_report_only_serials_issued_to_it(broker: InProcessBroker) -> None:
    """A member that could report any serial could fake its expiry and never be renewed."""
    nas, other = enroll_member_by_invite(broker, "nas"), enroll_member_by_invite(broker, "pi")
    peer = peer_from_certificate(nas, "nas")
    for serial in (other.serial, "ff"):
        report = ReportInstalledCertificate(serial, "served", "", peer=peer)
        with pytest.raises(NotFoundError):
            broker.ask(Service.GATEWAY, report, Ack)
    broker.ask(
        Service.GATEWAY, ReportInstalledCertificate(nas.serial, "served", "", peer=peer), Ack
    )
    member = broker.ledger.member_by_host("nas")
    assert member is not None
    assert member.served == "served"


def test_revoked_member_is_rejected_on_next_request(broker: InProcessBroker) -> None:
    """The roster is checked on every request, so an open connection does not help."""
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    assert broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer).host == "nas"
    revoke = RevokeMember("nas", "lost", "root")
    answer = broker.ask(Service.CONSOLE, revoke, RevocationAnswer)
    assert answer.serials == (peer.serial,)
    for request in (WhoAmI(peer), RenewCallerCertificate(peer=peer, csr=make_csr("nas"))):
        with pytest.raises(RevokedError):
            broker.ask(Service.GATEWAY, request, WhoAmIAnswer)
    broker.crash()
    with pytest.raises(RevokedError):
        broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer)


@pytest.mark.long
def test_certificate_that_expires_after_handshake_is_rejected(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(
        home, policy={"leaf_lifetime": "1s", "renew_at": 0.5}
    )
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")

    def request_is_rejected() -> bool:
        try:
            broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer)
        except NotAMemberError:
            return True
        return False

    eventually(request_is_rejected)


def test_dry_run_revocation_changes_nothing(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    revoke = RevokeMember("nas", "lost", "root", dry_run=True)
    answer = broker.ask(Service.CONSOLE, revoke, RevocationAnswer)
    assert answer.serials == (peer.serial,)
    assert broker.ask(Service.GATEWAY, WhoAmI(peer), WhoAmIAnswer).state == "active"


def test_known_serial_with_wrong_fingerprint_is_rejected(broker: InProcessBroker) -> None:
    forged = replace(
        peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas"), fingerprint="ab" * 32
    )
    with pytest.raises(NotAMemberError):
        broker.ask(Service.GATEWAY, WhoAmI(forged), WhoAmIAnswer)


def test_only_ca_key_holders_may_start_a_renewal_on_a_member(broker: InProcessBroker) -> None:
    peer = peer_from_certificate(enroll_member_by_invite(broker, "nas"), "nas")
    for request in (
        StartRekey(peer=peer, term=1),
        StartCertificateInstall(peer=peer, leaf=b"x", issuing=b"y", term=1),
    ):
        with pytest.raises(NotAMemberError):
            broker.ask(Service.GATEWAY, request, RekeyCSRReply)


def test_member_answers_a_ca_initiated_renewal_only_after_its_worker_finishes(
    broker: InProcessBroker,
) -> None:
    subsystems = broker.subsystems
    assert subsystems.node.membership is not None
    subsystems.authority.keys.vault = None  # act as a member whose primary is another host
    subsystems.node.host = "nas"
    peer = AuthenticatedPeer(
        "ab", "atlas", "ff", get_far_future_time(), member_id=subsystems.node.membership.member_id
    )
    gateway, worker = (
        broker.register_worker(Service.GATEWAY),
        broker.register_worker(Service.RENEWAL),
    )
    request_id = secrets.token_bytes(16)
    assert (
        broker.dispatch_request_batch([(gateway, StartRekey(peer=peer, term=1), request_id)]) == []
    )
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    done = CompleteWork(granted.lease_id, RekeyResult(b"csr"))
    entries = broker.dispatch_request_batch([(worker, done, secrets.token_bytes(16))])
    answers = {entry.caller.request_id: entry.reply for entry in entries}
    assert answers[request_id] == RekeyCSRReply(b"csr")
    request_id = secrets.token_bytes(16)
    broker.dispatch_request_batch(
        [
            (
                gateway,
                StartCertificateInstall(peer=peer, leaf=b"leaf", issuing=b"issuing", term=1),
                request_id,
            )
        ]
    )
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    done = CompleteWork(granted.lease_id, InstallResult("ab", "served", "", 12))
    entries = broker.dispatch_request_batch([(worker, done, secrets.token_bytes(16))])
    answers = {entry.caller.request_id: entry.reply for entry in entries}
    assert answers[request_id] == CertificateInstallReply("ab", "served", "", 12)


def test_hook_dry_run_returns_worker_result_or_fails_fast_without_worker(
    broker: InProcessBroker,
) -> None:
    trial = StartHookTest("nginx", "ann")
    with pytest.raises(UnavailableError, match="no renewal process"):
        broker.ask(Service.CONSOLE, trial, HookTestReply)
    console, worker = (
        broker.register_worker(Service.CONSOLE),
        broker.register_worker(Service.RENEWAL),
    )
    request_id = secrets.token_bytes(16)
    assert broker.dispatch_request_batch([(console, trial, request_id)]) == []
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    assert granted.item == DryRunHook(broker.subsystems.node.host, "nginx")
    done = CompleteWork(granted.lease_id, DryRunHookResult(1, 250, timed_out=False))
    entries = broker.dispatch_request_batch([(worker, done, secrets.token_bytes(16))])
    answers = {entry.caller.request_id: entry.reply for entry in entries}
    assert answers[request_id] == HookTestReply(1, 250, timed_out=False)
    broker.dispatch_request_batch([(console, trial, secrets.token_bytes(16))])
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    wrong = CompleteWork(granted.lease_id, RekeyResult(b"csr"))
    (rejection,) = broker.dispatch_request_batch([(worker, wrong, secrets.token_bytes(16))])
    assert isinstance(rejection.reply, ErrorReply)


def test_work_result_whose_type_does_not_match_the_leased_task_is_rejected(
    broker: InProcessBroker,
) -> None:
    enroll_member_by_invite(broker, "nas")
    worker = broker.register_worker(Service.RENEWAL)
    granted = request_work_lease(broker, worker).lease
    assert granted is not None
    with pytest.raises(ForbiddenError):
        broker.send(worker, CompleteWork(granted.lease_id, RekeyResult(b"x")), Ack)


def test_certificate_changed_event_is_published_once_per_serial(broker: InProcessBroker) -> None:
    report_own_certificate(broker)
    report_own_certificate(broker)
    assert broker.events.count(CertificateChanged("aa")) == 1
