"""An open page withdraws a QR code whose link has died. The console and the broker are real."""

import asyncio
import re

import pytest
from playwright.sync_api import expect

from broker.cli.api.client import APIClient
from broker.common.errors import UnavailableError
from broker.wire.console_api import DashboardLoginLink, OpenDashboardSessionBody
from tests.support.cli.real_console import running_console
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.pages.browser import CHROMIUM, check_appearance, launch_chromium
from tests.support.ports import reserve_ports

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
    pytest.mark.long,
]
TIMEOUT_MS = 40_000
LOST = "This code may no longer work."


@pytest.fixture(scope="module")
def browser():
    with launch_chromium() as started:
        expect.set_options(timeout=TIMEOUT_MS)
        yield started


@pytest.fixture
def console(home):
    listen = {"enroll": "127.0.0.1:7642", "link_port": reserve_ports(1)}
    broker = InProcessBroker.create_with_new_mesh(home, listen=listen)
    with running_console(broker) as running:
        yield running, broker.paths


@pytest.fixture
def page(browser, console):
    """The page of a new link."""
    api = APIClient(console[1].api_socket, TIMEOUT_MS, UnavailableError("down"), "ann")
    login = api.post("/v1/dashboard/open", DashboardLoginLink, OpenDashboardSessionBody(("admin",)))
    with browser.new_context(viewport={"width": 390, "height": 780}, bypass_csp=True) as context:
        page = context.new_page()
        page.goto(login.url)
        page.wait_for_url("**/")
        page.goto(f"{page.url}phone?person=emil")
        page.get_by_role("button", name="Show the QR code").click()
        expect_live_code(page)
        yield page


def run_in_console(console, work):
    service = console[0]
    asyncio.run_coroutine_threadsafe(work(service), service.server._loop).result(TIMEOUT_MS / 1000)


def expect_live_code(page):
    expect(page.locator(".headline:visible > :first-child")).to_have_text(
        "Scan this with emil-phone"
    )
    expect(page.locator("#code img")).to_have_css("filter", "none")


def expect_dead_code(page, headline):
    expect(page.locator(".headline:visible > :first-child")).to_have_text(headline)
    expect(page.locator("#code img")).to_have_css("filter", re.compile("blur"))
    assert not re.search("more min|http://", page.inner_text("main"))


@pytest.mark.parametrize("width", [390, 1280])
def test_code_is_withdrawn_when_the_node_stops(page, console, tmp_path, width):
    page.set_viewport_size({"width": width, "height": 780})
    # A refresh that is in flight during a stop may be told, correctly, that the link has ended.
    run_in_console(console, lambda service: service._dashboard.close())
    run_in_console(console, lambda service: service.close())
    expect_dead_code(page, LOST)
    expect(page.locator("#password")).to_be_visible()
    check_appearance(page, tmp_path / f"lost-{width}")


def test_code_is_withdrawn_while_the_network_drops_requests(page):
    waiting = []
    page.route("**/phone/*", lambda route: waiting.append(route))  # noqa: PLW0108 (no built-in)
    expect_dead_code(page, LOST)
    page.unroute("**/phone/*")
    expect_live_code(page)
    expect(page.locator("#stream")).to_have_text("live")


def test_code_is_dead_once_the_node_has_forgotten_it(page, console, tmp_path):
    """A login by certificate outlasts a restart, but a link does not."""

    async def forget_links(service):
        links, service._links = service._links, None
        await links.close()

    run_in_console(console, forget_links)
    expect_dead_code(page, "This code no longer works.")
    check_appearance(page, tmp_path / "gone")
    page.get_by_role("link", name="The page of emil-phone").click()
    expect(page.locator("h1")).to_contain_text("emil-phone")


def test_expired_code_disappears_even_if_its_button_has_the_focus(page, console):
    page.get_by_role("button", name="Close the link").focus()
    run_in_console(console, lambda service: service._links.close())
    expect(page.locator(".headline:visible > :first-child")).to_have_text("Nobody used the link.")
    expect(page.locator("#code")).to_be_hidden()
