"""**Add a person**, and the sites on the page that their phone gets."""

import re
import urllib.request

import pytest

from broker.wire.base import Ack
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.ids import Service
from tests.support.mesh import deployment_reports
from tests.support.mesh.site_lists import allow, end_person, make_device
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh

pytestmark = pytest.mark.long
PHOTOS = "photos@nas"
WIKI = "wiki@nas"


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        running.add_sites(photos=443, wiki=8443)
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


def list_links(session, code_page, status=200):
    url = re.search(r"<pre>(.*?)</pre>", get_section(code_page, "code"))[1]
    return re.findall(r'href="(.*?)"', get_section(session.open(url, status), "sites"))


def has_device(net, label):
    return net.atlas.broker.ledger.find_active_guest_by_label(label) is not None


def revoke(net, label):
    net.atlas.ask(Service.CONSOLE, RevokeGuest(label, "", "ann"), Ack)


def test_each_phone_gets_links_to_the_sites_of_its_owner(admin):
    anna = admin.open("/phone", person=" Anna", sites=PHOTOS)
    ben = admin.open("/phone", person="ben", sites=WIKI)
    assert list_links(admin, anna) == ["https://photos-nas.local/"]
    assert list_links(admin, ben) == ["https://wiki-nas.local:8443/"]
    assert list_links(admin, admin.open("/phone", person="cleo")) == []


def test_link_to_an_untested_site_has_the_probed_port(net, admin):
    deployment_reports.report(
        net.mesh, DeploymentReport("wiki", "served", probes=("tcp://localhost:9443",))
    )
    code = admin.open("/phone", person="ben", sites=WIKI)
    assert list_links(admin, code) == ["https://wiki-nas.local:9443/"]


def test_link_shows_no_sites_once_its_label_is_another_device(net, admin):
    code = admin.open("/phone", person="anna", label="pixel")
    revoke(net, "pixel")
    make_device(net.atlas, "pixel", "ben")
    allow(net.atlas, "ben", "wiki")
    assert list_links(admin, code, 409) == []


def test_sites_outlast_an_unused_link(admin):
    admin.open("/phone", person="anna", sites=PHOTOS)
    admin.open(admin.path, close="")
    code = admin.open("/phone?person=anna", person="anna")
    assert list_links(admin, code) == ["https://photos-nas.local/"]


@pytest.mark.parametrize("has_only_sites", [False, True])
def test_existing_person_gets_nothing(net, admin, has_only_sites):
    make_device(net.atlas, "pixel", "anna")
    if has_only_sites:
        allow(net.atlas, "anna", "photos")
        revoke(net, "pixel")
    page = admin.open("/phone", 409, person="Anna ", sites=WIKI)
    assert ('href="/people/anna"' in page, f'value="{WIKI}" checked' in page) == (True, True)
    assert (has_device(net, "anna-phone"), "wiki" in net.list_sites_of("anna")) == (False, False)


def test_replacement_takes_the_old_label_and_the_sites(net, admin):
    make_device(net.atlas, "pixel", "anna")
    allow(net.atlas, "anna", "wiki")
    revoke(net, "pixel")
    code = admin.open("/phone?person=anna", person="anna", label="pixel")
    assert 'class="warnings"' not in code
    assert list_links(admin, code) == ["https://wiki-nas.local:8443/"]


def test_namesake_is_asked_about_before_the_code_is_shown(net, admin):
    make_device(net.atlas, "pixel", "anna")
    allow(net.atlas, "anna", "photos")
    end_person(net.atlas, "anna")
    assert 'name="reuse_name"' in admin.open("/phone", person="anna", sites=[PHOTOS, WIKI])
    assert net.list_sites_of("anna") == ["wiki"]
    assert len(list_links(admin, admin.open(admin.path, reuse_name="true"))) == 2


def test_refused_site_is_reported_and_the_link_is_kept(admin):
    page = admin.open("/phone", person="anna", sites="gone@nas")
    assert "no site is named" in page
    assert get_section(admin.open(re.search(r'href="(/phone/\w+)"', page)[1]), "code")


def test_name_of_a_machine_grants_it_nothing(net, admin):
    admin.open("/phone", 400, person="host:nas", label="pixel", sites=WIKI)
    assert (net.list_sites_of("member:nas"), has_device(net, "pixel")) == ([], False)


def test_only_an_admin_sees_and_checks_boxes(net, admin):
    inviter = Session(net.create_login_url("invite"))
    assert (PHOTOS in admin.open("/phone"), "photos" in inviter.open("/phone")) == (True, False)
    inviter.open("/phone", 403, person="anna", sites=PHOTOS)
    assert (net.list_sites_of("anna"), has_device(net, "anna-phone")) == ([], False)


def test_code_warns_of_a_label_that_was_somebody_elses(net, admin):
    make_device(net.atlas, "pixel", "anna")
    revoke(net, "pixel")
    code = admin.open("/phone", person="ben", label="pixel")
    assert 'class="warnings"' in get_section(code, "progress")


@pytest.mark.parametrize(
    ("scope", "path"),
    [("invite", "/invites"), ("approve", "/approvals"), ("audit", "/audit"), ("read", "/")],
)
def test_session_lands_on_a_page_that_it_may_use(net, scope, path):
    with urllib.request.build_opener().open(net.create_login_url(scope)) as response:
        assert f'content="0;url={path}"' in response.read().decode()
    assert f'class="brand" href="{path}"' in Session(net.create_login_url(scope)).open(path)


def test_inviter_is_offered_only_a_phone_that_it_may_add(net):
    inviter = Session(net.create_login_url("invite"))
    make_device(net.atlas, "pixel", "anna")
    assert "/phone?person=anna" in inviter.open("/phone", 409, person="anna")
    allow(net.atlas, "anna", "photos")
    page = inviter.open("/phone", 409, person="Anna")
    assert ("/phone?person=" in page, "photos" in page) == (False, False)
