"""`make pictures`: takes dashboard screenshots of a real mesh for docs/images.

Given a directory and optional page paths, it instead saves full-page screenshots of the sample mesh
there for visual review, in light and dark themes and at wide and narrow sizes.
"""

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, Protocol

from PIL import Image
from playwright.sync_api import Browser, Page

from contrib.generate.demo_mesh_for_screenshots import running_demo_mesh
from tests.support.pages.browser import launch_chromium
from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server

IMAGES = Path(__file__).parents[2] / "docs" / "images"
WIDE = (1366, 900)
NARROW = (390, 780)
PAGES = (
    *("/", "/certificates", "/guests", "/processes", "/approvals", "/continuity"),
    *(
        "/deployments",
        "/deployments/postfix@mail",
        "/people",
        "/people/ann",
        "/phone",
        "/members",
        "/ssh",
        "/alerts",
        "/hooks",
        "/audit",
        "/settings",
        "/members/pi-4",
        "/guests/printer",
        "/invites",
        "/issue",
        "/trust",
        "/processes/heartbeat",
    ),
    *("/settings/policy", "/settings/policy?leaf_lifetime=20d&networks=-"),
)
PALETTE_SIZE = 256
"""A palette cuts the file to a third of its size with no visible loss."""

Scheme = Literal["light", "dark"]


class Dashboard(Protocol):
    """A dashboard that can create login links."""

    def create_login_link(self) -> str:
        """Return a new login link."""
        ...


@contextmanager
def logged_in_page(
    browser: Browser, site: Dashboard, size: tuple[int, int], scheme: Scheme
) -> Iterator[Page]:
    """Open a browser window of the given size and log in."""
    viewport = {"width": size[0], "height": size[1]}
    context = browser.new_context(viewport=viewport, color_scheme=scheme)  # type: ignore[arg-type]  # a TypedDict
    try:
        page = context.new_page()
        page.goto(site.create_login_link())
        page.get_by_text("live", exact=True).wait_for()
        yield page
    finally:
        context.close()


def take_screenshot(page: Page, path: str, to: Path, *, full_page: bool = False) -> None:
    """Take a screenshot of one page and reduce its file size."""
    page.goto(page.evaluate("location.origin") + path)
    page.get_by_text("live", exact=True).wait_for()
    page.evaluate("replaceRegion = () => {}; null")  # a live update would undo the changes below
    # Hide the account name and temporary directories so that the screenshots are reproducible.
    page.locator(".who").evaluate("place => { place.textContent = 'ann' }")
    page.locator("td small").evaluate_all(
        r"""places => places.forEach(place => {
            place.textContent = place.textContent
                .replace(/^\S*\/cm-hosts-\w+\/\w+/, "/var/lib/certmesh")
                .replace(/^\S*\/tls-\w+/, "/srv/tls");
        })"""
    )
    page.screenshot(path=to, full_page=full_page)
    with Image.open(to) as picture:
        picture.convert("RGB").quantize(PALETTE_SIZE, dither=Image.Dither.NONE).save(
            to, optimize=True
        )


def _take_docs_screenshots(browser: Browser, site: Dashboard) -> None:
    IMAGES.mkdir(exist_ok=True)
    with logged_in_page(browser, site, WIDE, "light") as page:
        take_screenshot(page, "/approvals", IMAGES / "dashboard-approvals-wide.png")
        # The request and the first steps would push the services off the overview.
        page.get_by_text("Deny…").click()
        page.get_by_label("Reason").fill("not ours")
        page.get_by_role("button", name="Deny", exact=True).click()
        page.goto(page.evaluate("location.origin"))
        page.get_by_role("button", name="Dismiss").click()
        page.wait_for_load_state()
        for path, name in (
            ("/", "mesh"),
            ("/certificates", "certificates"),
            ("/members/pi", "host"),
        ):
            take_screenshot(page, path, IMAGES / f"dashboard-{name}-wide.png")
    with logged_in_page(browser, site, WIDE, "dark") as page:
        take_screenshot(page, "/", IMAGES / "dashboard-mesh-dark.png")
    with logged_in_page(browser, site, NARROW, "light") as page:
        take_screenshot(page, "/", IMAGES / "dashboard-mesh-narrow.png")


def _take_review_screenshots(
    browser: Browser, site: RunningDashboard, to: Path, paths: Sequence[str]
) -> None:
    to.mkdir(exist_ok=True)
    schemes: tuple[Scheme, ...] = ("light", "dark")
    for scheme in schemes:
        for size in (WIDE, NARROW):
            with logged_in_page(browser, site, size, scheme) as page:
                for path in paths:
                    name = re.sub(r"[^\w-]+", "-", path.strip("/")) or "mesh"
                    take_screenshot(
                        page, path, to / f"{name}-{scheme}-{size[0]}.png", full_page=True
                    )


if __name__ == "__main__":
    if len(sys.argv) > 1:
        with run_test_dashboard_server() as site, launch_chromium() as browser:
            _take_review_screenshots(browser, site, Path(sys.argv[1]), sys.argv[2:] or PAGES)
    else:
        with running_demo_mesh() as mesh, launch_chromium() as browser:
            _take_docs_screenshots(browser, mesh)
