"""The sites' lists across failover, merge, restore, rollback, rollover and changes of a host."""

import pytest

from broker.common import errors
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.hosts.roster import MemberView, RenameMember
from broker.wire.ids import Service
from broker.wire.journal import facts
from broker.wire.people import sites
from tests.support.ledger.trimming_helpers import (
    count_unarchived_rows,
    small_trim_limits,  # noqa: F401 (a fixture)
)
from tests.support.login import helpers as login
from tests.support.mesh import rollover_steps
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.mesh.site_lists import (
    add_service,
    add_site,
    allow,
    disallow,
    empty_list,
    end_person,
    find_user,
    list_sites,
    make_device,
    report_check,
    start_list,
)
from tests.support.revocation.cluster import Cluster, shortened_limits
from workers.shared.certificates.revoked import read_identity

pytestmark = pytest.mark.long
either_loss = pytest.mark.parametrize("loss", ["rollback", "restore"])
either_side = pytest.mark.parametrize("removing", ["atlas", "birch"])


@pytest.fixture
def clock():
    with install_fake_clock() as fake, shortened_limits():
        yield fake


@pytest.fixture
def members(home, clock):
    """The primary atlas, and the plain members birch and cedar."""
    return Cluster.create(home, clock, standby=False)


@pytest.fixture
def pairs(home, clock):
    """The primary atlas and the standby birch, and a member for each side of a partition."""
    mesh = InProcessMesh.open(home, clock, "birch", "cedar", "dune")
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    return mesh


def add_people(mesh):
    return {name: make_device(mesh.primary(), f"{name}-phone", name) for name in ("anna", "ben")}


def list_admitted(node, label, phones):
    return [name for name, phone in phones.items() if find_user(node, label, phone)]


def prepare_loss(cluster, loss):
    """Return a function that takes the primary back to this moment."""
    cluster.settle()
    if loss == "rollback":
        return cluster.take_snapshot("atlas")
    backup = take_backup(cluster["atlas"].broker)
    return lambda: cluster.restore("atlas", backup)


def split(mesh, removing):
    """Leave atlas with dune and birch with cedar. Return the primary `removing`, and the other."""
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    for side in ("atlas", "dune"):
        mesh.partition("birch", side)
        mesh.partition("cedar", side)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    return mesh[removing], mesh["birch" if removing == "atlas" else "atlas"]


def heal(mesh):
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(3_000)
    for host in ("atlas", "birch"):
        assert mesh[host].broker.ledger.find_corrupt_derived_tables() == ()


def get_state(mesh):
    (site,) = mesh.primary().ask(Service.CONSOLE, sites.ListSites(), sites.SitesView).sites
    return site.state


def test_failover_closes_a_lost_grant_and_recovers_a_withdrawal(home, clock):
    cluster = Cluster.create(home, clock, standby=True)
    atlas, birch, cedar = cluster.nodes.values()
    phones = add_people(cluster)
    add_site(cluster, "cedar", "photos", "anna")
    cluster.settle()
    cluster.partition("atlas", "birch")
    disallow(atlas, "anna", "photos")
    allow(atlas, "ben", "photos")
    cluster.run(1_000)
    assert list_admitted(cedar, "photos", phones) == ["ben"]
    atlas.down = True
    cluster.run(30_000, until=lambda: cluster.is_active_primary(birch))
    cluster.settle()
    assert list_sites(birch) == {"photos@cedar": ()}
    assert list_admitted(cedar, "photos", phones) == []
    atlas.down = False
    cluster.cuts.clear()
    cluster.settle()
    assert list_admitted(cedar, "photos", phones) == ["ben"]


@either_loss
def test_old_data_closes_a_lost_grant_and_gets_a_withdrawal_back(members, loss):
    phones = add_people(members)
    add_site(members, "cedar", "photos", "anna")
    lose = prepare_loss(members, loss)
    disallow(members["atlas"], "anna", "photos")
    allow(members["atlas"], "ben", "photos")
    members.settle()
    members["cedar"].down = True  # birch has seen it too
    lose()
    members.settle()
    assert list_sites(members["atlas"]) == {"photos@cedar": ()}
    members.wake(members["cedar"])
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == []
    allow(members["atlas"], "anna", "photos")
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == ["anna"]


