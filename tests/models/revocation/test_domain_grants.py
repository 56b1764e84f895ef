"""Domain grants across failover, merge, restore, rollback, rollover and trimming."""

import pytest
from msgspec.structs import replace

from broker.common.errors import WithheldError
from broker.server.authority.revocation import limits
from broker.server.engine.node.logic import revocations
from broker.server.engine.peers import gaps
from broker.wire.codec import encode_untagged_struct
from broker.wire.journal import facts
from tests.support.ledger.trimming_helpers import (
    count_unarchived_rows,
    small_trim_limits,  # noqa: F401 (a fixture)
)
from tests.support.mesh import guest_helpers, rollover_steps
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.domain_grants import grant, list_domains, queue, take, withdraw
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.revocation.cluster import Cluster, shortened_limits

pytestmark = pytest.mark.long
APPS = "apps.home.arpa"


@pytest.fixture
def clock():
    with install_fake_clock() as fake, shortened_limits():
        yield fake


def append(node, *records):
    batch = node.broker.dispatcher.start_request_batch()
    for record in records:
        batch.append(record, "test")
    node.broker.dispatcher.finish(batch, [])


def test_grant_and_withdrawal_survive_a_failover(home, clock):
    cluster = Cluster.create(home, clock, standby=True)
    atlas, birch = cluster["atlas"], cluster["birch"]
    grant(atlas, "cedar", "local", APPS)
    take(cluster, "cedar", "wiki.local")
    cluster.settle()
    cluster.partition("atlas", "birch")
    withdraw(atlas, "cedar", APPS)
    cluster.run(1_000)
    cluster.poll_trust_bundles(cluster["cedar"])
    assert list_domains(birch, "cedar") == [APPS, "local"]
    atlas.down = True
    cluster.run(30_000, until=lambda: cluster.is_active_primary(birch))
    cluster.run(10_000)
    assert list_domains(birch, "cedar") == ["local"]
    atlas.down = False
    cluster.cuts.clear()
    cluster.settle()
    assert take(cluster, "cedar", "docs.local", label="docs") == {"docs.local"}


def test_caretaker_withdraws_but_neither_grants_nor_gives_names(home, clock):
    mesh = InProcessMesh.open(home, clock, "birch")
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    grant(mesh["atlas"], "birch", "local", APPS)
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    assert "may be the primary" in queue(mesh, "birch", "wiki.local").detail
    assert withdraw(mesh["birch"], "birch", APPS).withdrawn
    with pytest.raises(WithheldError):
        grant(mesh["birch"], "birch", APPS)


@pytest.mark.parametrize("withdrawing", ["atlas", "birch"])
def test_withdrawal_wins_a_merge(home, clock, withdrawing):
    mesh = InProcessMesh.open(home, clock, "birch", "cedar", "dune")
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    grant(mesh["atlas"], "cedar", "local")
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    for side in ("atlas", "dune"):
        mesh.partition("birch", side)
        mesh.partition("cedar", side)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    one, other = mesh[withdrawing], mesh["birch" if withdrawing == "atlas" else "atlas"]
    withdraw(one, "cedar", "local", APPS)  # it knows no grant of the second
    grant(one, "dune", "local")
    mesh.run(3_000)
    withdraw(other, "cedar", "local")
    grant(other, "cedar", "local", APPS, "home.arpa")
    grant(other, "dune", "local")
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(3_000)
    for node in (one, other):
        assert list_domains(node, "cedar") == ["home.arpa"]
        assert list_domains(node, "dune") == ["local"]
        assert node.broker.ledger.find_corrupt_derived_tables() == ()
    withdraw(mesh["birch"], "dune", "local")
    assert list_domains(mesh["birch"], "dune") == []
    grant(mesh["birch"], "cedar", "local")
    assert take(mesh, "cedar", "wiki.local") == {"wiki.local"}


