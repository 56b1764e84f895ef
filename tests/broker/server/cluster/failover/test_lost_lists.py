"""A list that a restore, reclaim or rejoin empties is reported, and returns only on request."""

import pytest

from broker.common import errors
from broker.wire.base import Reply
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.cluster.failover import ListMergeConflictReviews, MergeConflictListView
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.people.sites import ListSites, SitesView
from tests.support.mesh.backup_helpers import restore_node_from_backup, take_backup
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.notification_helpers import WEBHOOK, list_notified_events
from tests.support.mesh.rebuilt_mesh import OLD, is_fenced, list_problems
from tests.support.mesh.site_check import SiteCheck, sign
from tests.support.mesh.site_lists import (
    add_service,
    add_site,
    allow,
    disallow,
    end_person,
    find_user,
    list_sites,
    make_device,
    restore_lists,
    start_list,
)

pytestmark = pytest.mark.long
PEOPLE = ("anna", "ben", "cleo")
LOST = "site.list_lost"


def populate(mesh, host="atlas"):
    phones = {name: make_device(mesh["atlas"], f"{name}-phone", name) for name in PEOPLE}
    add_site(mesh, host, "photos", *PEOPLE)
    add_site(mesh, host, "wiki", "anna")
    add_site(mesh, host, "empty")
    mesh.run(2_000)
    return phones


def add_again(mesh, host, *labels):
    for label in labels:
        add_service(mesh, host, label)
        start_list(mesh, host, label)


def list_former(node):
    view = node.ask(Service.CONSOLE, ListSites(), SitesView)
    return {site.service: site.admitted for site in view.ended}


def list_reviewed(node):
    view = node.ask(Service.CONSOLE, ListMergeConflictReviews(), MergeConflictListView)
    return [one.subject for one in view.reviews if one.kind == "lost-list"]


def rejoin(mesh):
    phones = populate(mesh, "nas")
    mesh.join("nas", 9, rejoin=True)
    mesh.run(12_000)
    return phones


def test_restoring_host_does_not_apply_the_lists_of_its_backup(make_mesh):
    mesh = make_mesh("birch")
    phones = populate(mesh)
    file = take_backup(mesh["atlas"].broker)
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(2_000)
    atlas = restore_node_from_backup(mesh, file, mesh["atlas"].broker.creation.recovery)
    assert find_user(atlas, "photos", phones["ben"]) is None


def test_restore_raises_one_problem_and_nobody_returns_whose_removal_a_host_saw(open_mesh):
    mesh = open_mesh("birch")
    phones = populate(mesh)
    file = take_backup(mesh["atlas"].broker)
    disallow(mesh["atlas"], "ben", "photos")
    end_person(mesh["atlas"], "cleo")
    mesh.run(2_000)
    atlas = mesh.rebuild(file, mesh.take_image())
    assert [one.subject for one in list_problems(atlas, LOST)] == ["atlas"]
    assert not list_problems(atlas, "review.merge_conflict")

    add_again(mesh, "atlas", "photos")
    assert restore_lists(atlas, dry_run=True).lists[0].names == ("anna",)
    assert list_sites(atlas) == {"photos@atlas": ()}
    answer = restore_lists(atlas)
    assert [(one.site, one.has_service) for one in answer.lists] == [
        ("photos@atlas", True),
        ("wiki@atlas", False),
    ]
    assert [find_user(atlas, "photos", phone) for phone in phones.values()] == ["anna", None, None]
    assert len(list_problems(atlas, LOST)) == 1
    add_service(mesh, "atlas", "wiki")
    assert restore_lists(atlas).changed
    assert (list_problems(atlas, LOST), list_reviewed(atlas)) == ([], [])
    assert not restore_lists(atlas, "photos", "wiki").changed


@pytest.mark.parametrize("is_list_lost", [False, True])
def test_new_list_after_a_restore_lacks_whom_the_backup_does_not_know_removed(
    open_mesh, is_list_lost
):
    mesh = open_mesh("birch")
    populate(mesh)
    label = "notes" if is_list_lost else "photos"
    file = take_backup(mesh["atlas"].broker)
    if is_list_lost:
        add_site(mesh, "atlas", label, *PEOPLE)
    disallow(mesh["atlas"], "ben", label)
    mesh.run(2_000)
    atlas = mesh.rebuild(file, mesh.take_image())
    add_site(mesh, "atlas", label, *PEOPLE)
    assert list_sites(atlas)[f"{label}@atlas"] == (() if is_list_lost else ("anna", "cleo"))


