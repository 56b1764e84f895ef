"""Renewal of an expired certificate within the grace period, authenticated by its key."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    BadCredentialError,
    CertificateExpiredError,
    ConflictError,
    CSRRejectedError,
    NotAMemberError,
    RenewalNotDueError,
    RevokedError,
)
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import Ack
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.hosts.renewal import RenewExpiredCertificate, ReportInstalledCertificate
from broker.wire.hosts.roster import (
    LeaveMesh,
    MemberView,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.ids import Service
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr, peer_from_certificate
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock
from tests.support.mesh.renewal_after_expiry_helpers import (
    GRACE_PERIOD_SETTINGS,
    GRACE_S,
    LIFETIME_S,
    EnrolledHost,
    SuspendSimulator,
    enroll_host,
    generate_p256_key,
    renew_expired_certificate,
    renew_over_mutual_tls,
)


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    with install_fake_clock() as clock:
        yield clock


@pytest.fixture
def broker(home: Path, clock: FakeClock) -> InProcessBroker:
    """A broker that issues one-hour certificates with a one-day grace period."""
    del clock
    return InProcessBroker.create_with_new_mesh(home, **GRACE_PERIOD_SETTINGS)


@pytest.fixture
def suspend_simulator(broker: InProcessBroker, clock: FakeClock) -> SuspendSimulator:
    """A helper that advances the broker's clock."""
    return SuspendSimulator(broker, clock)


@pytest.fixture
def enrolled_host(broker: InProcessBroker) -> EnrolledHost:
    """An enrolled member whose certificate the test lets expire."""
    return enroll_host(broker)


def list_audit_rows_for_event(broker: InProcessBroker, event: str) -> list[Any]:
    """Return the audit rows of one event."""
    view = broker.ask(Service.CONSOLE, ListAudit(after=0, limit=500), AuditView)
    return [row for row in view.rows if row.event == event]


def set_expiry_grace_period(broker: InProcessBroker, grace_s: int) -> None:
    """Set the policy's `expired_grace`."""
    patch = PolicyPatch(expired_grace_s=grace_s)
    broker.ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)


