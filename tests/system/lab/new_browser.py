"""Visit sites in a new Chromium profile, before and after it trusts the mesh's root CA.

Usage, on a lab host: `python -m tests.system.lab.new_browser HOME TRUST_PAGE SITE...`.

Chromium starts with an empty profile, at phone width and without scripts. It visits the test link
and the sites before and after the root from the trust page is imported. The result is JSON.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import BrowserContext, Error

from tests.support.pages.browser import launch_chromium


@contextmanager
def open_browser() -> Iterator[BrowserContext]:
    with launch_chromium() as browser:
        yield browser.new_context(viewport={"width": 390, "height": 800}, java_script_enabled=False)


def visit(browser: BrowserContext, url: str) -> str:
    """Return the page's text, or Chromium's error code."""
    page = browser.new_page()
    try:
        page.goto(url)
    except Error as error:
        return "".join(re.findall(r"ERR_\w+", error.message)[:1]) or error.message
    return page.inner_text("body").strip()


def main(home: Path, trust_page: str, sites: list[str]) -> dict[str, object]:
    store, root = home / ".pki" / "nssdb", home / "root.pem"
    store.mkdir(parents=True)
    os.environ.update(HOME=str(home), XDG_CONFIG_HOME="", XDG_DATA_HOME="")
    certutil = ["certutil", "-d", f"sql:{store}"]
    subprocess.run([*certutil, "-N", "--empty-password"], check=True)
    with open_browser() as browser:
        page = browser.new_page()
        page.goto(trust_page)
        with page.expect_download() as download:
            page.get_by_role("link", name="Download the root certificate").click()
        download.value.save_as(root)
        width = page.evaluate("document.documentElement.scrollWidth")
        urls = [str(page.get_attribute("#test", "href")), *sites]
        before = {url: visit(browser, url) for url in urls}
    # Chromium's own import dialog writes to the same database.
    subprocess.run([*certutil, "-A", "-n", "mesh", "-t", "C,,", "-i", root], check=True)
    with open_browser() as browser:
        after = {url: visit(browser, url) for url in urls}
    subprocess.run([*certutil, "-D", "-n", "mesh"], check=True)
    return {"download": root.read_text(), "page_width": width, "before": before, "after": after}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(main(Path(sys.argv[1]), sys.argv[2], sys.argv[3:])))
