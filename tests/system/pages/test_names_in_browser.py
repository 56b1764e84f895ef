"""Names in several scripts, in a browser. The console and the broker are real."""

import pytest
from playwright.sync_api import expect

from tests.support.mesh.site_lists import allow, make_device
from tests.support.mesh.stored_people import make_stored_person
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.site_mesh import run_site_mesh

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]
NAMES = ("Zoe Smith", "Renée Dubois", "Σοφία", "علی\u200cرضا")  # noqa: RUF001


def test_look_alikes_read_differently_and_fit_a_phone(make_mesh, tmp_path):
    with run_site_mesh(make_mesh) as net, launch_chromium() as browser:
        net.add_sites(photos=443)
        for number, name in enumerate(NAMES):
            make_device(net.atlas, f"pixel-{number}", name)
            allow(net.atlas, name, "photos")
        make_stored_person(net.atlas, "iphone", "zoe  smith")
        make_stored_person(net.atlas, "ipad", "rene\u0301e dubois")
        page = browser.new_context(bypass_csp=True).new_page()
        page.goto(net.create_login_url("admin"))
        page.wait_for_url("**/")
        page.goto(f"{page.url}people")
        check_both_widths(page, tmp_path / "people")
        page.get_by_role("link", name="zoe smith (with an extra space)").click()
        expect(page.locator("#look-alikes")).to_contain_text("Zoe Smith (plain spelling)")
        check_both_widths(page, tmp_path / "person")


def check_both_widths(page, stem):
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 780})
        check_appearance(page, f"{stem}-{width}")