def test_expired_member_renews_by_signing_with_old_key(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    issued = renew_expired_certificate(broker, enrolled_host.request())
    leaf = x509.load_der_x509_certificate(issued.leaf)
    assert (
        leaf.public_key()
        == enrolled_host.pending_key.public_key()
        != enrolled_host.key.public_key()
    )
    assert issued.not_after > wall_clock_s()
    member = broker.ledger.member(enrolled_host.member_id)
    assert member is not None
    assert member.current_serial == issued.serial
    (row,) = list_audit_rows_for_event(broker, "certificate.renewed")
    assert row.fields["by_old_key"] is True
    assert row.actor == "nas"


def test_normal_renewal_is_not_audited_as_a_renewal_after_expiry(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(600)
    renew_over_mutual_tls(broker, enrolled_host)
    assert list_audit_rows_for_event(broker, "certificate.renewed")[0].fields["by_old_key"] is False


def test_renewal_succeeds_in_last_second_of_grace_period(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.suspend_until(enrolled_host.issued.not_after + GRACE_S)
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_renewal_after_grace_period_fails_with_rejoin_hint(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.suspend_until(enrolled_host.issued.not_after + GRACE_S + 1)
    with pytest.raises(CertificateExpiredError, match="grace period for renewal ended") as refused:
        renew_expired_certificate(broker, enrolled_host.request())
    ended = datetime.fromtimestamp(enrolled_host.issued.not_after, UTC)
    assert f"expired at {ended:%Y-%m-%dT%H:%M:%SZ}, " in refused.value.detail
    assert "expired_grace=365d" in refused.value.hint
    suspend_simulator.sleep(366 * 86_400)
    with pytest.raises(CertificateExpiredError) as refused:
        renew_expired_certificate(broker, enrolled_host.request())
    assert "certmesh invite create nas --rejoin" in refused.value.hint
    assert "leave" in refused.value.hint, "the member may run an older release"
    assert "certmesh join" in refused.value.hint
    assert [row.fields["code"] for row in list_audit_rows_for_event(broker, "auth.failed")] == [
        "certificate_expired"
    ] * 2


def test_expired_certificate_cannot_be_renewed_if_the_grace_period_is_zero(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    set_expiry_grace_period(broker, 0)
    suspend_simulator.suspend_until(enrolled_host.issued.not_after)
    with pytest.raises(CertificateExpiredError, match="expired_grace 0s"):
        renew_expired_certificate(broker, enrolled_host.request())


def test_unexpired_certificate_must_be_renewed_on_the_mutual_tls_port(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.suspend_until(enrolled_host.issued.not_after - 1)
    with pytest.raises(RenewalNotDueError, match="is valid until") as refused:
        renew_expired_certificate(broker, enrolled_host.request())
    assert "mesh port" in refused.value.hint
    assert not list_audit_rows_for_event(broker, "auth.failed")
    suspend_simulator.sleep(1)
    assert renew_expired_certificate(
        broker, enrolled_host.request()
    ).serial  # OpenSSL already rejects it at notAfter


def test_not_yet_valid_certificate_can_be_renewed_with_its_key(
    broker: InProcessBroker, clock: FakeClock
) -> None:
    """No peer accepts a certificate that was issued while the CA's clock was ahead."""
    clock.jump_s = 5 * LIFETIME_S
    sleeper = enroll_host(broker, "early")
    clock.jump_s = 0
    assert sleeper.issued.not_before > wall_clock_s()
    issued = renew_expired_certificate(broker, sleeper.request())
    assert issued.not_before <= wall_clock_s() < issued.not_after


def test_renewal_after_expiry_signed_with_the_wrong_key_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    before = broker.ledger.member(enrolled_host.member_id)
    with pytest.raises(BadCredentialError):
        renew_expired_certificate(broker, enrolled_host.request(signer=generate_p256_key()))
    assert broker.ledger.member(enrolled_host.member_id) == before


def test_renewal_after_expiry_with_a_swapped_csr_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    good = enrolled_host.request()
    swapped = RenewExpiredCertificate(
        good.leaf, make_csr("nas"), good.signature, source=good.source
    )
    with pytest.raises(BadCredentialError):
        renew_expired_certificate(broker, swapped)


def test_renewal_after_expiry_signed_for_another_mesh_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(BadCredentialError):
        renew_expired_certificate(broker, enrolled_host.request(mesh_id="00" * 16))


def test_expired_certificate_of_another_mesh_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, tmp_path: Path
) -> None:
    other = InProcessBroker.create_with_new_mesh(tmp_path, **GRACE_PERIOD_SETTINGS)
    foreign_host = enroll_host(other)
    enroll_host(broker)
    suspend_simulator.sleep(LIFETIME_S + 600)
    mesh = broker.ledger.mesh()
    assert mesh is not None
    with pytest.raises(NotAMemberError, match="known host"):
        renew_expired_certificate(broker, foreign_host.request(mesh_id=mesh.mesh_id))


@pytest.mark.parametrize("leaf", [b"", b"\x30\x00", b"x" * 900])
def test_renewal_after_expiry_with_a_garbage_certificate_is_rejected(
    broker: InProcessBroker,
    suspend_simulator: SuspendSimulator,
    enrolled_host: EnrolledHost,
    leaf: bytes,
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    good = enrolled_host.request()
    with pytest.raises(NotAMemberError, match="not a certificate of this mesh"):
        renew_expired_certificate(
            broker, RenewExpiredCertificate(leaf, good.csr, good.signature, source=good.source)
        )


def test_modified_certificate_with_known_serial_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    leaf = bytearray(enrolled_host.issued.leaf)
    leaf[-1] ^= 1
    enrolled_host.issued = type(enrolled_host.issued)(
        **{
            name: getattr(enrolled_host.issued, name)
            for name in enrolled_host.issued.__struct_fields__
        }
        | {"leaf": bytes(leaf)}
    )
    with pytest.raises(NotAMemberError, match="known host"):
        renew_expired_certificate(broker, enrolled_host.request())


def test_revoked_member_cannot_renew_after_expiry(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    broker.ask(Service.CONSOLE, RevokeMember("nas", "stolen", "ann"), RevocationAnswer)
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(RevokedError):
        renew_expired_certificate(broker, enrolled_host.request())
    assert [row.fields["code"] for row in list_audit_rows_for_event(broker, "auth.failed")] == [
        "revoked"
    ]


def test_member_that_left_cannot_renew_after_expiry(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    broker.ask(Service.GATEWAY, LeaveMesh(peer_from_certificate(enrolled_host.issued, "nas")), Ack)
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(RevokedError, match="left"):
        renew_expired_certificate(broker, enrolled_host.request())


def test_member_replaced_by_rejoin_cannot_renew_after_expiry(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    enroll_host(broker, rejoin=True)
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(RevokedError):
        renew_expired_certificate(broker, enrolled_host.request())


def test_renamed_member_must_renew_under_new_name(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    broker.ask(Service.CONSOLE, RenameMember("nas", "store", "ann"), MemberView)
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(ConflictError, match="now named store") as refused:
        renew_expired_certificate(broker, enrolled_host.request())
    assert "invite create store --rejoin" in refused.value.hint
    assert renew_expired_certificate(
        broker, enrolled_host.request(make_csr("store", key=enrolled_host.pending_key))
    ).serial


def test_renewal_after_expiry_requesting_names_of_another_host_is_rejected(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    enroll_host(broker, "pi")
    suspend_simulator.sleep(LIFETIME_S + 600)
    csr = make_csr("nas", ("pi.home.internal",), key=enrolled_host.pending_key)
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_FOREIGN_NAMES)):
        renew_expired_certificate(broker, enrolled_host.request(csr))


def test_replayed_request_returns_same_certificate_until_superseded(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    recorded = enrolled_host.request()
    first = renew_expired_certificate(broker, recorded)
    assert renew_expired_certificate(broker, recorded).leaf == first.leaf
    assert len(list_audit_rows_for_event(broker, "certificate.renewed")) == 1
    enrolled_host.install_certificate(first)
    suspend_simulator.sleep(600)
    enrolled_host.install_certificate(renew_over_mutual_tls(broker, enrolled_host))
    with pytest.raises(NotAMemberError, match="superseded"):
        renew_expired_certificate(broker, recorded)
    assert len(list_audit_rows_for_event(broker, "certificate.renewed")) == 2


def test_replayed_renewal_request_is_rejected_once_the_certificate_it_got_has_expired(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S + 600)
    recorded = enrolled_host.request()
    renew_expired_certificate(broker, recorded)
    suspend_simulator.sleep(LIFETIME_S + 600)
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_KEY_REUSED)):
        renew_expired_certificate(broker, recorded)
    enrolled_host.pending_key = generate_p256_key()
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_member_that_rolled_back_can_renew_with_previous_certificate(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    suspend_simulator.sleep(LIFETIME_S - 300)
    newest = renew_over_mutual_tls(broker, enrolled_host)
    enrolled_host.pending_key = generate_p256_key()
    suspend_simulator.sleep(600)
    assert enrolled_host.issued.not_after < wall_clock_s() < newest.not_after
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_expired_certificate_still_in_use_can_renew_although_newer_ones_were_issued(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    report = ReportInstalledCertificate(
        enrolled_host.issued.serial,
        "failed",
        "hook",
        peer=peer_from_certificate(enrolled_host.issued, "nas"),
    )
    for _ in range(3):
        suspend_simulator.sleep(900)
        renew_over_mutual_tls(broker, enrolled_host)
        enrolled_host.pending_key = generate_p256_key()
        broker.ask(Service.GATEWAY, report, Ack)
    suspend_simulator.sleep(1200)
    assert renew_expired_certificate(broker, enrolled_host.request()).serial


def test_superseded_certificate_cannot_renew_after_expiry(
    broker: InProcessBroker, suspend_simulator: SuspendSimulator, enrolled_host: EnrolledHost
) -> None:
    old = EnrolledHost(
        "nas",
        enrolled_host.member_id,
        enrolled_host.key,
        enrolled_host.issued,
        enrolled_host.mesh_id,
    )
    for _ in range(2):
        suspend_simulator.sleep(1500)
        enrolled_host.install_certificate(renew_over_mutual_tls(broker, enrolled_host))
        report = ReportInstalledCertificate(
            enrolled_host.issued.serial,
            "served",
            "",
            peer=peer_from_certificate(enrolled_host.issued, "nas"),
        )
        broker.ask(Service.GATEWAY, report, Ack)
    suspend_simulator.sleep(900)
    assert old.issued.not_after < wall_clock_s()
    with pytest.raises(NotAMemberError, match="superseded"):
        renew_expired_certificate(broker, old.request())
