"""A recovery takes the whole of a signed trust bundle into account, whoever presents it."""

import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import BundleRejectedError, NotAMemberError, ThrottledError
from broker.server.engine.node.logic import revocations
from broker.server.holders.revocation_publishing.member_reports import REPORT_QUOTA
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.cluster.failover import RemoveStandby
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer, RevokeInvite
from broker.wire.ids import Service
from broker.wire.revocation.reports import ReportRevocations, RevocationProof, RevocationsAdopted
from tests.models.revocation.model import generate_key
from tests.support.mesh import guest_helpers as guests
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_broker import make_csr, make_join_request
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.revocation.cluster import Cluster, shortened_limits
from tests.support.revocation.holders import KINDS, Holder, _deactivate_account

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(home: Path) -> Iterator[Cluster]:
    with install_fake_clock() as clock, shortened_limits():
        yield Cluster.create(home, clock, standby=False)


def issue(cluster: Cluster, label: str, *names: str) -> str:
    return guests.sign(cluster["atlas"].broker, label, f"{label}.home.arpa", *names).serial


def is_revoked(cluster: Cluster, serial: str) -> bool:
    return guests.is_on_crl(cluster["atlas"].broker, serial)


def list_review_rules(cluster: Cluster) -> list[str]:
    return sorted(review.rule for review in cluster["atlas"].broker.ledger.reviews(10))


def list_key_holders(cluster: Cluster) -> set[str]:
    return {row.host for row in cluster["atlas"].broker.ledger.list_ca_key_holders()}


def lose_revocation_seen_only_by_dune(cluster: Cluster, how: str) -> str:
    serial = issue(cluster, "phone")
    backup, roll_back = take_backup(cluster["atlas"].broker), cluster.take_snapshot("atlas")
    cluster["birch"].down = cluster["cedar"].down = True
    cluster.seen["dune"] = set()
    cluster.join("dune", 4)
    guests.revoke(cluster["atlas"].broker, serial)
    cluster.settle()
    if how == "restore":
        cluster.restore("atlas", backup)
    else:
        roll_back()
    return serial


def report(cluster: Cluster, number: int, bundle: bytes) -> None:
    peer = replace(cluster["cedar"].peer, serial=f"a{number}", member_id=f"b{number}", host="dune")
    request = ReportRevocations(peer, RevocationProof(bundle))
    cluster["atlas"].ask(Service.GATEWAY, request, RevocationsAdopted)


@pytest.mark.parametrize("how", ["restore", "rollback"])
def test_host_missing_from_the_roster_returns_a_revocation(cluster: Cluster, how: str) -> None:
    serial = lose_revocation_seen_only_by_dune(cluster, how)
    term = cluster["atlas"].broker.ledger.term
    for _ in range(3):
        cluster.run(1_000)
        cluster.sync(cluster["dune"])
    assert is_revoked(cluster, serial)
    assert list_review_rules(cluster) == ["recovered"]
    # A rollback recovery would make the primary accept certificates that it never recorded.
    assert cluster["atlas"].broker.ledger.term == term


def test_rejoining_the_same_mesh_forgets_no_revocation(cluster: Cluster) -> None:
    serial = lose_revocation_seen_only_by_dune(cluster, "restore")
    before = cluster["dune"].broker
    before.ledger.close()
    dune = cluster.join("dune", 5)
    shutil.copytree(before.paths.data, dune.broker.paths.data / "left-2030-01-01")
    damaged = dune.broker.paths.data / "left-2030-01-02"
    damaged.mkdir()
    (damaged / "ledger.db").write_bytes(b"not a database" * 100)
    cluster.issued_serials.add(serial)
    cluster.sync(dune)
    assert is_revoked(cluster, serial)
    cluster.settle()
    assert cluster.read_crl("dune") == {serial}


def test_reports_of_unknown_hosts_are_verified_and_share_one_quota(cluster: Cluster) -> None:
    bundle = cluster["cedar"].broker.subsystems.node.mesh_view.bundle_bytes
    for number in range(REPORT_QUOTA[0]):
        with pytest.raises(BundleRejectedError):
            report(cluster, number, bundle.replace(b"atlas", b"atlaz", 1))
    with pytest.raises(ThrottledError):
        report(cluster, 99, bundle)


