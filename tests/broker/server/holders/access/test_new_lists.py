"""A new list leaves out whoever was taken off a site of that name, or had their access ended."""

import pytest

from broker.common import errors
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.ids import Service
from broker.wire.people import sites
from tests.support.mesh.site_lists import (
    add_service,
    add_site,
    allow,
    disallow,
    empty_list,
    end_person,
    list_sites,
    make_device,
    start_list,
)

pytestmark = pytest.mark.long
BOTH = ("anna", "ben")


@pytest.fixture
def mesh(make_mesh):
    mesh = make_mesh("birch", "cedar")
    for name in BOTH:
        make_device(mesh["atlas"], f"{name}-phone", name)
    add_site(mesh, "birch", "photos", *BOTH)
    return mesh


def revoke(mesh, label):
    mesh["atlas"].ask(Service.CONSOLE, RevokeGuest(label, "", "ann"), Ack)


def list_names(answer):
    return tuple(visitor.name for visitor in answer.visitors)


def preview(mesh, host, label, names=BOTH, **options):
    return list_names(start_list(mesh, host, label, *names, dry_run=True, **options))


def test_removal_holds_at_sites_with_that_label_or_dns_name(mesh):
    disallow(mesh["atlas"], "ben", "photos")
    assert preview(mesh, "cedar", "wiki") == BOTH
    assert preview(mesh, "cedar", "gallery", dns_names=("photos-birch.local",)) == ("anna",)
    answer = add_site(mesh, "cedar", "photos", "anna", "Ben")
    assert (answer.is_new, answer.withdrawn) == (True, ("Ben",))
    assert list_sites(mesh["atlas"])["photos@cedar"] == ("anna",)


def test_removal_holds_at_the_name_of_another_cas_site(mesh):
    foreign = {"dns_names": ("cloud.example.org",), "adds_service": True}
    start_list(mesh, "birch", "cloud", *BOTH, **foreign)
    disallow(mesh["atlas"], "ben", "cloud")
    revoke(mesh, "cloud@birch")
    assert list_names(start_list(mesh, "cedar", "files", *BOTH, **foreign)) == ("anna",)


def test_removing_a_site_takes_nobody_off_but_forgets_no_removal(mesh):
    disallow(mesh["atlas"], "ben", "photos")
    empty_list(mesh, "birch", "photos")
    answer = start_list(mesh, "birch", "photos", *BOTH)
    assert (answer.visitors, answer.addable, answer.withdrawn) == ((), ("anna",), ("ben",))
    revoke(mesh, "photos")
    assert list_names(add_site(mesh, "birch", "photos", *BOTH)) == ("anna",)


def test_removal_from_an_emptied_list_counts(mesh):
    empty_list(mesh, "birch", "photos")
    disallow(mesh["atlas"], "ben", "photos")
    assert preview(mesh, "cedar", "photos") == ("anna",)


def test_allow_lifts_a_removal_only_where_it_applies(mesh):
    disallow(mesh["atlas"], "ben", "photos")
    add_site(mesh, "cedar", "photos")
    allow(mesh["atlas"], "ben", "photos@cedar")
    mesh.join("birch", 8, rejoin=True)
    mesh.join("cedar", 9, rejoin=True)
    assert preview(mesh, "cedar", "photos") == BOTH
    assert list_names(add_site(mesh, "birch", "photos", *BOTH)) == ("anna",)
    allow(mesh["atlas"], "ben", "photos@birch")
    assert preview(mesh, "atlas", "photos") == BOTH


def test_person_whose_access_was_ended_is_left_out_everywhere(mesh):
    end_person(mesh["atlas"], "ben")
    assert start_list(mesh, "cedar", "wiki", *BOTH, dry_run=True).withdrawn == ("ben",)
    make_device(mesh["atlas"], "new-phone", "ben")
    assert list_names(add_site(mesh, "cedar", "wiki", *BOTH)) == ("anna",)
    allow(mesh["atlas"], "ben", "wiki")
    mesh.join("cedar", 9, rejoin=True)
    assert preview(mesh, "cedar", "wiki") == BOTH
    assert preview(mesh, "cedar", "photos") == ("anna",)


def test_person_without_devices_is_not_unknown(mesh):
    revoke(mesh, "ben-phone")
    revoke(mesh, "photos")
    answer = add_site(mesh, "cedar", "wiki", *BOTH)
    assert (list_names(answer), answer.gone) == (("anna",), ("ben",))


def test_device_that_takes_over_a_label_is_left_out(mesh):
    names = ("anna", "device:kiosk")
    make_device(mesh["atlas"], "kiosk")
    allow(mesh["atlas"], "device:kiosk", "photos")
    assert preview(mesh, "cedar", "photos", names) == names
    revoke(mesh, "kiosk")
    assert preview(mesh, "cedar", "photos", names) == ("anna",)
    make_device(mesh["atlas"], "kiosk")
    assert preview(mesh, "cedar", "photos", names) == ("anna",)


def test_host_takes_people_off_only_its_own_list(mesh):
    add_service(mesh, "cedar", "photos")
    assert start_list(mesh, "cedar", "photos", take_off=("ben",)).removed == ()
    assert start_list(mesh, "birch", "photos", take_off=("ben",), dry_run=True).removed == ("ben",)
    assert list_sites(mesh["atlas"]) == {"photos@birch": BOTH}
    start_list(mesh, "birch", "photos", take_off=("ben",))
    assert list_sites(mesh["atlas"]) == {"photos@birch": ("anna",)}
    assert preview(mesh, "cedar", "photos") == ("anna",)


def test_comparison_is_bounded(mesh):
    names = tuple(map(str, range(sites.NAMES_MAX)))
    large = tuple(sites.WantedList(f"site{number}", names) for number in range(6))
    for wanted in (large, (sites.WantedList("photos"),) * 2):
        request = sites.CompareLists(lists=wanted, peer=mesh["birch"].peer)
        with pytest.raises(errors.MalformedMessageError):
            mesh["atlas"].ask(Service.GATEWAY, request, sites.ListsCompared)
