"""A service's page and `cert show` say whether visitors get the application, and what to do."""

import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.root_command import root
from broker.common.errors import MeshError
from broker.wire.certificates.deployments import DeploymentReport, DetailParts
from broker.wire.certificates.guests import IssueServiceCertificate
from broker.wire.certificates.local_names import AnnouncedName, AnnouncePermission, ReportLocalNames
from broker.wire.certificates.service_page import GetService, ServiceView
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.ids import Service
from broker.wire.monitoring.checklist import ChecklistView, GetChecklist
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.site_findings import SiteFinding
from tests.support.mesh import site_lists
from tests.support.mesh.deployment_reports import issue, report
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.site_reports import report_inspection, report_tests
from tests.support.pages.site_mesh import Session, get_section, run_site_mesh

pytestmark = pytest.mark.long
WIKI = "/deployments/wiki@nas"
STOPPED = DetailParts("the application does not answer at 127.0.0.1:3000", "start the application")
REFUSING = DetailParts("the application refuses the name", "add the name to ALLOWED_HOSTS")


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def admin(net):
    return Session(net.create_login_url("admin"))


@pytest.fixture
def working(net):
    setup = ServiceSetup(backend="127.0.0.1:3000", has_list=True)
    return replace(issue(net.mesh), verdict="served", setup=setup, is_usable=True)


def break_site(working, parts):
    detail = f"{parts.cause}; {parts.hint}"
    fields = {"verdict": "waiting", "is_down": True, "is_usable": False}
    return replace(working, detail=detail, parts=parts, **fields)


def show(net, *options):
    home = str(net.atlas.broker.paths.home)
    return CliRunner().invoke(root, ["--home", home, "cert", "show", "wiki@nas", *options]).stdout


def read_verdict(admin):
    return re.search(r"<dt>Site</dt><dd><span[^>]*>(.*?)<", admin.open(WIKI))[1]


@pytest.mark.parametrize("parts", [STOPPED, REFUSING], ids=["stopped", "refusing"])
def test_unusable_site_has_its_cause_and_step_until_the_cure(net, admin, working, parts):
    report(net.mesh, break_site(working, parts))
    assert read_verdict(admin) == "not usable"
    for text in (get_section(admin.open(WIKI), "facts"), show(net), show(net, "--json")):
        assert (parts.cause in text, parts.hint in text) == (True, True)
    report(net.mesh, working)
    assert read_verdict(admin) == "usable"
    assert re.search(r"visitors +usable", show(net))


def test_offline_host_has_no_usable_site(net, admin, working):
    report(net.mesh, working)
    net.mesh["nas"].down = True
    net.mesh.run(660_000)
    assert read_verdict(admin) == "not tested"


def test_host_behind_the_primary_is_marked_and_its_site_is_untested(net, admin, working):
    net.mesh.levels["nas"] = 7
    report(net.mesh, replace(working, is_usable=False))
    assert read_verdict(admin) == "not tested"
    assert "<small>behind</small>" in admin.open("/members")
    assert "behind the primary" in admin.open("/members/nas")


def test_service_without_a_site_has_no_verdict(net, admin, working):
    report(net.mesh, replace(working, setup=ServiceSetup()))
    assert "<dt>Site</dt>" not in admin.open(WIKI)
    assert "visitors" not in show(net)


def test_way_around_a_list_is_named_for_its_own_site_only(net, admin, working):
    site_lists.start_list(net.mesh, "nas", "wiki")
    report(net.mesh, working)
    detail = "port 3000 is open to the network"
    advice = "bind it to 127.0.0.1"
    for service in ("wiki", "photos"):
        finding = SiteFinding(ProblemCode.CHECK_AVOIDABLE, service, detail, advice)
        report_inspection(net.mesh["nas"], finding, inspected=("wiki", "photos"))
        report(net.mesh, working)
        for text in (get_section(admin.open(WIKI), "protection"), show(net), show(net, "--json")):
            assert (detail in text and advice in text) == (service == "wiki")


