"""The pages about the sites' lists in a browser. The console and the broker are real."""

import pytest
from playwright.sync_api import expect

from tests.support.mesh.site_lists import allow, disallow, end_person, make_device
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.site_mesh import run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]
TIMEOUT_MS = 40_000
LABELS = (
    *("photos", "wiki", "git", "music", "films", "books", "notes", "mail", "chat", "files"),
    *("budget", "recipes", "tasks", "scans", "cameras", "heating", "printer", "backups", "maps"),
    "invoices-of-the-northern-branch-office",
)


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
def log_in(browser, net):
    def log_in(**options):
        context = browser.new_context(bypass_csp=True, **options)
        contexts.append(context)
        page = context.new_page()
        page.goto(net.create_login_url("admin"))
        page.wait_for_url("**/")
        return page, page.url.rstrip("/")

    contexts = []
    yield log_in
    for context in contexts:
        context.close()


def check_both_widths(page, stem):
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 780})
        check_appearance(page, f"{stem}-{width}")


def test_person_is_added_and_taken_off_without_javascript(net, log_in):
    net.add_sites(photos=443, wiki=8443)
    page, origin = log_in(java_script_enabled=False)
    page.goto(f"{origin}/phone")
    page.get_by_label("Person", exact=True).fill("anna")
    page.get_by_label("photos on nas").check()
    page.get_by_role("button", name="Show the QR code").click()
    page.goto(page.locator("#code pre").inner_text())
    expect(page.locator("#sites a")).to_have_text(["photos-nas.local"])
    page.goto(f"{origin}/people/anna")
    page.get_by_label("photos on nas").uncheck()
    page.get_by_label("wiki on nas").check()
    page.get_by_role("button", name="Save sites").click()
    expect(page.locator("#saved")).to_contain_text("photos on nas")
    assert net.list_sites_of("anna") == ["wiki"]


def test_live_update_keeps_unsaved_boxes_and_saving_puts_nobody_back(net, log_in):
    net.add_sites(photos=443, wiki=8443)
    make_device(net.atlas, "pixel", "anna")
    allow(net.atlas, "anna", "photos")
    page, origin = log_in()
    page.goto(f"{origin}/people/anna")
    page.get_by_label("wiki on nas").check()
    page.locator("h1").click()
    disallow(net.atlas, "anna", "photos")
    make_device(net.atlas, "ipad", "anna")
    page.evaluate("refreshSoon()")
    expect(page.locator("#owned")).to_contain_text("ipad")
    with page.expect_navigation():
        page.get_by_role("button", name="Save sites").click()
    assert net.list_sites_of("anna") == ["wiki"]


def test_pages_without_a_site_have_no_boxes(net, log_in, tmp_path):
    make_device(net.atlas, "pixel", "anna")
    page, origin = log_in()
    for path in ("people", "people/anna", "phone"):
        page.goto(f"{origin}/{path}")
        expect(page.locator("input[name=sites]")).to_have_count(0)
        check_both_widths(page, tmp_path / path.replace("/", "-"))


def test_pages_with_twenty_sites_fit_and_are_accessible(net, log_in, tmp_path):
    net.add_sites(**{label: 443 if number % 3 else 8443 for number, label in enumerate(LABELS)})
    for label, person in (("pixel", "anna"), ("iphone", "ben"), ("old", "cleo")):
        make_device(net.atlas, label, person)
    make_device(net.atlas, "ipad", "anna", own_guests_only=True)
    allow(net.atlas, "anna", *LABELS)
    for name in ("ben", "cleo", "device:pixel"):
        allow(net.atlas, name, "photos")
    end_person(net.atlas, "cleo")
    net.load_lists()
    page, origin = log_in()
    for path in ("people", "deployments/photos@nas", "access/end?name=ben"):
        page.goto(f"{origin}/{path}")
        check_both_widths(page, tmp_path / path.partition("/")[0])
    page.get_by_label("Reason").fill("left")
    page.get_by_role("button", name="End access").click()
    check_both_widths(page, tmp_path / "ended")

    page.goto(f"{origin}/people/anna")
    page.get_by_label("photos on nas").uncheck()
    page.get_by_role("button", name="Save sites").click()
    expect(page.locator("#saved .tag")).to_have_text("pending")
    check_both_widths(page, tmp_path / "person")
    net.load_lists()
    expect(page.locator("#saved .tag")).to_have_text("enforced")

    page.goto(f"{origin}/phone")
    page.get_by_label("Person", exact=True).fill("anna")
    for box in page.get_by_role("checkbox").all():
        box.check()
    page.get_by_role("button", name="Show the QR code").click()
    expect(page.get_by_role("alert")).to_contain_text("anna")
    check_both_widths(page, tmp_path / "exists")
    page.get_by_label("Person", exact=True).fill("cleo")
    page.get_by_role("button", name="Show the QR code").click()
    check_both_widths(page, tmp_path / "namesake")
    page.get_by_role("button", name="Let cleo in").click()
    page.goto(page.locator("#code pre").inner_text())
    expect(page.locator("#sites a")).to_have_count(len(LABELS))
    check_both_widths(page, tmp_path / "link")
