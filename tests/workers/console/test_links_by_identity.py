"""A device or host keeps its page when its name passes to another, and a stale form hits nobody."""

import html
import re

import pytest

from broker.common.errors import ConflictError, NotFoundError
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.site_lists import make_device
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh
from workers.console.site import guests

pytestmark = pytest.mark.long


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


def find_link(page, text):
    return html.unescape(re.search(rf'href="([^"]*)"[^>]*>{text}<', page)[1])


def read_form(page, path):
    """Return the action and the hidden fields of the first form that posts to this path."""
    found = re.search(rf'action="({path}(?:\?[^"]*)?)"(.*?)</form>', page, re.DOTALL)
    fields = re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', found[2])
    return html.unescape(found[1]), dict(fields)


def revoke_phone(net, **options):
    net.atlas.ask(Service.CONSOLE, RevokeGuest("pixel", "lost", "ann", **options), Ack)


def revoke_nas(net):
    net.atlas.ask(Service.CONSOLE, RevokeMember("nas", "lost", "ann"), RevocationAnswer)


def replace_nas(net):
    revoke_nas(net)
    net.mesh.run(2_000)
    net.mesh.join("nas", 9, rejoin=True)


@pytest.mark.parametrize("listing", ["/guests?revoked=true", "/certificates?state=revoked"])
def test_revoked_phone_keeps_its_page(net, admin, listing):
    make_device(net.atlas, "pixel", "anna")
    revoke_phone(net)
    make_device(net.atlas, "pixel", "ben")
    page = admin.open(find_link(admin.open(listing), "pixel"))
    assert "Revoked" in get_section(page, "about")
    assert "/revoke" not in page
    assert "/people/anna" in get_section(page, "facts")
    for path in (find_link(page, "another device"), "/guests/pixel"):
        assert "/people/ben" in get_section(admin.open(path), "facts")


def test_lost_phone_leads_to_its_owner_and_to_a_new_phone(net, admin):
    make_device(net.atlas, "pixel", "anna")
    revoke_phone(net)
    page = admin.open("/guests/pixel")
    assert "Add a phone" in admin.open(find_link(page, "anna"))
    assert 'value="anna"' in admin.open(find_link(page, "Add a phone"))
    assert "anna" not in Session(net.create_login_url("read")).open("/guests/pixel")


def test_stale_forms_leave_the_replacement_phone_alone(net, admin):
    make_device(net.atlas, "pixel")
    page = admin.open("/guests/pixel")
    revoke_phone(net)
    make_device(net.atlas, "pixel")
    action, fields = read_form(page, "/guests/pixel/revoke")
    admin.open(action, 404, reason="lost", **fields)
    action, fields = read_form(page, "/guests/pixel")
    admin.open(action, 409, person="anna", **fields)
    ledger = net.atlas.broker.ledger
    assert not ledger.get_person(ledger.find_active_guest_by_label("pixel").guest_id)


def test_id_of_another_holder_revokes_nothing(net):
    make_device(net.atlas, "pixel")
    for guest_id in (make_device(net.atlas, "ipad"), "ab"):
        with pytest.raises(NotFoundError):
            revoke_phone(net, guest_id=guest_id)
    request = RevokeMember("other", member_id=net.mesh["nas"].peer.member_id)
    with pytest.raises(ConflictError):
        net.atlas.ask(Service.CONSOLE, request, RevocationAnswer)


@pytest.mark.parametrize("path", ["/guests/pixel", "/members/nas"])
def test_unknown_or_malformed_id_is_refused(net, admin, path):
    make_device(net.atlas, "pixel")
    admin.open(f"{path}?id=ab", 404)
    admin.open(f"{path}?id=xyz", 400)


def test_search_finds_a_revoked_host(net, admin):
    revoke_nas(net)
    listed = admin.open("/members")
    assert "/members/nas" not in get_section(listed, "hosts")
    for path in ("/members?q=nas", find_link(listed, "Show 1 revoked host")):
        found = get_section(admin.open(path), "hosts")
        assert ("/members/nas" in found, ">revoked<" in found) == (True, True)
        summary = get_section(admin.open(path), "summary")
        assert re.findall(r">(\d[^<]*)<", summary) == ["1 host matches", "1 revoked"]


def test_replaced_host_keeps_its_page(net, admin):
    link = find_link(get_section(admin.open("/members"), "hosts"), "nas")
    replace_nas(net)
    former = admin.open(link)
    assert "Revoked" in get_section(former, "about")
    for path in (find_link(former, "another host"), "/members/nas"):
        assert find_link(admin.open(path), "a host that was revoked[^<]*") == link


def test_stale_forms_leave_the_replacement_host_alone(net, admin):
    page = admin.open("/members/nas")
    replace_nas(net)
    for path, entered in (
        ("/members/nas/revoke", {"reason": "lost"}),
        ("/members/nas/owner", {"person": "anna"}),
        ("/members/nas", {"names": "files.home.arpa"}),
    ):
        action, fields = read_form(page, path)
        admin.open(action, 409, **fields, **entered)
    assert net.atlas.broker.ledger.member_by_host("nas")


def test_devices_are_paged_and_searched(net, admin, monkeypatch):
    monkeypatch.setattr(guests, "READ_SIZE", 2)
    monkeypatch.setattr(guests, "ROWS_MIN", 2)
    for label in ("ipad", "nokia", "pixel"):
        make_device(net.atlas, label)
    first = admin.open("/guests")
    assert "pixel" not in get_section(first, "list")
    for path in ("/guests" + find_link(first, "Next page"), "/guests?q=pix"):
        listed = get_section(admin.open(path), "list")
        assert ("pixel" in listed, "ipad" in listed) == (True, False)
