"""The dashboard's sign-in page and the trust page, in front of a real broker."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from playwright.sync_api import expect

from broker.cli.api.client import APIClient
from broker.common.errors import BadCredentialError, UnavailableError
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.console_api import DashboardLoginLink, OpenDashboardSessionBody
from broker.wire.ids import Service
from broker.wire.people.dashboard import (
    AuthenticateDashboardCertificate,
    DashboardAccess,
    DashboardGrants,
    GrantDashboardAccess,
)
from broker.wire.people.login import RoleRule
from broker.wire.people.ssh_trust import AllowedRole, SSHHostReport
from tests.support.cli.real_console import running_console
from tests.support.login.helpers import ALICE, BOB, block, enable, sign_in, sign_in_for_tls
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.mesh.ssh_helpers import make_ssh_public_key, report_ssh, sign_user
from tests.support.pages.browser import CHROMIUM, ErrorRecordingBrowserPage, launch_chromium
from workers.gateway.trust_page.server import TrustPage
from workers.shared.httpserver.routes import Caller, HTTPRequest

FITS = "document.documentElement.scrollWidth <= innerWidth"


def render_trust_page(broker: InProcessBroker) -> str:
    async def ask(request, kind, **_options):
        return broker.ask(Service.GATEWAY, request, kind)

    route = TrustPage(broker.settings, broker.paths).routes()[0]
    return asyncio.run(route.serve(HTTPRequest(Caller("")), SimpleNamespace(ask=ask))).body.decode()


def test_trust_page_has_the_laptop_commands_only_while_sign_in_is_on(make_mesh: MakeMesh) -> None:
    broker = make_mesh()["atlas"].broker
    assert "step ca bootstrap" not in render_trust_page(broker)
    enable(broker)
    options = f"--ca-url https://ca.home.internal:7646 --fingerprint {broker.ledger.mesh().pin}"
    assert f"step ca bootstrap {options} --install" in render_trust_page(broker)


def test_sign_in_inherits_no_dashboard_scope(make_mesh: MakeMesh) -> None:
    enable(atlas := make_mesh()["atlas"])
    grant = GrantDashboardAccess("alice", ("admin",), make_csr("alice"), operator="ann")
    atlas.ask(Service.CONSOLE, grant, DashboardAccess)
    leaf = sign_in_for_tls(atlas, email="alice")
    presented = AuthenticateDashboardCertificate(
        f"{leaf.serial_number:x}", compute_sha256_fingerprint(leaf.public_bytes(Encoding.DER))
    )
    with pytest.raises(BadCredentialError):
        atlas.ask(Service.CONSOLE, presented, DashboardGrants)


@pytest.mark.long
@pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed")
def test_person_is_blocked_and_unblocked_in_a_browser(make_mesh: MakeMesh, tmp_path: Path) -> None:
    atlas = make_mesh()["atlas"]
    enable(atlas, users=(RoleRule("<b>carol</b>@example.org", "ci"),))
    sign_in(atlas)
    sign_in(atlas, BOB)
    block(atlas, BOB)
    sign_user(atlas, "emergency", make_ssh_public_key())
    pins, allow = (
        (atlas.broker.ledger.mesh().pin,),
        (AllowedRole("root", "admins"), AllowedRole("deploy", "admins")),
    )
    report_ssh(atlas, SSHHostReport("served", trusts=pins, accepts_users=True, allow=allow))
    trust_page = render_trust_page(atlas.broker)
    with running_console(atlas.broker), launch_chromium() as browser:
        api = APIClient(atlas.broker.paths.api_socket, 60_000, UnavailableError("down"), "ann")
        link = api.post(
            "/v1/dashboard/open", DashboardLoginLink, OpenDashboardSessionBody(("admin",))
        )
        page = ErrorRecordingBrowserPage(browser.new_page()).page
        expect.set_options(timeout=60_000)
        page.goto(link.url)
        page.get_by_role("link", name="Settings").click()
        page.get_by_role("link", name="Sign-in", exact=True).click()
        row = page.get_by_role("row").filter(has_text=ALICE)
        expect(row).to_contain_text("root on atlas")
        expect(page.locator("#rules")).to_contain_text("<b>carol</b>")
        page.get_by_label(f"Block {ALICE}").click()
        page.get_by_label("Reason").fill("lost laptop")
        other = browser.new_page()
        other.set_content(trust_page)
        for name, shown in (("people", page), ("trust", other)):
            for width in (1280, 390):
                shown.set_viewport_size({"width": width, "height": 800})
                shown.screenshot(path=tmp_path / f"{name}-{width}.png", full_page=True)
                assert shown.evaluate(FITS), (name, width)
        page.get_by_role("button", name="Block", exact=True).click()
        expect(row).to_contain_text("lost laptop")
        page.get_by_label(f"Unblock {ALICE}").click()
        expect(row).to_contain_text("signed out")
