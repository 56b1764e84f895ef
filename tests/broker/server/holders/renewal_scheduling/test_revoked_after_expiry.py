"""A revoked host does not return with its old key, even after expiry and a restore."""

import copy
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import CertificateExpiredError, NotAMemberError, RevokedError
from broker.common.units import DAY_S
from broker.wire.authority.policy import PolicyPatch
from broker.wire.base import Ack
from broker.wire.certificates.inventory import CertificateRevocation, RevokeCertificate
from broker.wire.hosts.renewal import ReportInstalledCertificate
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_broker import peer_from_certificate
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.renewal_after_expiry_helpers import (
    EnrolledHost,
    enroll_host,
    generate_p256_key,
    renew_expired_certificate,
    renew_over_mutual_tls,
)
from tests.support.mesh.served_certificate_helpers import set_policy
from tests.support.mesh.storage_failure_helpers import status
from tests.support.revocation.cluster import Cluster, shortened_limits

Revoke = Callable[[Cluster, EnrolledHost], None]


@pytest.fixture
def cluster(home: Path) -> Iterator[Cluster]:
    with install_fake_clock() as clock, shortened_limits():
        yield Cluster.create(home, clock, standby=False)


@pytest.fixture
def laptop(cluster: Cluster) -> EnrolledHost:
    """A host whose certificate expires long before those of the others."""
    set_policy(cluster, PolicyPatch(leaf_lifetime_s=3_600, expired_grace_s=365 * DAY_S))
    host = enroll_host(cluster.primary().broker, "laptop")
    set_policy(cluster, PolicyPatch(leaf_lifetime_s=30 * DAY_S))
    cluster.clock.advance(600_000)
    cluster.settle()
    return host


def revoke_host(cluster: Cluster, host: EnrolledHost) -> None:
    cluster.primary().ask(Service.CONSOLE, RevokeMember(host.host, "lost", "ann"), RevocationAnswer)


def revoke_serial(cluster: Cluster, host: EnrolledHost) -> None:
    request = RevokeCertificate(host.issued.serial, "lost", "ann")
    cluster.primary().ask(Service.CONSOLE, request, CertificateRevocation)


def revoke_former_serial(cluster: Cluster, host: EnrolledHost) -> None:
    """Renew first, so that the host stays a member and `host` is a copy of its old disk."""
    broker = cluster.primary().broker
    issued = renew_over_mutual_tls(broker, host)
    peer = peer_from_certificate(issued, host.host)
    broker.ask(
        Service.GATEWAY, ReportInstalledCertificate(issued.serial, "served", "", peer=peer), Ack
    )
    host.pending_key = generate_p256_key()
    revoke_serial(cluster, host)
    assert broker.ledger.member_by_host(host.host) is not None


def expire(cluster: Cluster, host: EnrolledHost) -> None:
    """Pass the expiry, and give every node a bundle that no longer lists the serial."""
    cluster.settle()
    cluster.clock.advance(2 * 3_600_000)
    cluster.settle()
    revoke_host(cluster, enroll_host(cluster.primary().broker, "spare"))
    cluster.settle()
    assert host.issued.not_after < wall_clock_s()
    for node in cluster.nodes.values():
        bundle = node.broker.subsystems.node.mesh_view.bundle
        assert host.issued.serial not in bundle.revoked_serials


def renew(cluster: Cluster, host: EnrolledHost) -> str:
    return renew_expired_certificate(cluster.primary().broker, host.request()).serial


def back_up(cluster: Cluster) -> Path:
    return take_backup(cluster.primary().broker, str(cluster.home / "backup"))


@pytest.mark.long
@pytest.mark.parametrize("revoke", [revoke_host, revoke_serial, revoke_former_serial])
@pytest.mark.parametrize(
    "steps", ["expire", "expire restore", "restore expire", "expire roll_back"]
)
def test_revoked_host_never_returns(
    cluster: Cluster, laptop: EnrolledHost, revoke: Revoke, steps: str
) -> None:
    """The backup and the snapshot are older than the revocation."""
    backup = back_up(cluster)
    actions = {
        "expire": lambda: expire(cluster, laptop),
        "restore": lambda: cluster.restore("atlas", backup),
        "roll_back": cluster.take_snapshot("atlas"),
    }
    revoke(cluster, laptop)
    cluster.settle()
    for step in steps.split():
        actions[step]()
        cluster.settle()
    with pytest.raises(RevokedError):
        renew(cluster, laptop)