@pytest.mark.parametrize("ending", ["entry", "service"])
def test_host_refuses_while_a_restored_primary_signs_the_old_list(members, ending):
    cedar = members["cedar"]
    phones = add_people(members)
    add_site(members, "cedar", "photos", "anna", "ben")
    lose = prepare_loss(members, "restore")
    members["birch"].down = True
    if ending == "entry":
        disallow(members["atlas"], "anna", "photos")
    else:
        members["atlas"].ask(Service.CONSOLE, RevokeGuest("photos", "", "ann"), Ack)
        add_site(members, "cedar", "photos", "ben")
    members.settle()
    cedar.down = True
    members["birch"].down = False
    lose()
    members.settle()
    members.block_inbound_connections("cedar")
    members.wake(cedar)  # the primary asks cedar for its bundle first, in vain
    cedar.down = True
    members.settle()
    members.wake(cedar)
    assert list_sites(members["atlas"]) == {"photos@cedar": ("anna", "ben")}
    (signed,) = cedar.broker.subsystems.node.mesh_view.bundle.site_lists.sites
    assert len(signed.grants) == 2
    remaining = ["ben"] if ending == "entry" else []
    assert list_admitted(cedar, "photos", phones) == remaining
    cedar.restart()
    assert list_admitted(cedar, "photos", phones) == remaining
    members.settle()
    assert list_admitted(cedar, "photos", phones) == remaining
    assert "anna" not in list_sites(members["atlas"]).get("photos@cedar", ())


@either_loss
@pytest.mark.parametrize("is_service_lost", [False, True])
def test_repeating_a_lost_first_list_puts_nobody_back(members, loss, is_service_lost):
    phones = add_people(members)
    if not is_service_lost:
        add_service(members, "cedar", "photos")
    lose = prepare_loss(members, loss)
    repeat = add_site if is_service_lost else start_list
    repeat(members, "cedar", "photos", "anna", "ben")
    disallow(members["atlas"], "anna", "photos")
    members.settle()
    lose()
    members.settle()
    assert not start_list(members, "cedar", "photos", "anna", "ben", dry_run=True).is_new
    again = repeat(members, "cedar", "photos", "anna", "ben")
    assert (again.is_new, again.visitors) == (False, ())
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == []
    allow(members["atlas"], "anna", "photos")
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == ["anna"]


def test_first_list_repeated_before_a_rollback_is_noticed_puts_nobody_back(members):
    phones = add_people(members)
    add_service(members, "cedar", "photos")
    roll_back = prepare_loss(members, "rollback")
    start_list(members, "cedar", "photos", "anna", "ben")
    disallow(members["atlas"], "anna", "photos")
    members.settle()
    roll_back()
    assert start_list(members, "cedar", "photos", "anna", "ben").is_new
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == ["ben"]


@either_loss
def test_namesake_gets_nothing_from_old_data(members, loss):
    add_people(members)
    add_site(members, "cedar", "photos", "anna")
    lose = prepare_loss(members, loss)
    end_person(members["atlas"], "anna")
    members.settle()
    lose()
    members.settle()
    namesake = make_device(members["atlas"], "anna-phone", "anna")
    members.settle()
    assert find_user(members["cedar"], "photos", namesake) is None


@either_side
@pytest.mark.parametrize("is_removal_first", [True, False])
def test_removal_wins_a_merge_against_an_unseen_grant(pairs, removing, is_removal_first):
    phones = add_people(pairs)
    add_site(pairs, "cedar", "photos")
    add_site(pairs, "cedar", "wiki")
    one, other = split(pairs, removing)
    steps = [
        lambda: disallow(one, "anna", "photos"),
        lambda: [allow(other, name, "photos", "wiki") for name in phones],
    ]
    for step in steps if is_removal_first else reversed(steps):
        step()
        pairs.run(2_000)
    heal(pairs)
    assert list_admitted(pairs["cedar"], "photos", phones) == ["ben"]
    assert list_admitted(pairs["cedar"], "wiki", phones) == ["anna", "ben"]
    allow(pairs["birch"], "anna", "photos")
    pairs.run(2_000)
    assert list_admitted(pairs["cedar"], "photos", phones) == ["anna", "ben"]


