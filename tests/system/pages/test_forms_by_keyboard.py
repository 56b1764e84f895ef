"""The dashboard's forms in a browser: by keyboard, and with a reload, Back or double click."""

import pytest
from playwright.sync_api import expect

from broker.common.errors import ConflictError
from tests.support.pages import every_form
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.pages.every_form import REAL_CASES, SAMPLE_CASES, Changes

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
    pytest.mark.timeout(300),
]
TABS_MAX = 150
DESCRIBE_FOCUS = """button => {
  const focused = document.activeElement;
  const form = [...document.querySelectorAll("button")].find((b) => b.textContent === button).form;
  const isFolded = focused.matches("details:not([open]) > summary");
  if (isFolded && focused.parentElement.contains(form)) return "folded";
  if (focused.form !== form) return "";
  if (focused.matches("button")) return "button";
  return focused.labels.length ? focused.name : "unlabeled";
}"""


@pytest.fixture(scope="module")
def browser():
    with launch_chromium() as started:
        expect.set_options(timeout=40_000)
        yield started


@pytest.fixture
def page(browser):
    with browser.new_context(bypass_csp=True) as context:
        yield context.new_page()


def log_in(page, login_url):
    page.goto(login_url)
    page.wait_for_url("**/")
    return page.url.rstrip("/")


def submit_by_keyboard(page, button, typed):
    for _ in range(TABS_MAX):
        focus = page.evaluate(DESCRIBE_FOCUS, button)
        assert focus != "unlabeled", button
        if focus == "button":
            with page.expect_navigation() as navigation:
                page.keyboard.press("Enter")
            return navigation.value
        if focus == "folded":
            page.keyboard.press("Enter")
        elif focus in typed:
            page.keyboard.type(" " if focus == "sites" else typed[focus])
        page.keyboard.press("Tab")
    pytest.fail(f"Tab does not reach {button}")


@pytest.mark.parametrize("is_real", [False, True])
def test_every_form_works_by_keyboard_also_after_an_error(page, make_mesh, monkeypatch, is_real):
    changes = Changes(monkeypatch)
    run = every_form.run_real_dashboard(make_mesh) if is_real else every_form.run_sample_dashboard()
    with run as (login_url, reset):
        origin = log_in(page, login_url)
        for case in REAL_CASES if is_real else SAMPLE_CASES:
            reset()
            page.goto(origin + case.page)
            if case.typed:
                changes.watch(case.change, ConflictError("the CA says no"))
                assert submit_by_keyboard(page, case.button, case.typed).status == 409, case
                expect(page.locator("#error")).to_be_focused()
            else:
                page.keyboard.press("Tab")
                page.keyboard.press("Enter")  # Skip to content
            changes.watch(case.change)
            assert submit_by_keyboard(page, case.button, {}).ok, case
            assert changes.count == bool(case.change), case
        assert submit_by_keyboard(page, "Log out", {}).status == 401


def test_wrong_input_reload_back_and_double_click(page, make_mesh, monkeypatch, tmp_path):
    changes = Changes(monkeypatch)
    with every_form.run_real_dashboard(make_mesh) as (login_url, _reset):
        origin = log_in(page, login_url)
        page.goto(f"{origin}/invites")
        submit_by_keyboard(page, "Create invite", {"host": "nas"})
        expect(page.get_by_label("Host", exact=True)).to_be_focused()
        for width in (1280, 360):
            page.set_viewport_size({"width": width, "height": 780})
            check_appearance(page, tmp_path / f"invite-{width}")

        changes.watch("CreateInvite")
        page.goto(f"{origin}/invites")
        submit_by_keyboard(page, "Create invite", {"host": "pi"})
        invite = page.locator("pre").inner_text()
        page.reload()
        assert (page.locator("pre").inner_text(), changes.count) == (invite, 1)
        page.go_back()
        page.get_by_label("Host", exact=True).fill("tv")
        page.get_by_role("button", name="Create invite").click()
        expect(page.locator("h1")).to_have_text("Invite for tv")

        page.goto(f"{origin}/phone")
        page.get_by_label("Person", exact=True).fill("dora")
        page.get_by_role("button", name="Show the QR code").dblclick(delay=20)
        expect(page.locator("#code")).to_be_visible()

        page.goto(f"{origin}/issue")
        page.get_by_label("Device", exact=True).fill("printer")
        page.keyboard.press("Enter")
        expect(page.get_by_label("DNS names")).to_be_focused()
        expect(page.locator("label:has([name=names]) + #error")).to_be_visible()
        page.keyboard.type("printer.local")
        page.keyboard.press("Enter")
        expect(page.locator("#key")).to_be_visible()