def test_expired_host_can_be_revoked_by_serial(cluster: Cluster, laptop: EnrolledHost) -> None:
    expire(cluster, laptop)
    revoke_serial(cluster, laptop)
    with pytest.raises(RevokedError):
        renew(cluster, laptop)


def test_unrevoked_host_returns_after_a_restore(cluster: Cluster, laptop: EnrolledHost) -> None:
    backup = back_up(cluster)
    expire(cluster, laptop)
    cluster.restore("atlas", backup)
    cluster.settle()
    assert renew(cluster, laptop)


@pytest.mark.long
def test_restored_ca_waits_for_a_witness(cluster: Cluster, laptop: EnrolledHost) -> None:
    backup = back_up(cluster)
    revoke_host(cluster, laptop)
    expire(cluster, laptop)
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.restore("atlas", backup)
    enroll_host(cluster.primary().broker, "newcomer")
    with pytest.raises(CertificateExpiredError):
        renew(cluster, laptop)
    cluster["birch"].down = False
    cluster.send_heartbeats(cluster["birch"])
    with pytest.raises(CertificateExpiredError):
        renew(cluster, laptop)
    cluster.settle()
    with pytest.raises(RevokedError):
        renew(cluster, laptop)


@pytest.mark.long
def test_operator_can_stand_in_for_a_witness(cluster: Cluster, laptop: EnrolledHost) -> None:
    backup = back_up(cluster)
    expire(cluster, laptop)
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.restore("atlas", backup)
    set_policy(cluster, PolicyPatch(wildcards=True))
    with pytest.raises(CertificateExpiredError) as refused:
        renew(cluster, laptop)
    assert "expired_grace=364d" in refused.value.hint
    set_policy(cluster, PolicyPatch(expired_grace_s=364 * DAY_S))
    assert renew(cluster, laptop)


def list_remedies(cluster, host):
    problems = status(cluster.primary()).problems
    return [p.action.command for p in problems if (p.code, p.subject) == ("member.expired", host)]


@pytest.mark.long
def test_restored_ca_shows_that_it_waits_for_a_witness_and_the_remedy_works(cluster, laptop):
    backup = back_up(cluster)
    expire(cluster, laptop)
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.restore("atlas", backup)
    assert list_remedies(cluster, "laptop") == ["certmesh ca policy set expired_grace=364d"]

    set_policy(cluster, PolicyPatch(expired_grace_s=364 * DAY_S))
    assert renew(cluster, laptop)


@pytest.mark.long
@pytest.mark.parametrize("is_signed", [True, False])
def test_restored_ca_shows_that_it_lost_an_expired_certificate(cluster, laptop, is_signed):
    backup = back_up(cluster)
    set_policy(cluster, PolicyPatch(leaf_lifetime_s=3_600))
    laptop.install_certificate(renew_over_mutual_tls(cluster.primary().broker, laptop))
    set_policy(cluster, PolicyPatch(leaf_lifetime_s=30 * DAY_S))
    expire(cluster, laptop)
    cluster.restore("atlas", backup)
    cluster.settle()
    request = laptop.request(signer=None if is_signed else generate_p256_key())
    with pytest.raises(NotAMemberError):
        renew_expired_certificate(cluster.primary().broker, request)
    is_shown = "certmesh invite create laptop --rejoin" in list_remedies(cluster, "laptop")
    assert is_shown == is_signed


def test_ca_shows_that_it_refuses_a_host_from_an_old_disk_image(cluster, laptop):
    image, broker = copy.copy(laptop), cluster.primary().broker
    for _ in range(3):
        laptop.install_certificate(renew_over_mutual_tls(broker, laptop))
        peer = peer_from_certificate(laptop.issued, "laptop")
        report = ReportInstalledCertificate(laptop.issued.serial, "served", "", peer=peer)
        broker.ask(Service.GATEWAY, report, Ack)
        cluster.clock.advance(3_600_000)
        cluster.settle()
    assert not list_remedies(cluster, "laptop")
    with pytest.raises(NotAMemberError):
        renew(cluster, image)
    assert list_remedies(cluster, "laptop") == ["certmesh invite create laptop --rejoin"]

    renew_over_mutual_tls(broker, laptop)
    assert not list_remedies(cluster, "laptop")
