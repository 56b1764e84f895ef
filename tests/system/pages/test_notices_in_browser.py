"""The overview's problems and the failover page in a browser, with a real console and broker."""

import pytest
from playwright.sync_api import expect

from broker.wire.base import Reply
from broker.wire.ids import Service
from broker.wire.processes.liveness import WorkerHeartbeat
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.site_mesh import run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]


def check_both_widths(page, stem):
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 780})
        check_appearance(page, f"{stem}-{width}")


def test_new_standby_is_not_offered_again_and_a_reload_shows_how_to_hand_over(make_mesh, tmp_path):
    with run_site_mesh(make_mesh) as net, launch_chromium() as browser:
        page = browser.new_page(bypass_csp=True)
        page.goto(net.create_login_url("admin"))
        page.wait_for_url("**/")
        failure = WorkerHeartbeat(1, 60_000, last_error="webhook: connection refused")
        net.atlas.ask(Service.NOTIFY, failure, Reply)
        page.reload()
        expect(page.locator("#problems")).to_contain_text("alerts are not reaching")
        page.get_by_text("Underlying error").click()
        expect(page.get_by_text("webhook: connection refused")).to_be_visible()
        check_both_widths(page, tmp_path / "overview")

        page.goto(f"{page.url}continuity")
        page.get_by_label("Host").select_option("nas")
        with page.expect_navigation():
            page.get_by_role("button", name="Give it the CA key").click()
        expect(page.locator("#add-standby")).to_contain_text("Every host is in the failover order")
        page.goto("about:blank")  # the page's live updates must not meet the simulation
        net.mesh.run(10_000)
        page.go_back()
        page.reload()
        expect(page.locator("#handover")).to_contain_text("certmesh standby promote on nas")
        check_both_widths(page, tmp_path / "failover")