@either_side
def test_removal_wins_a_merge_against_an_unseen_list(pairs, removing):
    phones = add_people(pairs)
    host = "dune" if removing == "atlas" else "cedar"
    add_service(pairs, host, "photos")
    one, other = split(pairs, removing)
    request = sites.StartSiteList(names=("anna", "ben"), label="photos", peer=pairs[host].peer)
    other.ask(Service.GATEWAY, request, sites.SiteListStarted)
    report_check(pairs[host], "photos")
    pairs.run(2_000)
    disallow(one, "anna", "photos")
    heal(pairs)
    assert list_admitted(pairs[host], "photos", phones) == ["ben"]


@either_side
def test_ending_a_person_wins_a_merge_for_all_sites(pairs, removing):
    phones = add_people(pairs)
    add_site(pairs, "cedar", "photos")
    add_site(pairs, "dune", "wiki")
    one, other = split(pairs, removing)
    end_person(one, "Anna")
    pairs.run(2_000)
    for name in phones:
        allow(other, name, "photos", "wiki")
    heal(pairs)
    assert list_sites(pairs["birch"]) == {"photos@cedar": ("ben",), "wiki@dune": ("ben",)}
    phones["anna"] = make_device(pairs["birch"], "anna-phone", "anna")
    pairs.run(2_000)
    assert list_admitted(pairs["cedar"], "photos", phones) == ["ben"]


def test_new_account_wins_a_merge_against_an_unseen_grant(pairs):
    login.enable(pairs["atlas"])
    login.sign_in_for_tls(pairs["atlas"])
    add_site(pairs, "cedar", "photos")
    birch, atlas = split(pairs, "birch")
    allow(atlas, login.ALICE, "photos")
    login.block(birch)
    login.unblock(birch, new_account=True)
    heal(pairs)
    successor = read_identity(login.sign_in_for_tls(birch, subject="other")).holder_id
    pairs.run(2_000)
    assert find_user(pairs["cedar"], "photos", successor) is None


def test_one_removal_ends_the_grants_of_both_primaries(pairs):
    phones = add_people(pairs)
    add_site(pairs, "cedar", "photos")
    for primary in split(pairs, "atlas"):
        allow(primary, "anna", "photos")
    heal(pairs)
    assert list_sites(pairs["birch"]) == {"photos@cedar": ("anna",)}
    disallow(pairs["birch"], "anna", "photos")
    pairs.run(2_000)
    assert list_admitted(pairs["cedar"], "photos", phones) == []


def test_caretaker_can_only_remove(home, clock):
    mesh = InProcessMesh.open(home, clock, "birch")
    mesh.run(1_000)
    mesh.nominate_standby("birch")
    birch = mesh["birch"]
    phones = add_people(mesh)
    add_site(mesh, "birch", "photos", "anna")
    add_site(mesh, "birch", "books", "ben")
    add_service(mesh, "birch", "wiki")
    mesh.run(5_000, until=lambda: mesh.lag("birch") == 0)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(birch))
    with pytest.raises(errors.WithheldError):
        allow(birch, "ben", "photos")
    with pytest.raises(errors.WithheldError):
        start_list(mesh, "birch", "wiki", "ben")
    assert list_admitted(birch, "photos", phones) == ["anna"]
    disallow(birch, "anna", "photos")
    assert list_admitted(birch, "photos", phones) == []
    assert empty_list(mesh, "birch", "books") == ("ben",)
    assert list_admitted(birch, "books", phones) == []


def test_state_follows_a_host_that_is_offline_or_rolled_back(members):
    cedar = members["cedar"]
    phones = add_people(members)
    add_site(members, "cedar", "photos", "anna")
    members.settle()
    assert get_state(members) == "unchecked"

    def report():
        report_check(cedar, "photos")
        members.send_heartbeats(cedar)
        return get_state(members), list_admitted(cedar, "photos", phones)

    assert report() == ("enforced", ["anna"])
    roll_back = members.take_snapshot("cedar")
    cedar.down = True
    disallow(members["atlas"], "anna", "photos")
    assert get_state(members) == "lacking"
    members.run(120_000, until=lambda: get_state(members) == "away")
    members.wake(cedar)
    assert report() == ("enforced", [])
    roll_back()
    members["atlas"].tick()
    assert report() == ("lacking", ["anna"])
    members.settle()
    assert report() == ("enforced", [])