def test_removal_that_a_host_reports_late_also_ends_the_entry_on_a_new_list(open_mesh):
    mesh = open_mesh("birch")
    populate(mesh)
    file = take_backup(mesh["atlas"].broker)
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(2_000)
    mesh["birch"].down = True
    atlas = mesh.restore(file, mesh.take_image())
    mesh.wait_until_serving(atlas)
    add_site(mesh, "atlas", "photos", *PEOPLE)
    assert list_sites(atlas) == {"photos@atlas": PEOPLE}
    mesh.has_mdns = True
    mesh["birch"].down = False
    mesh.run(120_000, until=lambda: list_sites(atlas) == {"photos@atlas": ("anna", "cleo")})
    assert list_sites(atlas) == {"photos@atlas": ("anna", "cleo")}


def test_silent_host_needs_force_and_its_removal_still_applies_later(open_mesh):
    mesh = open_mesh("birch", "cedar")
    populate(mesh)
    file = take_backup(mesh["atlas"].broker)
    mesh["cedar"].down = True
    disallow(mesh["atlas"], "ben", "photos")
    mesh.run(2_000)
    mesh["birch"].down = True
    mesh["cedar"].down = False
    mesh.partition("atlas", "cedar")
    image = mesh.take_image()
    atlas = mesh.restore(file, image)
    mesh.cuts.clear()
    mesh.wait_until_serving(atlas)
    add_again(mesh, "atlas", "photos")
    assert restore_lists(atlas, dry_run=True).unreported == ("birch",)
    with pytest.raises(errors.WithheldError, match="birch"):
        restore_lists(atlas)
    restore_lists(atlas, force=True)
    assert list_sites(atlas) == {"photos@atlas": PEOPLE}
    mesh.has_mdns = True
    mesh["birch"].down = False
    mesh.run(180_000, until=lambda: list_sites(atlas) == {"photos@atlas": ("anna", "cleo")})
    add_again(mesh, "atlas", "wiki")
    assert restore_lists(atlas).unreported == ()


@pytest.mark.parametrize("successor_did", ["restore", "allow", "nothing"])
def test_reclaim_names_its_lists_and_keeps_the_successors_removals(open_mesh, successor_did):
    mesh = open_mesh("birch")
    populate(mesh)
    spare = mesh.rebuild(take_backup(mesh["atlas"].broker), mesh.take_image())
    mesh.boot(OLD)
    mesh.run(60_000, until=lambda: is_fenced(mesh) and mesh.follows("birch", "atlas"))
    add_again(mesh, "atlas", "photos")
    if successor_did == "restore":
        restore_lists(spare)
    elif successor_did == "allow":
        allow(spare, "ben", "photos")
    disallow(spare, "ben", "photos")
    end_person(spare, "cleo")
    mesh.run(2_000)
    spare.down = True

    view = mesh.reclaim()
    atlas = mesh[OLD]
    assert list_former(atlas) == {"photos": ("anna",), "wiki": ("anna",)}
    assert (view.lists, view.steps[-1].command) == (
        ("photos", "wiki"),
        "certmesh person restore-lists",
    )
    assert len(list_problems(atlas, LOST)) == 1
    for label in view.lists:
        add_service(mesh, "atlas", label)
    restore_lists(atlas)
    assert list_sites(atlas) == {"photos@atlas": ("anna",), "wiki@atlas": ("anna",)}
    assert not list_problems(atlas, LOST)


def test_rejoin_is_no_merge_conflict_and_filling_a_list_ends_it_for_good(open_mesh):
    mesh = open_mesh("nas", notify=WEBHOOK)
    rejoin(mesh)
    atlas = mesh["atlas"]
    assert [one.subject for one in list_problems(atlas, LOST)] == ["nas"]
    assert "merge.review" not in dict(list_notified_events(atlas))
    add_again(mesh, "nas", "photos", "wiki")
    allow(atlas, "ben", "photos", "wiki")
    assert not list_problems(atlas, LOST)
    mesh.run(6_000)
    disallow(atlas, "ben", "photos", "wiki")
    assert (list_problems(atlas, LOST), list_reviewed(atlas)) == ([], [])
    assert restore_lists(atlas, "photos").lists[0].names == ("anna", "cleo")


