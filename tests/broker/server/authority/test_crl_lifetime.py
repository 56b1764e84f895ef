"""CRL lifetimes. Services that check CRLs reject every client once their CRL expires."""

import msgspec
import pytest

from broker.server.authority.signing.crl import CRL_MARGIN_S, LOCAL_CRL, StoredCRL
from broker.wire.authority.policy import PolicyPatch
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    get_ca_certificates_and_crls,
    get_crl_validity_period,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.served_certificate_helpers import (
    DAY_S,
    RENEWING_AT_ONCE,
    advance_days_and_send_heartbeats,
    renew,
    set_policy,
)


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas and members birch and cedar, which may renew at any time."""
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE)
    mesh.run(2_000)
    return mesh


def get_policy_leaf_lifetime_s(mesh: InProcessMesh) -> int:
    """Return the leaf certificate lifetime set by the policy."""
    return mesh["atlas"].broker.subsystems.node.require_key_holder_role().policy.leaf_lifetime_s


def test_crl_outlives_a_certificate_issued_just_before_the_crl_is_reissued(
    mesh: InProcessMesh,
) -> None:
    """The CA may fail just before it reissues the CRL, so a half-expired CRL must suffice too."""
    first = get_ca_certificates_and_crls(mesh, "atlas")
    begins, ends = get_crl_validity_period(first)
    mesh.clock.advance((ends - begins) * 1000 // 2 - 120_000)
    assert get_ca_certificates_and_crls(mesh, "atlas").crl == first.crl
    assert ends - mesh.clock.wall() >= get_policy_leaf_lifetime_s(mesh) + CRL_MARGIN_S


@pytest.mark.long
def test_crl_outlives_the_longest_guest_certificate(mesh: InProcessMesh) -> None:
    get_ca_certificates_and_crls(mesh, "atlas")
    request = IssueGuestCertificate("tv", make_csr("tv"), (), "client", 825 * DAY_S, "csr", "ann")
    issued = mesh["atlas"].ask(Service.CONSOLE, request, GuestCertificateIssued).issued
    ends = get_crl_validity_period(get_ca_certificates_and_crls(mesh, "atlas"))[1]
    assert ends == issued.not_after + CRL_MARGIN_S


def test_longer_leaf_lifetime_extends_crl_immediately(mesh: InProcessMesh) -> None:
    get_ca_certificates_and_crls(mesh, "atlas")
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=200 * DAY_S))
    assert (
        get_crl_validity_period(get_ca_certificates_and_crls(mesh, "atlas"))[1]
        > mesh.clock.wall() + 200 * DAY_S
    )


@pytest.mark.long
def test_crl_outlives_certificates_issued_before_lifetime_was_shortened(
    mesh: InProcessMesh,
) -> None:
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=200 * DAY_S))
    long = renew(mesh, "birch").not_after
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=2 * DAY_S))
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    assert get_crl_validity_period(get_ca_certificates_and_crls(mesh, "atlas"))[1] > long
    advance_days_and_send_heartbeats(mesh, 190)
    assert get_crl_validity_period(get_ca_certificates_and_crls(mesh, "atlas"))[1] > long


def test_seven_day_crl_issued_by_older_certmesh_version_is_replaced_immediately(
    mesh: InProcessMesh,
) -> None:
    get_ca_certificates_and_crls(mesh, "atlas")
    ledger = mesh["atlas"].broker.ledger
    held = decode_untagged_struct(ledger.get_local_value(LOCAL_CRL) or b"", StoredCRL)
    short = msgspec.structs.replace(held, next_update=held.this_update + 7 * DAY_S)
    ledger.begin()
    ledger.set_local_value(LOCAL_CRL, encode_untagged_struct(short))
    ledger.commit()
    after = get_ca_certificates_and_crls(mesh, "atlas")
    assert after.crl_number > held.number
    assert get_crl_validity_period(after)[1] > mesh.clock.wall() + get_policy_leaf_lifetime_s(mesh)
