"""Who sees and closes a phone's open link, and when it counts against the limit."""

import re

import pytest

from broker.cli.api.client import APIClient
from broker.common.errors import NotFoundError, UnavailableError
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.certificates.phone_link import LINKS_PATH, CreatePhoneLinkBody, PhoneLink
from broker.wire.ids import Service
from tests.support.mesh.site_lists import allow, end_person, make_device
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh
from workers.console.phone_links import server

pytestmark = pytest.mark.long


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


@pytest.fixture
def api(net):
    """The command line, under the same operator name as the sessions."""
    return APIClient(net.atlas.broker.paths.api_socket, 40_000, UnavailableError("down"), "op")


def get_url(code_page):
    return re.search(r"<pre>(.*?)</pre>", get_section(code_page, "code"))[1]


def list_open(session, path):
    return get_section(session.open(path), "open-links")


def close_first(session, path):
    action = re.search(r'action="(.*?)"', list_open(session, path))[1]
    return session.open(action, close="")


def add_and_download(session, person):
    url = get_url(session.open("/phone", person=person))
    with session._opener.open(f"{url}{person}-phone.p12") as response:
        assert response.read()
    return url


def test_maker_shows_the_code_again_from_the_persons_page(admin):
    url = get_url(admin.open("/phone", person="anna"))
    admin.open("/phone", person="ben")
    (path,) = re.findall(r'href="(.*?)"', list_open(admin, "/people/anna"))
    assert get_url(admin.open(path)) == url


def test_renewal_without_a_named_owner_is_on_the_owners_page(net, admin):
    make_device(net.atlas, "pixel", "anna")
    assert "/people/anna" in get_section(admin.open("/phone", label="pixel"), "progress")
    assert "pixel" in list_open(admin, "/people/anna")


def test_another_login_of_the_same_operator_cannot_read_the_link(net, admin, api):
    url = get_url(admin.open("/phone", person="anna"))
    other = Session(net.create_login_url("admin"))
    refusal = other.open(admin.path, 404)
    assert "only the login that made" in refusal
    assert not any(text in refusal for text in (url, "not_found", "Page not found"))
    assert "href" not in list_open(other, "/people/anna")
    with pytest.raises(NotFoundError):
        api.get(admin.path.replace("/phone", LINKS_PATH), PhoneLink)


@pytest.mark.parametrize(("scope", "path"), [("admin", "/people/anna"), ("invite", "/phone")])
def test_others_who_may_make_links_close_it(net, admin, scope, path):
    url = get_url(admin.open("/phone", person="anna"))
    admin.open("/phone", person="ben")
    other = Session(net.create_login_url(scope))
    assert "anna-phone" not in get_section(close_first(other, path), "open-links")
    assert other.path == path
    admin.open(url, 404)
    assert "ben-phone" in list_open(admin, "/phone")


def test_reader_cannot_close_it(net, admin):
    url = get_url(admin.open("/phone", person="anna"))
    Session(net.create_login_url("read")).open(admin.path, 403, close="")
    admin.open(url)


def test_link_of_a_command_is_listed_and_closed_but_not_shown(admin, api):
    link = api.post(LINKS_PATH, PhoneLink, CreatePhoneLinkBody("pixel", "anna"))
    admin.open(f"/phone/{link.link_id}", 404)
    close_first(admin, "/people/anna")
    assert api.get(f"{LINKS_PATH}/{link.link_id}", PhoneLink).url == ""


def test_seventeen_used_links_leave_room(admin):
    first, *_ = [add_and_download(admin, f"p{number}") for number in range(17)]
    admin.open(first)


def test_only_unused_links_count_and_the_refusal_lists_them(net, admin, monkeypatch):
    monkeypatch.setattr(server, "WAITING_MAX", 1)
    admin.open("/phone", person="anna")
    assert "anna-phone" in get_section(admin.open("/phone", 429, person="ben"), "open-links")
    close_first(admin, "/phone")
    admin.open("/phone", person="ben")
    end_person(net.atlas, "ben")
    admin.open("/phone", person="cleo")


def test_oldest_used_link_closes_when_there_are_too_many(admin, monkeypatch):
    monkeypatch.setattr(server, "SPENT_MAX", 1)
    waiting = get_url(admin.open("/phone", person="anna"))
    first, second, _ = (add_and_download(admin, name) for name in ("ben", "cleo", "dan"))
    for url, status in ((waiting, 200), (first, 404), (second, 200)):
        admin.open(url, status)


@pytest.mark.parametrize("revoked", ["person", "certificate"])
def test_link_for_ended_access_says_so_at_its_first_step(net, admin, revoked):
    url = get_url(admin.open("/phone", person="anna"))
    code_path = admin.path
    if revoked == "person":
        end_person(net.atlas, "anna")
    else:
        ledger = net.atlas.broker.ledger
        (row,) = ledger.guest_certificates(
            ledger.find_active_guest_by_label("anna-phone").guest_id, 9
        )
        net.atlas.ask(Service.CONSOLE, RevokeGuest("anna-phone", "", "ann", row.serial), Ack)
    for path in ("", "root.crt", "anna-phone.p12"):
        assert "has been ended" in admin.open(url + path, 409)
    code = admin.open(code_path)
    assert ("revoked" in get_section(code, "progress"), url in code) == (True, False)
    assert (get_section(code, "password"), list_open(admin, "/phone")) == ("", "")


def test_closed_link_is_not_called_revoked(admin):
    admin.open("/phone", person="anna")
    page = admin.open(f"{admin.path}?from=code", close="")
    assert "Nobody used" in get_section(page, "progress")


def test_code_names_the_person_and_only_their_sites(net, admin):
    net.add_sites(photos=443, wiki=8443)
    admin.open("/phone", person="ben", sites="wiki@nas")
    progress = get_section(admin.open("/phone", person="anna", sites="photos@nas"), "progress")
    assert ("/people/anna" in progress, "photos" in progress) == (True, True)
    assert "wiki" not in progress


def test_inviter_learns_no_site_from_the_code(net):
    net.add_sites(photos=443)
    inviter = Session(net.create_login_url("invite"))
    inviter.open("/phone", person="anna", label="pixel")
    allow(net.atlas, "device:pixel", "photos")
    progress = get_section(inviter.open(inviter.path), "progress")
    assert ("anna" in progress, "photos" in progress) == (True, False)


@pytest.mark.parametrize("box", [{}, {"optional_root": "true"}])
def test_box_makes_the_root_optional_and_outlasts_an_error(admin, box):
    refused = admin.open("/phone", 400, person="anna", label="手机", **box)
    assert ("checked" in re.search(r'<input[^>]*"optional_root"[^>]*>', refused)[0]) == bool(box)
    page = admin.open(get_url(admin.open("/phone", person="anna", **box)))
    assert (page.index("root.mobileconfig") > page.index("anna-phone.p12")) == bool(box)