def test_locked_ca_records_a_withdrawal_and_does_not_call_it_enforced(members):
    atlas, cedar = members["atlas"], members["cedar"]
    phones = add_people(members)
    add_site(members, "cedar", "photos", "anna")
    members.settle()
    atlas.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    assert disallow(atlas, "anna", "photos").changed
    report_check(cedar, "photos")
    members.run(2_000)
    assert (get_state(members), list_admitted(cedar, "photos", phones)) == ("lacking", ["anna"])
    atlas.restart()  # this key unlocks itself at the start
    members.settle()
    assert list_admitted(cedar, "photos", phones) == []


@pytest.mark.parametrize("loss", ["none", "rollback", "restore"])
@pytest.mark.parametrize("change", ["service revoked", "host rejoins"])
def test_list_ends_with_its_service(members, change, loss):
    phones = add_people(members)
    add_site(members, "cedar", "photos", "anna", "ben")
    disallow(members["atlas"], "ben", "photos")
    lose = prepare_loss(members, loss)
    if change == "service revoked":
        members["atlas"].ask(Service.CONSOLE, RevokeGuest("photos", "", "ann"), Ack)
    else:
        members.join("cedar", 9, rejoin=True)
    members.settle()
    if loss != "none":
        members["cedar"].down = change == "host rejoins"  # the old data lacks its new identity
        lose()
        members.settle()
        if members["cedar"].down:
            members.join("cedar", 10)
    add_service(members, "cedar", "photos")
    members.settle()
    assert list_sites(members["atlas"]) == {}
    assert list_admitted(members["cedar"], "photos", phones) == []
    assert start_list(members, "cedar", "photos", "anna", "ben").is_new
    members.settle()
    assert list_admitted(members["cedar"], "photos", phones) == ["anna"]


@pytest.mark.parametrize("loss", ["none", "rollback", "restore"])
def test_renamed_host_keeps_its_list_and_its_entries(members, loss):
    phones = add_people(members)
    birch_id = members["birch"].peer.member_id
    add_site(members, "birch", "photos", "anna", "ben")
    add_site(members, "cedar", "wiki", "host:birch")
    lose = prepare_loss(members, loss)
    members["atlas"].ask(Service.CONSOLE, RenameMember("birch", "elm", "ann"), MemberView)
    disallow(members["atlas"], "anna", "photos@elm")
    members.run(3_000)
    assert list_sites(members["atlas"]) == {"photos@elm": ("ben",), "wiki@cedar": ("member:elm",)}
    assert find_user(members["cedar"], "wiki", birch_id) == "member:elm"
    if loss != "none":
        lose()
        members.run(10_000)
        assert ("ben",) in list_sites(members["atlas"]).values()
    assert list_admitted(members["birch"], "photos", phones) == ["ben"]


def test_lists_and_withdrawals_survive_a_rollover(home, clock):
    mesh = RolloverMesh.begin(home, clock, "birch")
    phones = add_people(mesh)
    add_site(mesh, "birch", "photos", "anna", "ben")
    _, pin = rollover_steps.start_rollover(mesh)
    disallow(mesh.primary(), "anna", "photos")
    mesh.finish(force=True)  # the phones never renew
    mesh.run(60_000)
    assert mesh["birch"].broker.subsystems.node.mesh_view.bundle.pin == pin
    assert list_admitted(mesh["birch"], "photos", phones) == ["ben"]


@pytest.mark.usefixtures("small_trim_limits")
def test_trimming_and_a_rebuild_keep_lists_withdrawals_and_namesakes(members):
    atlas = members["atlas"]
    ledger = atlas.broker.ledger
    add_people(members)
    add_site(members, "cedar", "photos", "anna", "ben")
    end_person(atlas, "anna")
    atlas.broker.dispatch_request_batch(
        [], lambda batch: [batch.append(facts.AuthorityLocked(), "test") for _ in range(100)]
    )
    members.archive_journal("atlas")
    assert count_unarchived_rows(ledger) < ledger.head.sequence
    assert ledger.find_corrupt_derived_tables() == ()
    make_device(atlas, "anna-phone", "anna")
    assert not start_list(members, "cedar", "photos", "anna", "ben").is_new
    assert list_sites(atlas) == {"photos@cedar": ("ben",)}
    assert allow(atlas, "anna", "photos", dry_run=True).inherited == ("photos@cedar",)