@pytest.mark.parametrize("loss", ["rollback", "restore"])
def test_withdrawn_grant_does_not_return_with_old_data(home, clock, loss):
    cluster = Cluster.create(home, clock, standby=False)
    grant(cluster.primary(), "cedar", "local", APPS)
    backup, roll_back = take_backup(cluster["atlas"].broker), cluster.take_snapshot("atlas")
    take(cluster, "cedar", "wiki.local")
    grant(cluster.primary(), "birch", "local")
    (unknown,) = cluster.primary().broker.ledger.list_domain_grants(cluster["birch"].peer.member_id)
    withdraw(cluster.primary(), "birch", "local")
    withdraw(cluster.primary(), "cedar", APPS)
    cluster.settle()
    if loss == "rollback":
        roll_back()
    else:
        cluster.restore("atlas", backup)
    cluster.settle()
    ledger = cluster.primary().broker.ledger
    assert list_domains(cluster.primary(), "cedar") == ["local"]
    assert gaps.find_open(ledger)
    assert "lost records" in queue(cluster, "cedar", "wiki.local").detail
    # A merge could still bring the record of the grant that the backup lacks.
    late = facts.DomainGranted(unknown.grant_id, cluster["birch"].peer.member_id, "birch", "local")
    append(cluster.primary(), late)
    assert list_domains(cluster.primary(), "birch") == []


def test_withdrawals_displace_no_token(home, clock, monkeypatch):
    mesh = InProcessMesh.open(home, clock, "birch")
    mesh.run(1_000)
    atlas = mesh["atlas"]
    append(atlas, facts.TokenRevoked("ab", "ci"))
    monkeypatch.setattr(revocations, "BUNDLE_OTHERS_MAX", 2)
    for _ in range(3):
        grant(atlas, "birch", "local")
        withdraw(atlas, "birch", "local")
    mesh.run(1_000)
    bundle = atlas.broker.subsystems.node.mesh_view.bundle
    assert "token:ab" in bundle.other_revocations
    assert bundle.incomplete == ("grant",)
    tokens = ("token:ab", "token:cd")
    full = replace(bundle, other_revocations=(*tokens, *bundle.other_revocations[1:]))
    monkeypatch.setattr(limits, "BODY_BYTES_MAX", len(encode_untagged_struct(full)) - 1)
    assert limits.cut_to_fit(full).other_revocations[:2] == tokens


def test_grant_and_withdrawal_survive_a_rollover(home, clock):
    mesh = RolloverMesh.begin(home, clock, "birch")
    grant(mesh.primary(), "birch", "local", APPS)
    withdraw(mesh.primary(), "birch", APPS)
    rollover_steps.start_rollover(mesh)
    mesh.finish()
    mesh.run(60_000)
    assert take(mesh, "birch", "wiki.local") == {"wiki.local"}
    queue(mesh, "birch", f"docs.{APPS}", label="docs")
    bundle = mesh.primary().broker.subsystems.node.mesh_view.bundle
    assert sum(key.startswith("grant:") for key in bundle.other_revocations) == 1


@pytest.mark.usefixtures("small_trim_limits")
def test_trimming_keeps_grants_withdrawals_and_past_names(home, clock):
    cluster = Cluster.create(home, clock, standby=False)
    atlas = cluster["atlas"]
    grant(atlas, "cedar", "local", APPS)
    withdraw(atlas, "cedar", APPS)
    take(cluster, "cedar", "wiki.local")
    guest_helpers.change_member(atlas.broker, "birch", add="old.local")
    guest_helpers.change_member(atlas.broker, "birch", remove="old.local")
    ledger = atlas.broker.ledger
    append(atlas, *[facts.AuthorityLocked()] * 100)
    cluster.archive_journal("atlas")
    assert count_unarchived_rows(ledger) < ledger.head.sequence
    assert ledger.find_corrupt_derived_tables() == ()
    (row,) = ledger.list_domain_grants(cluster["cedar"].peer.member_id)
    assert (row.domain, row.taken) == ("local", ("wiki.local",))
    assert "used before" in queue(cluster, "cedar", "old.local", label="old").detail
