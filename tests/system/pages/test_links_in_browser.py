"""Links to revoked holders and a site's verdict in a browser, with a real console and broker."""

import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from broker.wire.certificates.deployments import DetailParts
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.site_findings import SiteFinding
from tests.support.mesh.deployment_reports import issue, report
from tests.support.mesh.site_lists import make_device, start_list
from tests.support.mesh.site_reports import report_inspection
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.site_mesh import run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]
TIMEOUT_MS = 40_000


@pytest.fixture(scope="module")
def browser():
    with launch_chromium() as started:
        expect.set_options(timeout=TIMEOUT_MS)
        yield started


@pytest.fixture
def net(make_mesh):
    with run_site_mesh(make_mesh) as running:
        yield running


@pytest.fixture
def page(browser, net):
    login_url = net.create_login_url("admin")
    with browser.new_context(bypass_csp=True, base_url=login_url) as context:
        opened = context.new_page()
        opened.goto(login_url)
        opened.wait_for_url("**/")
        yield opened


def check_both_widths(page, stem):
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 780})
        check_appearance(page, f"{stem}-{width}")


def revoke(page, name):
    page.locator("summary", has_text=f"Revoke {name}").click()
    page.get_by_label("Reason").fill("lost")
    page.get_by_role("button", name=f"Revoke {name}").click()
    expect(page.locator("#about")).to_contain_text("Revoked")


def test_lost_phone_keeps_its_page_and_leads_to_a_new_one(net, page, tmp_path):
    make_device(net.atlas, "pixel", "anna")
    page.goto("/guests/pixel")
    revoke(page, "pixel")
    make_device(net.atlas, "pixel", "anna")
    page.goto("/guests?revoked=true")
    check_both_widths(page, tmp_path / "devices")
    page.get_by_role("link", name="pixel").click()
    expect(page.locator("#about")).to_contain_text("Revoked")
    check_both_widths(page, tmp_path / "phone")
    page.get_by_role("link", name="Add a phone").click()
    expect(page.locator("[name=person]")).to_have_value("anna")


def test_revoked_host_is_found(page):
    page.goto("/members/nas")
    revoke(page, "nas")
    page.goto("/members?q=nas")
    page.locator("#hosts").get_by_role("link", name="nas").click()
    expect(page.locator("#about")).to_contain_text("Revoked")


def test_site_with_a_stopped_application_and_a_way_around(net, page, tmp_path):
    parts = DetailParts("the application does not answer at 127.0.0.1:3000", "start it")
    setup = ServiceSetup(backend="127.0.0.1:3000", has_list=True)
    served = replace(issue(net.mesh), setup=setup, parts=parts)
    for person in ("anna", "ben", "cleo"):
        make_device(net.atlas, f"{person}-phone", person)
    start_list(net.mesh, "nas", "wiki", "anna", "ben", "cleo")
    way = SiteFinding(ProblemCode.CHECK_AVOIDABLE, "wiki", "port 3000 is open", "close it")
    report_inspection(net.mesh["nas"], way, inspected=("wiki",))
    report(net.mesh, replace(served, verdict="waiting", is_down=True, detail=parts.cause))
    page.goto("/deployments/wiki@nas")
    expect(page.locator("#facts")).to_contain_text(parts.hint)
    expect(page.locator("#protection")).to_contain_text(way.detail)
    check_both_widths(page, tmp_path / "site")


def test_buttons_of_the_settings_do_not_touch(page):
    page.goto("/settings")
    for width in (1280, 360, 320):
        page.set_viewport_size({"width": width, "height": 780})
        first, second = (one.bounding_box() for one in page.locator("#door .quiet").all())
        across = second["x"] - first["x"] - first["width"]
        down = second["y"] - first["y"] - first["height"]
        assert max(across, down) >= 8, width
