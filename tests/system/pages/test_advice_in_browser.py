"""A login link, a cured failure and advice for another host in a browser, with a real console."""

import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from broker.wire.certificates.service_page import ServiceRenewalsView, TakeServiceRenewals
from broker.wire.ids import Service
from tests.support.cli.real_console import running_console
from tests.support.mesh.deployment_reports import issue, report
from tests.support.pages.browser import CHROMIUM, launch_chromium
from tests.support.pages.site_mesh import SiteMesh, run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]
BROKEN = {"state": "failed", "step": "reload", "detail": "no such unit"}


@pytest.fixture
def page():
    with launch_chromium() as browser:
        yield browser.new_page(bypass_csp=True)


def log_in(page, net):
    """Return the overview's URL, and leave it, so that no live update meets the simulation."""
    page.goto(net.create_login_url("admin"))
    page.wait_for_url("**/")
    expect(page.get_by_role("link", name="People").first).to_be_visible()
    url = page.url
    page.goto("about:blank")
    return url


def test_dashboard_on_another_loopback_address_accepts_its_login_link(make_mesh, page):
    mesh = make_mesh(listen={"enroll": "127.0.0.1:7642", "dashboard": "127.0.1.1:0"})
    with running_console(mesh["atlas"].broker):
        assert log_in(page, SiteMesh(mesh)).startswith("http://127.0.1.1:")


def test_failure_notice_goes_after_a_good_retry(make_mesh, page):
    with run_site_mesh(make_mesh) as net:
        report(net.mesh, deployed := issue(net.mesh))
        url = f"{log_in(page, net)}deployments/wiki@nas"
        page.goto(url)
        page.get_by_role("button", name="Renew now").click()
        expect(page.locator("#renewal")).to_contain_text("Waiting for nas")
        page.goto("about:blank")
        net.mesh.run(2_000)
        taken = net.mesh["nas"].ask(Service.RENEWAL, TakeServiceRenewals(), ServiceRenewalsView)
        deployed = replace(deployed, answered=taken.renewals[0].request_id)
        report(net.mesh, replace(deployed, **BROKEN))
        page.goto(url)
        expect(page.locator("#renewal")).to_contain_text("could not renew")
        page.goto("about:blank")
        report(net.mesh, replace(deployed, serial="ab"))
        page.goto(url)
        expect(page.locator("#renewal")).to_contain_text("nas has renewed it")
        expect(page.locator("main")).not_to_contain_text("could not renew")


@pytest.mark.parametrize("host", ["nas", "atlas"])
def test_only_advice_for_this_host_has_its_home(make_mesh, page, host):
    with run_site_mesh(make_mesh) as net:
        report(net.mesh, replace(issue(net.mesh, host), **BROKEN), host=host)
        page.goto(f"{log_in(page, net)}deployments/wiki@{host}")
        expect(page.locator("#problems")).to_contain_text("cert renew wiki")
        assert ("--home" in page.locator("main").inner_text()) == (host == "atlas")
