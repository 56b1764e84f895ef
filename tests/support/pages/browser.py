"""Launches the system Chromium and records problems on a page."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, BrowserContext, BrowserType, Page, Request, sync_playwright

from tests.support.services.third_party_programs import DOWNLOAD_DIR

AXE = DOWNLOAD_DIR / "axe.min.js"
CHROMIUM = shutil.which("chromium") or ""


@contextmanager
def launch_chromium(program: str | Path = CHROMIUM) -> Iterator[Browser]:
    """Launch the system Chromium, or a script that wraps it."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program)
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def launch_chromium_with_certificate(
    home: Path, root: Path, pkcs12: Path, password: str, *arguments: str
) -> Iterator[BrowserContext]:
    with sync_playwright() as playwright:
        files = (home, root, pkcs12, password)
        with closing(launch_profile(playwright.chromium, CHROMIUM, *files, *arguments)) as context:
            yield context


def launch_profile(
    chromium: BrowserType,
    program: str | Path,
    home: Path,
    root: Path,
    pkcs12: Path,
    password: str,
    *arguments: str,
) -> BrowserContext:
    """Launch Chromium in a new `home`, after importing a root and a client certificate.

    It presents the certificate to any site that asks, like a user who has chosen it before.
    """
    store, profile = home / ".pki" / "nssdb", home / "profile"
    store.mkdir(parents=True)
    for command in (
        ("certutil", "-N", "--empty-password"),
        ("certutil", "-A", "-n", "mesh", "-t", "C,,", "-i", root),
        ("pk12util", "-i", pkcs12, "-W", password),
    ):
        subprocess.run([*command, "-d", f"sql:{store}"], check=True, capture_output=True)
    exceptions = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
    (profile / "Default").mkdir(parents=True)
    (profile / "Default" / "Preferences").write_text(
        json.dumps({"profile": {"content_settings": {"exceptions": exceptions}}})
    )
    environment = {**os.environ, "HOME": str(home), "XDG_CONFIG_HOME": "", "XDG_DATA_HOME": ""}
    return chromium.launch_persistent_context(
        profile, executable_path=program, env=environment, args=arguments
    )


def write_chromium_wrapper(path: Path, network_namespace: Path) -> Path:
    """Write a program that starts Chromium on a lab host's network."""
    path.write_text(f'#!/bin/sh\nexec nsenter --net={network_namespace} {CHROMIUM} "$@"\n')
    path.chmod(0o755)
    return path


def check_appearance(page: Page, stem: Path) -> None:
    """Save a picture in each theme. Fail if it scrolls sideways, or axe-core objects seriously."""
    if not AXE.exists():
        pytest.skip("axe-core is not installed (try make services)")
    page.wait_for_load_state()
    page.evaluate(AXE.read_text())
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=f"{stem}-{scheme}.png", full_page=True)
        faults = page.evaluate("async () => (await axe.run()).violations")
        serious = (one for one in faults if one["impact"] in {"serious", "critical"})
        assert [(one["id"], one["nodes"][0]["html"]) for one in serious] == [], (stem, scheme)
    assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"]


class ErrorRecordingBrowserPage:
    """A browser page that records console errors, warnings and requests to external hosts."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.problems: list[str] = []
        page.on("console", self._on_console_message)
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on("request", self._on_request)

    def _on_console_message(self, message: Any) -> None:
        if message.type in ("error", "warning"):
            self.problems.append(message.text)

    def _on_request(self, request: Request) -> None:
        if not request.url.startswith(
            ("http://127.0.0.1:", "https://127.0.0.1:", "data:", "blob:")
        ):
            self.problems.append(f"external request to {request.url}")
