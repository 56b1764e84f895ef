"""People's names on the dashboard, and people who have lost their phone."""

import html
import re
from urllib.parse import quote

import pytest

from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.ids import Service
from tests.support.mesh.site_lists import allow, end_person, make_device
from tests.support.mesh.stored_people import make_stored_person
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh
from workers.console.site import people

pytestmark = pytest.mark.long
PHOTOS = "photos@nas"
THAI = "ประวิทย์ ศรีสวัสดิ์วงศ์ไพศาล"
PERSIAN = "علی\u200cرضا"  # noqa: RUF001
SORTED = ["Åsa", "Émile", "İbrahim Yılmaz", "Rene\u0301e", "Zoë", "Σοφία"]  # noqa: RUF001


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        running.add_sites(photos=443)
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


def list_people(page):
    """Leave out `op`, who is there for the test's own session."""
    return re.findall(r'<a href="/people/(?!op")[^"]*">(.*?)</a>', get_section(page, "list"))


def get_heading(page):
    return html.unescape(re.search(r"<h1>(.*?)</h1>", page)[1])


def list_devices(net):
    return [one.label for one in net.atlas.broker.ledger.list_owned_client_devices()]


def revoke(net, label):
    net.atlas.ask(Service.CONSOLE, RevokeGuest(label, "", "ann"), Ack)


def test_people_are_shown_as_typed_and_sorted_and_found_without_accents(net, admin):
    for number, name in enumerate(reversed(SORTED)):
        make_device(net.atlas, f"pixel-{number}", name)
    assert list_people(admin.open("/people")) == SORTED
    for word, index in (("σοφια", 5), ("yilmaz", 2), ("Renée", 3)):
        page = admin.open(f"/people?q={quote(word)}")
        assert (list_people(page), get_heading(page)) == ([SORTED[index]], "1 of 7 people")
    assert get_heading(admin.open(f"/people/{quote('zoë')}")) == "Zoë"


def test_pages_list_everybody_once_and_keep_the_search(net, admin, monkeypatch):
    monkeypatch.setattr(people, "ROWS_MAX", 4)
    for number, name in enumerate(SORTED):
        make_device(net.atlas, f"pixel-{number}", name)
    first = admin.open("/people?q=pixel")
    second = admin.open(html.unescape(re.search(r'href="([^"]*)" rel="next"', first)[1]))
    assert (list_people(first), list_people(second)) == (SORTED[:4], SORTED[4:])
    assert (get_heading(second), 'rel="next"' in second) == ("6 of 7 people", False)


def test_site_lists_its_people_in_order(net, admin):
    for number, name in enumerate(SORTED):
        make_device(net.atlas, f"pixel-{number}", name)
        allow(net.atlas, name, "photos")
    section = get_section(admin.open(f"/deployments/{PHOTOS}"), "protection")
    assert re.findall(r'<li><a href="/people/[^"]*">(.*?)</a>', section) == SORTED


def test_look_alike_is_refused_with_the_existing_name(net, admin):
    make_device(net.atlas, "pixel", "Zoe Smith")
    assert "Zoe Smith" in admin.open("/phone", 409, person="zoe  smith", sites=PHOTOS)
    assert list_devices(net) == ["pixel"]


def test_name_that_no_list_can_have_makes_nothing(net, admin):
    admin.open("/phone", 400, person=THAI, sites=PHOTOS)
    assert list_devices(net) == []


def test_stored_name_that_is_too_long_is_explained(net, admin):
    make_stored_person(net.atlas, "pixel", THAI)
    assert 'id="too-long"' in admin.open(f"/people/{quote(THAI)}")


def test_persian_name_keeps_its_joiner(net, admin):
    admin.open("/phone", person=PERSIAN, sites=PHOTOS)
    assert net.list_sites_of(PERSIAN) == ["photos"]
    assert list_people(admin.open("/people")) == [PERSIAN]


def test_device_is_named_after_every_letter(net, admin):
    admin.open("/phone", person=SORTED[2])
    assert list_devices(net) == ["ibrahim-yilmaz-phone"]