def test_unknown_host_cannot_report_while_the_ca_is_being_replaced(cluster: Cluster) -> None:
    cluster.start()
    with pytest.raises(NotAMemberError):
        report(cluster, 1, cluster["cedar"].broker.subsystems.node.mesh_view.bundle_bytes)


@pytest.mark.parametrize("how", ["restore", "late witness", "rollback"])
def test_removed_standby_stays_removed(cluster: Cluster, how: str) -> None:
    cluster.nominate_standby("birch")
    cluster.settle()
    backup, roll_back = take_backup(cluster["atlas"].broker), cluster.take_snapshot("atlas")
    birch, cedar = cluster.nodes.pop("birch"), cluster["cedar"]
    cluster["atlas"].ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    cluster.settle()
    bundle = cedar.broker.subsystems.node.mesh_view.bundle_bytes
    cedar.down = how == "late witness"
    if how == "rollback":
        roll_back()
    else:
        cluster.restore("atlas", backup)
    cedar.down = False
    cluster.settle()
    assert list_key_holders(cluster) == {"atlas"}
    assert list_review_rules(cluster)

    cluster.nodes["birch"] = birch
    cluster.run(20_000, until=lambda: birch.role == "member")
    cluster.settle()
    cluster.nominate_standby("birch")
    report(cluster, 1, bundle)
    assert list_key_holders(cluster) == {"atlas", "birch"}


def test_bundle_from_before_the_nomination_removes_no_standby(cluster: Cluster) -> None:
    bundle = cluster["cedar"].broker.subsystems.node.mesh_view.bundle_bytes
    cluster.nominate_standby("birch")
    report(cluster, 1, bundle)
    assert list_key_holders(cluster) == {"atlas", "birch"}


def test_join_with_an_invite_whose_revocation_was_lost_is_reviewed(cluster: Cluster) -> None:
    atlas, invite_id = cluster["atlas"], hashlib.sha256(b"secret").hexdigest()

    def join(host: str) -> None:
        request = make_join_request(host, make_csr(host), invite_secret="secret")
        atlas.ask(Service.GATEWAY, request, JoinAnswer)

    atlas.ask(
        Service.CONSOLE, CreateInvite(invite_id, "web-*", (), 3600, "ann", uses=5), InviteView
    )
    join("web-1")
    roll_back = cluster.take_snapshot("atlas")
    atlas.ask(Service.CONSOLE, RevokeInvite(invite_id, "ann"), Ack)
    cluster.settle()
    roll_back()
    join("web-2")
    cluster.settle()
    (review,) = (row for row in atlas.broker.ledger.reviews(10) if row.rule == "withdrawn")
    assert review.kept.startswith("web-2")


def test_order_of_an_account_whose_deactivation_was_lost_is_revoked(cluster: Cluster) -> None:
    atlas, holder = cluster["atlas"], Holder("acme", "nas", ["nas.home.arpa"], generate_key())
    KINDS["acme"].grant(atlas, holder)
    before = KINDS["acme"].obtain(atlas, holder, holder.key)
    roll_back = cluster.take_snapshot("atlas")
    _deactivate_account(atlas, holder)
    cluster.settle()
    roll_back()
    after = KINDS["acme"].obtain(atlas, holder, generate_key())
    cluster.settle()
    assert (is_revoked(cluster, before.serial), is_revoked(cluster, after.serial)) == (False, True)


def test_full_bundle_keeps_the_newest_revocation_of_an_old_certificate(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revocations, "BUNDLE_REVOKED_MAX", 4)
    serial = issue(cluster, "phone")
    for _ in range(4):
        issue(cluster, "bulk")
    cluster["atlas"].ask(Service.CONSOLE, RevokeGuest("bulk", "", "ann"), Ack)
    cluster.settle()
    backup = take_backup(cluster["atlas"].broker)
    guests.revoke(cluster["atlas"].broker, serial)
    cluster.settle()
    cluster.restore("atlas", backup)
    assert is_revoked(cluster, serial)