def test_problem_and_dismissal_survive_a_failover(open_mesh):
    mesh = open_mesh("birch", "nas", "oak", standby="birch")
    rejoin(mesh)
    assert restore_lists(mesh["atlas"], "wiki", dismiss=True).changed
    mesh.run(2_000)
    stop_primary_and_await_failover(mesh)
    birch = mesh["birch"]
    assert list_reviewed(birch) == ["photos@nas"]
    assert len(list_problems(birch, LOST)) == 1
    restore_lists(birch, dismiss=True)
    assert (list_problems(birch, LOST), list_sites(birch)) == ([], {})


def test_merge_keeps_a_dismissal_and_a_removal_that_the_other_primary_made(open_mesh):
    mesh = open_mesh("birch", "nas", "oak", standby="birch")
    rejoin(mesh)
    add_again(mesh, "nas", "photos")
    mesh.run(2_000)
    atlas = mesh["atlas"]
    birch = mesh["birch"]
    for side in ("atlas", "nas"):
        mesh.partition("birch", side)
        mesh.partition("oak", side)
    restore_lists(atlas, "wiki", dismiss=True)
    disallow(atlas, "ben", "photos")
    mesh.run(60_000, until=lambda: mesh.is_active_primary(birch))
    restore_lists(birch, "photos", force=True)
    assert list_sites(birch) == {"photos@nas": PEOPLE}
    mesh.cuts.clear()
    mesh.run(30_000, until=lambda: atlas.role == "standby" and mesh.lag("atlas") == 0)
    mesh.run(6_000)
    assert list_sites(birch) == {"photos@nas": ("anna", "cleo")}
    assert (list_problems(birch, LOST), list_reviewed(birch)) == ([], [])
    assert birch.broker.ledger.find_corrupt_derived_tables() == ()


def test_second_rejoin_keeps_the_list_that_was_not_put_back(open_mesh):
    mesh = open_mesh("nas")
    rejoin(mesh)
    add_again(mesh, "nas", "photos")
    mesh.join("nas", 10, rejoin=True)
    mesh.run(6_000)
    add_again(mesh, "nas", "photos")
    restore_lists(mesh["atlas"])
    assert list_sites(mesh["atlas"]) == {"photos@nas": PEOPLE}


def test_rejoin_of_a_revoked_host_reports_its_lists(open_mesh):
    mesh = open_mesh("nas")
    populate(mesh, "nas")
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("nas", "stolen", "ann"), Reply)
    assert not list_problems(mesh["atlas"], LOST)
    mesh.join("nas", 9, rejoin=True)
    assert list_reviewed(mesh["atlas"]) == ["photos@nas", "wiki@nas"]
    assert len(list_problems(mesh["atlas"], LOST)) == 1


def test_returning_list_confirms_no_certificate_that_a_lesser_token_got_meanwhile(open_mesh):
    mesh = open_mesh()
    lesser = {"operator": "token:ci", "own_guests_only": True}
    known = sign(mesh["atlas"], "kiosk", **lesser)
    add_site(mesh, "atlas", "photos", "device:kiosk")
    atlas = mesh.rebuild(take_backup(mesh["atlas"].broker), mesh.take_image())
    later = sign(atlas, "kiosk", **lesser)
    add_again(mesh, "atlas", "photos")
    restore_lists(atlas)
    verdicts = [SiteCheck(atlas).judge(leaf, "photos") for leaf in (known, later)]
    assert verdicts == ["device:kiosk", "(not-permitted)"]


def test_person_without_any_credential_stays_off(open_mesh):
    mesh = open_mesh("nas")
    rejoin(mesh)
    mesh["atlas"].ask(Service.CONSOLE, RevokeGuest("ben-phone", operator="ann"), Reply)
    add_again(mesh, "nas", "photos")
    (former,) = restore_lists(mesh["atlas"], "photos").lists
    assert (former.names, former.gone) == (("anna", "cleo"), ("ben",))


def test_list_that_ended_on_purpose_or_before_the_upgrade_raises_nothing(open_mesh, monkeypatch):
    mesh = open_mesh("nas", "oak")
    add_site(mesh, "oak", "notes", "host:atlas")
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("oak", "sold", "ann"), Reply)
    with monkeypatch.context() as released:
        released.setattr("broker.server.authority.sites.lost_lists.open_reviews", lambda *_: None)
        rejoin(mesh)
    assert not list_problems(mesh["atlas"], LOST)
    add_again(mesh, "nas", "photos")
    assert restore_lists(mesh["atlas"]).lists == ()
    assert restore_lists(mesh["atlas"], "photos").changed