@pytest.fixture
def bypassed(net, working):
    site_lists.start_list(net.mesh, "nas", "wiki")
    net.ports["wiki"] = 443
    report(net.mesh, working)
    net.load_lists()
    finding = SiteFinding(ProblemCode.CHECK_AVOIDABLE, "wiki", "port 3000 is open", "bind it")
    report_inspection(net.mesh["nas"], finding, inspected=("wiki",))
    entry = net.atlas.ask(Service.CONSOLE, GetService("nas", "wiki"), ServiceView).deployment
    report_tests(net.mesh["nas"], enforcing=(f"https://{entry.names[0]}",))
    report(net.mesh, replace(working, sites=()))
    net.load_lists()


@pytest.mark.usefixtures("bypassed")
def test_way_around_is_said_once_and_without_the_sites_own_name(admin):
    page = admin.open(WIKI)
    assert len(re.findall(r">[^<>]*way around", page)) == 1
    assert '">port 3000 is open' in get_section(page, "protection")


@pytest.mark.usefixtures("bypassed")
def test_ended_access_leads_to_the_site_with_a_way_around(net, admin):
    site_lists.make_device(net.atlas, "pixel", "anna")
    admin.open("/access/end?name=anna&report=person", confirmed="", reason="left")
    net.load_lists()
    shown = get_section(admin.open("/guests/pixel?report=person&name=anna"), "report")
    assert "does not check" not in shown
    assert "way around" in shown
    assert "wiki" in admin.open(re.search(r'href="(/deployments/.*?)"', shown)[1])


def test_name_conflict_names_the_other_machine(net, admin, working):
    taken = AnnouncedName("wiki", "wiki.local", "taken", "192.168.1.77")
    net.mesh["nas"].local_names = (taken.name,)
    report(net.mesh, working)
    net.mesh["nas"].ask(Service.ANNOUNCER, ReportLocalNames((taken,)), AnnouncePermission)
    report(net.mesh, working)
    page = admin.open(WIKI)
    assert "192.168.1.77" in get_section(page, "facts")
    assert 'class="headline warn"' in page


def test_waiting_service_leads_to_its_approval(net, admin):
    request = IssueServiceCertificate(
        label="wiki", csr=make_csr("wiki"), names=("docs.home.arpa",), peer=net.mesh["nas"].peer
    )
    with pytest.raises(MeshError) as pending:
        net.atlas.receive(request, RenewalAnswer)
    parts = DetailParts(pending.value.detail, pending.value.hint)
    waiting = DeploymentReport("wiki", "unknown", verdict="waiting", approval_hint=parts.hint)
    report(net.mesh, replace(waiting, detail=f"{parts.cause}; {parts.hint}", parts=parts))
    page = admin.open(WIKI)
    assert "approval approve" not in page
    card = get_section(page, "approval")
    assert "docs.home.arpa" in card
    path, anchor = re.search(r'href="(.*?)#(.*?)"', card).groups()
    assert f'id="{anchor}"' in admin.open(path)
    assert "href" not in get_section(Session(net.create_login_url("read")).open(WIKI), "approval")
    admin.open(f"/approvals/{anchor.removeprefix('request-')}/approve", method="service")
    assert not get_section(admin.open(WIKI), "approval")


def test_page_of_a_denied_service_says_so(net, admin):
    assert "Services page" in admin.open(WIKI, 404)
    request = IssueServiceCertificate(
        label="wiki", csr=make_csr("wiki"), names=("docs.home.arpa",), peer=net.mesh["nas"].peer
    )
    with pytest.raises(MeshError):
        net.atlas.receive(request, RenewalAnswer)
    admin.open(re.search(r'action="([^"]*/deny)', admin.open("/approvals"))[1], reason="no")
    page = admin.open(WIKI, 404)
    assert ("was denied" in page, "certmesh status" in page) == (True, False)


def test_first_step_is_done_only_once_the_application_answers(net, working):
    for reported, is_done in ((break_site(working, STOPPED), False), (working, True)):
        report(net.mesh, reported)
        steps = net.atlas.ask(Service.CONSOLE, GetChecklist(), ChecklistView).steps
        assert steps["service"] == is_done