def test_stored_look_alikes_are_told_apart(net, admin):
    make_device(net.atlas, "pixel", "Zoe Smith")
    make_stored_person(net.atlas, "iphone", "zoe  smith")
    assert len({" ".join(one.lower().split()) for one in list_people(admin.open("/people"))}) == 2
    page = admin.open("/people/zoe%20smith")
    assert 'href="/people/zoe%20%20smith"' in page
    assert "iphone" not in get_section(page, "owned")
    assert "extra space" in get_heading(admin.open("/access/end?name=zoe++smith"))


def test_person_whose_only_phone_is_revoked_stays_until_access_ends(net, admin):
    for name in ("anna", "ben"):
        make_device(net.atlas, f"{name}-phone", name)
    revoke(net, "anna-phone")
    end_person(net.atlas, "ben")
    page = admin.open("/people")
    assert (list_people(page), "/phone?person=anna" in page) == (["anna"], True)


def test_last_site_of_a_person_without_a_phone_can_be_checked_again(net, admin):
    make_device(net.atlas, "pixel", "anna")
    allow(net.atlas, "anna", "photos")
    revoke(net, "pixel")
    assert PHOTOS in get_section(admin.open("/people/anna", shown=PHOTOS), "sites")
    admin.open("/people/anna", sites=PHOTOS)
    assert net.list_sites_of("anna") == ["photos"]


@pytest.mark.parametrize(
    ("stored", "typed"),
    [(SORTED[2], "Ibrahim Yilmaz"), ("Jürgen Groß", "Jurgen Gross"), (SORTED[3], "Renée")],
)
def test_end_access_leads_to_the_person_who_is_spelled_differently(net, admin, stored, typed):
    make_device(net.atlas, "pixel", stored)
    allow(net.atlas, stored, "photos")
    path = f"/access/end?name={quote(typed)}"
    assert "device%3Apixel" not in admin.open(path)
    for page in (admin.open(path), admin.open(path, reason="left")):
        link = re.search(r'<p id="suggested".*?href="([^"]*)">(.*?)</a>', page)
        assert link is not None
        assert link[2] == stored
    assert (list_devices(net), net.list_sites_of(stored.lower())) == (["pixel"], ["photos"])
    page = admin.open(link[1], reason="left", confirmed="device%3Apixel")
    assert 'id="suggested"' not in page
    assert (list_devices(net), net.list_sites_of(stored.lower())) == ([], [])


def test_result_says_that_a_look_alike_keeps_their_sites(net, admin):
    make_device(net.atlas, "pixel", SORTED[3])
    allow(net.atlas, SORTED[3], "photos")
    page = admin.open(f"/access/end?name={quote('Renée')}", reason="x", confirmed="device%3Apixel")
    assert "may still have" in get_heading(page)
    assert f"owned by {SORTED[3]}" in get_section(page, "ended")


@pytest.mark.parametrize("space", ["\u3000", "\u00a0"])
def test_any_space_in_a_name_is_an_ordinary_one(net, admin, space):
    typed = f"山田{space}太郎"
    admin.open("/phone", person=typed, label="pixel", sites=PHOTOS)
    assert list_people(admin.open("/people")) == ["山田 太郎"]
    assert net.list_sites_of("山田 太郎") == ["photos"]
    end_person(net.atlas, typed)
    assert (list_devices(net), net.list_sites_of("山田 太郎")) == ([], [])


@pytest.mark.parametrize("name", ["an\u200bna", PERSIAN * 9])
def test_refused_name_is_shown_without_an_escape(admin, name):
    assert "\\u200" not in admin.open("/phone", 400, person=name, label="pixel")


def test_refused_look_alike_has_a_link_to_the_existing_person(net, admin):
    make_device(net.atlas, "pixel", "Zoe Smith")
    assert 'href="/people/zoe%20smith"' in admin.open("/phone", 409, person="zoe  smith")


def test_audit_log_shows_names_as_typed(net, admin):
    make_device(net.atlas, "pixel", "Zoe Smith")
    allow(net.atlas, "Zoe Smith", "photos")
    rows = get_section(admin.open("/audit?about=zoe"), "rows")
    assert ("admits Zoe Smith" in rows, "zoe smith" in rows) == (True, False)
