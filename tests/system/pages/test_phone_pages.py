"""A phone's link in a browser. The console and the broker are real."""

import pytest
from playwright.sync_api import expect

from tests.support.mesh.site_lists import end_person
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.site_mesh import run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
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
        running.add_sites(photos=443, wiki=8443)
        yield running


@pytest.fixture
def page(browser, net):
    """The form, filled in for anna."""
    with browser.new_context(bypass_csp=True) as context:
        page = context.new_page()
        page.goto(net.create_login_url("admin"))
        page.wait_for_url("**/")
        page.goto(f"{page.url}phone")
        page.get_by_label("Person", exact=True).fill("anna")
        page.get_by_label("photos on nas").check()
        yield page


def open_link(page):
    """Submit the form, and return a tab with the phone's page."""
    page.get_by_role("button", name="Show the QR code").click()
    phone = page.context.new_page()
    phone.goto(page.locator("#code pre").inner_text())
    page.bring_to_front()
    return phone


def check_both_widths(page, stem):
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 780})
        check_appearance(page, f"{stem}-{width}")


def test_link_is_shown_again_and_closed_on_the_persons_page(page, tmp_path):
    url = open_link(page).url
    expect(page.locator("#access")).to_contain_text("photos on nas")
    check_both_widths(page, tmp_path / "code")
    page.locator("#access").get_by_role("link", name="anna").click()
    check_both_widths(page, tmp_path / "person")
    page.get_by_role("link", name="Show the QR code of anna-phone").click()
    expect(page.locator("#code pre")).to_have_text(url)
    page.go_back()
    with page.expect_navigation():
        page.get_by_role("button", name="Close the link of anna-phone").press("Enter")
    expect(page.locator("h1")).to_have_text("anna")
    expect(page.locator("#open-links")).to_be_hidden()


def test_ending_access_withdraws_the_code_and_the_steps(net, page, tmp_path):
    phone = open_link(page)
    end_person(net.atlas, "anna")
    expect(page.locator("#progress")).to_contain_text("revoked")
    expect(page.locator("#code")).to_be_hidden()
    phone.reload()
    expect(phone.locator("h1")).to_have_text("This link no longer works")
    check_both_widths(phone, tmp_path / "ended")


def test_box_folds_the_root_away(page):
    page.get_by_label("Make the root certificate optional").check()
    steps = open_link(page).locator("section").first
    expect(steps.get_by_role("link", name="Download your certificate")).to_be_visible()
    expect(steps.get_by_text("Download the root certificate")).to_be_hidden()
    steps.get_by_text("Optional: install the root certificate").click()
    expect(steps.get_by_text("Download the root certificate")).to_be_visible()


def test_link_to_other_devices_leads_to_their_steps(page):
    phone = open_link(page)
    phone.get_by_role("link", name="Steps for another device").click()
    assert phone.locator("#android > summary").is_visible()
