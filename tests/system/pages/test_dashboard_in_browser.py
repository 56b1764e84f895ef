"""Dashboard pages, tested in a real browser."""

import json
import re
from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, ViewportSize, expect

from broker.wire.certificates.guests import GetGuest, GuestProbe, GuestsView, GuestView, ListGuests
from broker.wire.certificates.inventory import (
    CertificateListEntry,
    CertificatesView,
    ListCertificates,
)
from broker.wire.certificates.local_names import AnnouncedName
from broker.wire.cluster.failover import NominateStandby
from broker.wire.console_api import HookRun
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.enrollment import CreateInvite
from broker.wire.hosts.renewal import StartHookTest
from broker.wire.hosts.roster import RevokeMember
from broker.wire.monitoring.notifications import SendTestNotification
from broker.wire.processes.watchdog import RestartProcess
from tests.support.cli.guests import PRINTER
from tests.support.cli.sample_views import NOW, sample_primary_entry, standby
from tests.support.pages.browser import (
    CHROMIUM,
    ErrorRecordingBrowserPage,
    check_appearance,
    launch_chromium,
)
from tests.support.pages.canned_broker_replies import (
    SampleMesh,
    SampleMeshSeenByMember,
    SampleMeshSeenByStandby,
    make_member_expiring_in,
)
from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server
from tests.support.pages.sample_views import (
    POLICY,
    WORDS,
    make_alerts,
    make_ca_certificate,
    make_pending_approval,
)

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
]
TIMEOUT_MS = 40_000
PHONE: ViewportSize = {"width": 390, "height": 780}
XSS_PAYLOAD = "<img src=x onerror=\"document.title='taken'\">"
PAGES = {
    "/": "2 things need attention",
    "/certificates": "14 active certificates",
    "/certificates/7a02/revoke": "Revoke this certificate",
    "/guests/printer": "printer",
    "/invites": "Invite a host",
    "/issue": "Issue a certificate",
    "/issue?way=csr": "Issue a certificate",
    "/issue?way=acme": "Issue a certificate",
    "/trust": "Trust this CA",
    "/sign-in": "Sign-in is off",
    "/people": "1 person",
    "/people/ann": "ann",
    "/phone": "Add a person",
    "/deployments/postfix@mail": "postfix",
    "/guests": "2 devices",
    "/members": "12 hosts",
    "/processes": "heartbeat is slow to respond",
    "/approvals": "is waiting to join",
    "/continuity": "Failover and backups",
    "/deployments": "1 service needs attention",
    "/ssh": "2 hosts and 1 person have SSH certificates",
    "/alerts": "Alerts go to ntfy, webhook",
    "/hooks": "mail failed on the last run",
    "/audit": "Audit log:",
    "/settings": "Hosts can join",
    "/members/pi-4": "pi-4",
    "/processes/heartbeat": "heartbeat is slow to respond",
    "/settings/policy": "Mesh policy",
}
"""A phrase from each page's headline, keyed by path."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """One browser shared by all tests, because it is slow to start."""
    with launch_chromium() as started:
        yield started


@pytest.fixture(scope="module")
def dashboard_server() -> Iterator[RunningDashboard]:
    """One dashboard server shared by all tests. Each test resets its mesh."""
    with run_test_dashboard_server() as live:
        yield live


@pytest.fixture(scope="module")
def error_recording_page(
    browser: Browser, dashboard_server: RunningDashboard
) -> Iterator[ErrorRecordingBrowserPage]:
    """A logged-in browser page."""
    context = browser.new_context()
    context.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    monitored_page = ErrorRecordingBrowserPage(context.new_page())
    monitored_page.page.goto(dashboard_server.create_login_link())
    monitored_page.page.wait_for_url("**/")
    yield monitored_page
    context.close()


@pytest.fixture
def page(
    error_recording_page: ErrorRecordingBrowserPage, dashboard_server: RunningDashboard
) -> Iterator[Page]:
    """The overview page of a fresh sample mesh. Fails the test on any browser error."""
    origin = error_recording_page.page.evaluate("location.origin")
    error_recording_page.page.goto("about:blank")  # the last test's page would go on refreshing
    dashboard_server.serve_sample_mesh(SampleMesh())
    error_recording_page.page.goto(f"{origin}/")
    yield error_recording_page.page
    assert error_recording_page.problems == []


def navigate_to_path(page: Page, path: str) -> None:
    page.goto(page.evaluate("location.origin") + path)


@pytest.mark.long
def test_every_page_loads_with_expected_headline(page: Page) -> None:
    for path, headline in PAGES.items():
        navigate_to_path(page, path)
        expect(page.locator("h1")).to_contain_text(headline)
        expect(page.locator("#tabs a")).to_have_count(6)
        expect(page.locator("#tabs [aria-current]")).to_have_count(1)
        text = page.inner_text("body")
        assert not re.findall(r"(?i)\b(?:guest|holder|deployment)s?\b", text), path


@pytest.mark.long
def test_approve_button_approves_join_request_as_operator(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/approvals")
    expect(page.locator(".words")).to_have_text(" ".join(WORDS), use_inner_text=False)
    expect(page.locator(".request")).to_contain_text("the names are allowed")
    page.get_by_role("button", name="Approve kitchen").click()
    expect(page.locator("h1")).to_have_text("No requests are waiting for approval.")
    request = dashboard_server.broker.received_requests(DecideApproval)[-1]
    assert (request.approve, request.operator) == (True, dashboard_server.operator_name)


@pytest.mark.long
def test_denying_join_request_requires_reason(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/approvals")
    page.get_by_text("Deny…").click()
    page.get_by_role("button", name="Deny", exact=True).click()
    page.get_by_label("Reason").fill("not ours")
    page.get_by_role("button", name="Deny", exact=True).click()
    expect(page.locator("h1")).to_have_text("No requests are waiting for approval.")
    request = dashboard_server.broker.received_requests(DecideApproval)[-1]
    assert (request.approve, request.reason) == (False, "not ours")


@pytest.mark.long
def test_alerts_page_names_a_failing_target_and_sends_a_test(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    dashboard_server.mesh.alerts = make_alerts("HTTP 502")
    navigate_to_path(page, "/alerts")
    expect(page.locator("h1")).to_have_text("Alerts do not reach webhook.")
    with page.expect_navigation():
        page.get_by_role("button", name="Send a test alert").click()
    (request,) = dashboard_server.broker.received_requests(SendTestNotification)
    assert (request.operator, request.target) == (dashboard_server.operator_name, "")


@pytest.mark.long
def test_revocation_updates_open_page_live(page: Page, dashboard_server: RunningDashboard) -> None:
    expect(page.locator("#stream")).to_have_text("live")
    expect(page.locator("#host-states h2")).to_have_text("12 hosts")
    dashboard_server.mesh.get_request_handlers()[RevokeMember](
        RevokeMember("wiki", "stolen", "bob")
    )
    dashboard_server.publish_roster_changed()
    expect(page.locator("#feed li").first).to_contain_text("wiki was revoked: stolen")
    expect(page.locator("#host-states h2")).to_have_text("11 hosts")


@pytest.mark.long
def test_revoking_on_the_member_page_shows_how_many_nodes_reject_the_member(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/members/wiki")
    page.get_by_text("Revoke wiki…").click()
    page.get_by_label("Reason").fill("sold")
    page.get_by_role("button", name="Revoke wiki").click()
    expect(page.locator("#about")).to_contain_text("9 of 11 hosts already reject it")
    expect(page.locator("#reach-proxies .bad a")).to_have_text("proxy")
    assert dashboard_server.broker.received_requests(RevokeMember)[-1].reason == "sold"


@pytest.mark.long
def test_process_page_shows_pending_restart_until_it_completes(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/processes")
    page.get_by_role("button", name="Restart heartbeat").click()
    expect(page.locator("#about")).to_contain_text("requested a restart")
    expect(page.locator("#log")).to_contain_text("OSError: [Errno 24] Too many open files")
    assert dashboard_server.broker.received_requests(RestartProcess)[-1] == RestartProcess(
        "heartbeat", dashboard_server.operator_name
    )
    dashboard_server.mesh.restarts.clear()
    expect(page.get_by_role("button", name="Restart heartbeat")).to_be_visible()


@pytest.mark.long
def test_restarting_the_console_process_first_warns_that_login_links_end(page: Page) -> None:
    navigate_to_path(page, "/processes")
    page.get_by_text("Restart…").nth(1).click()
    expect(page.get_by_text("with a link need a new one")).to_be_visible()
    expect(page.get_by_role("button", name="Restart console")).to_be_visible()


@pytest.mark.long
def test_hooks_page_starts_hook_test(page: Page, dashboard_server: RunningDashboard) -> None:
    navigate_to_path(page, "/settings")
    page.get_by_role("link", name="Hooks").click()
    page.wait_for_url("**/hooks")
    with page.expect_navigation(url="**/hooks"):
        page.get_by_role("button", name="Test mail").click()
    assert dashboard_server.broker.received_requests(StartHookTest) == [
        StartHookTest("mail", dashboard_server.operator_name)
    ]


@pytest.mark.long
def test_hook_output_keeps_line_breaks_and_escapes_control_characters(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    hook_run = HookRun(NOW, "mail", "issued", 0, 0.1, output="one\n\x1b[2Jtwo\n", dry_run=True)
    with dashboard_server.paths.hook_log_file.open("ab") as file:
        file.write(msgspec.json.encode(hook_run) + b"\n")
    navigate_to_path(page, "/hooks")
    run = page.locator("#runs li").first
    expect(run).to_contain_text("test")
    run.locator("summary").click()
    assert run.locator("pre").inner_text().splitlines() == ["one", "\\x1b[2Jtwo"]


@pytest.mark.long
def test_policy_form_previews_impact_before_applying_without_javascript(
    browser: Browser, page: Page, dashboard_server: RunningDashboard
) -> None:
    assert page.url
    plain = browser.new_context(java_script_enabled=False)
    no_js_page = plain.new_page()
    no_js_page.goto(dashboard_server.create_login_link())
    no_js_page.get_by_role("link", name="Settings").click()
    no_js_page.get_by_role("link", name="Change the policy").click()
    no_js_page.get_by_label("Certificate lifetime").fill("soon")
    no_js_page.get_by_role("button", name="Preview changes").click()
    expect(no_js_page.locator("h1")).to_have_text("This policy was rejected.")
    expect(no_js_page.get_by_label("Certificate lifetime")).to_have_value("soon")
    no_js_page.get_by_label("Certificate lifetime").fill("20d")
    no_js_page.get_by_label("Networks").fill("")
    no_js_page.get_by_role("button", name="Preview changes").click()
    expect(no_js_page.locator("h1")).to_have_text("1 host would no longer get new certificates.")
    assert dashboard_server.mesh.policy == POLICY
    no_js_page.get_by_role("button", name="Apply and exclude 1 host").click()
    expect(no_js_page.locator("#policy")).to_contain_text("20 d")
    assert dashboard_server.mesh.policy == replace(POLICY, leaf_lifetime_s=20 * 86_400, networks=())
    plain.close()


@pytest.mark.long
def test_live_update_preserves_text_being_typed(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/approvals")
    page.get_by_text("Deny…").click()
    page.get_by_label("Reason").fill("let me think")
    dashboard_server.mesh.approvals.append(make_pending_approval("cellar", "c3"))
    dashboard_server.record_and_publish_event("approval.pending", "gateway", host="cellar")
    expect(page.locator("h1")).to_have_text("2 hosts are waiting to join.")
    expect(page.get_by_label("Reason")).to_have_value("let me think")


@pytest.mark.long
def test_opt_in_sound_plays_once_per_join_request(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/approvals")
    page.evaluate("window.rings = 0; playSound = () => { window.rings += 1 }; null")
    dashboard_server.mesh.approvals.append(make_pending_approval("cellar", "c3"))
    dashboard_server.record_and_publish_event("approval.pending", "gateway", host="cellar")
    expect(page.locator("h1")).to_have_text("2 hosts are waiting to join.")
    assert page.evaluate("window.rings") == 0
    page.get_by_role("button", name="Play a sound for new requests").click()
    assert page.evaluate("window.rings") == 1, "enabling the sound plays it once"
    page.get_by_text("Deny…").first.click()
    for name in ("attic", "garage"):
        dashboard_server.mesh.approvals.append(make_pending_approval(name, f"d{len(name)}"))
        dashboard_server.record_and_publish_event("approval.pending", "gateway", host=name)
        count = len([one for one in dashboard_server.mesh.approvals if one.state == "pending"])
        expect(page.locator("h1")).to_have_text(f"{count} hosts are waiting to join.")
    assert page.evaluate("window.rings") == 3


@pytest.mark.long
def test_untrusted_text_is_html_escaped(page: Page, dashboard_server: RunningDashboard) -> None:
    dashboard_server.mesh.members += (
        make_member_expiring_in(XSS_PAYLOAD, 5, sans=(XSS_PAYLOAD,), served_detail=XSS_PAYLOAD),
    )
    dashboard_server.mesh.approvals = [
        replace(make_pending_approval(XSS_PAYLOAD), note=XSS_PAYLOAD, sans=(XSS_PAYLOAD,))
    ]
    dashboard_server.mesh.write("member.revoked", XSS_PAYLOAD, host=XSS_PAYLOAD, reason=XSS_PAYLOAD)
    log = dashboard_server.paths.log / "gateway.log"
    log.write_text(f'{XSS_PAYLOAD}\n{{"event": "x", "host": {json.dumps(XSS_PAYLOAD)}}}\n')
    for path in (
        "/",
        "/members",
        "/certificates",
        "/continuity",
        "/approvals",
        "/audit",
        "/processes/gateway",
    ):
        navigate_to_path(page, path)
        expect(page.get_by_text("<img src=x").first).to_be_attached()
        assert page.locator("img[src=x]").count() == 0
        assert "taken" not in page.title()


@pytest.mark.long
def test_ca_outage_slider_and_hostname_filter_work_with_and_without_javascript(
    browser: Browser, page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/certificates")
    page.locator("#down").fill("13")
    expect(page.locator("#outage p")).to_have_text(
        "pi-4, printer would stop working if the CA were offline for 13 days."
    )
    page.get_by_label("Name").fill("wik")
    expect(page.locator(".timeline td:first-child a")).to_have_text(["wiki"])
    plain = browser.new_context(java_script_enabled=False)
    no_js_page = plain.new_page()
    no_js_page.goto(dashboard_server.create_login_link())
    no_js_page.get_by_role("link", name="Activity").click()
    no_js_page.get_by_role("link", name="Certificates").click()
    no_js_page.get_by_label("Name").fill("wik")
    no_js_page.get_by_role("button", name="Filter").click()
    expect(no_js_page.locator(".timeline td:first-child a")).to_have_text(["wiki"])
    plain.close()


@pytest.mark.long
def test_overview_turns_amber_when_a_failover_leaves_no_standby(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh = dashboard_server.mesh
    mesh.approvals, mesh.members = [], mesh.members[:2]
    navigate_to_path(page, "/")
    expect(page.locator("#headline.good h1")).to_have_text("Everything is fine.")
    expect(page.locator("#survival .good")).to_contain_text("nas would take over")
    mesh.holders = (sample_primary_entry(), standby("nas", "away"))
    dashboard_server.record_and_publish_event(
        "failover.promoted", "atlas", host="atlas", cause="silence"
    )
    banner = page.locator("#headline.warn")
    expect(banner.locator("h1")).to_have_text("nas is offline. No standby is available.")
    expect(banner).to_contain_text("atlas took over")
    expect(page.locator("#survival .warn")).to_contain_text("would not survive")
    expect(page.locator("nav a").first).to_have_text("Overview 1")


@pytest.mark.long
def test_trust_page_states_whether_the_root_has_name_constraints(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    navigate_to_path(page, "/trust")
    statements = page.locator("#constraints dd")
    expect(statements).to_contain_text(["Not constrained", "constrained to *.internal"])
    dashboard_server.mesh.root = make_ca_certificate("lan")
    page.reload()
    expect(statements.first).to_contain_text("Constrained to *.lan.")


@pytest.mark.long
def test_request_of_a_service_is_approved_as_such(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    request = replace(make_pending_approval("wiki"), method="service", source="nas", words=())
    dashboard_server.mesh.approvals = [request]
    navigate_to_path(page, "/approvals")
    expect(page.locator("h1")).to_have_text("nas requests a certificate for its service wiki.")
    page.get_by_role("button", name="Approve wiki").click()
    expect(page.locator("h1")).to_have_text("No requests are waiting for approval.")
    assert dashboard_server.broker.received_requests(DecideApproval)[-1].method == "service"


@pytest.mark.long
def test_acme_request_is_not_described_as_a_joining_host(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    dashboard_server.mesh.approvals = [replace(make_pending_approval("photos"), method="acme")]
    navigate_to_path(page, "/approvals")
    expect(page.locator(".request h2")).to_have_text("Certificate request (ACME)")
    assert not {"join", "join.", "words."} & {*page.locator("main").inner_text().split()}


@pytest.mark.long
def test_dashboard_shows_guest_probe_results_and_lists_ssh_certificates(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    guest = replace(PRINTER, served="foreign", not_after=NOW + 60)
    probe = GuestProbe("tcp://printer.home.arpa:443", "foreign", detail=XSS_PAYLOAD)
    ssh = CertificateListEntry(
        "2a", "ssh-user", "ann", ("root",), NOW, NOW + 60, "manual", "active"
    )
    sshd = replace(ssh, kind="ssh-host", holder="pi", not_after=NOW + 10**6, served="stale")
    inventory = CertificatesView((*dashboard_server.mesh.list_inventory(), sshd, ssh), 16)
    dashboard_server.broker.answers.update(
        {
            ListGuests: lambda _request: GuestsView((guest,), 1),
            GetGuest: lambda _request: GuestView(guest, (), probes=(probe,)),
            ListCertificates: lambda _request: inventory,
        }
    )
    for path in ("/guests", "/guests/printer", "/certificates"):
        navigate_to_path(page, path)
        expect(
            page.locator("tbody tr", has=page.locator(".tag", has_text="foreign"))
        ).to_have_count(1)
        assert page.locator("img[src=x]").count() == 0
        expect(page.locator(".headline.warn")).to_contain_text("printer")
    expect(page.locator("tbody tr").last).to_contain_text("ann person, SSH")
    expect(page.locator("tbody tr", has_text="host, SSH")).to_contain_text("stale")


@pytest.mark.long
def test_session_cookie_alone_cannot_add_a_standby(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    """Another program on this host can receive the cookie, and a standby gets the CA key."""
    origin = page.evaluate("location.origin")
    for key in ("", "é"):
        fields = {"host": "wiki", "browser_key": key}
        answer = page.request.post(f"{origin}/continuity", form=fields, headers={"Origin": origin})
        assert answer.status == 403
    assert dashboard_server.broker.received_requests(NominateStandby) == []
    navigate_to_path(page, "/continuity")
    page.get_by_label("Host").select_option("wiki")
    with page.expect_navigation():
        page.get_by_role("button", name="Give it the CA key").click()
    nominated = dashboard_server.broker.received_requests(NominateStandby)
    assert nominated == [NominateStandby("wiki", dashboard_server.operator_name)]


@pytest.mark.long
def test_200_hosts_leave_the_overview_short_and_can_be_searched(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh, hosts = dashboard_server.mesh, [f"host-{number}" for number in range(198)]
    mesh.members = (*mesh.members[:2], *(make_member_expiring_in(host, 20) for host in hosts))
    *working, last = (replace(mesh.services[0], host=host) for host in hosts)
    mesh.services = (*working, replace(last, state="failed", problem="it failed"))
    navigate_to_path(page, "/")
    expect(page.locator("main h2")).to_contain_text(["Services", "Problems", "authority"])
    expect(page.locator("#services tbody tr")).to_have_count(8)
    expect(page.locator("#services tbody tr").first).to_contain_text("host-197")
    for path, words in (("/deployments", "postfix host-99"), ("/members", "HOST-99")):
        page.locator(f"#tabs a[href='{path}']").click()
        expect(page.locator("#stream")).to_have_text("live")
        page.get_by_role("searchbox").fill(words)
        expect(page.locator("tbody a[href^='/members']")).to_have_text(["host-99"])


@pytest.mark.long
def test_service_is_listed_as_a_service_and_never_as_a_device(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh = dashboard_server.mesh
    mesh.services = (replace(mesh.services[0], names=("mail.home.arpa",)),)
    grants = [replace(PRINTER, label=label, host="mail") for label in ("postfix@mail", "imap")]
    dashboard_server.broker.answers[ListGuests] = lambda _: GuestsView((*grants, PRINTER), 3)
    navigate_to_path(page, "/guests")
    expect(page.locator("tbody a")).to_have_text(["printer"])
    navigate_to_path(page, "/deployments")
    expect(page.locator("td:first-child a")).to_have_attribute(
        "href", "/deployments/postfix%40mail"
    )
    expect(page.locator("#unused a")).to_have_text(["imap"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("networks", "who"),
    [((), "private networks"), (("192.0.2.0/24",), "192.0.2.0/24"), (("any",), "can connect")],
)
def test_page_of_a_written_site_names_its_networks(page, dashboard_server, networks, who):
    dashboard_server.mesh.site_networks = networks
    navigate_to_path(page, "/deployments/postfix@mail")
    expect(page.locator("#protection")).to_contain_text(who)


@pytest.mark.long
def test_service_page_says_whether_each_name_resolves(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh = dashboard_server.mesh
    reported = (
        AnnouncedName("postfix", "mail.local", "announced", "192.0.2.7"),
        AnnouncedName("postfix", "nas.local", "taken", "192.0.2.60"),
    )
    names = ("mail.local", "nas.local", "mail.home.arpa", "192.0.2.7")
    mesh.services = (replace(mesh.services[0], names=names, local_names=reported),)
    navigate_to_path(page, "/deployments/postfix@mail")
    states = ["resolves", "resolves to another machine", "resolution unknown"]
    expect(page.locator("#facts .tag")).to_have_text(states)


@pytest.mark.long
def test_first_problem_appears_live_with_a_command_to_copy(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh, members = dashboard_server.mesh, dashboard_server.mesh.members
    mesh.approvals, mesh.members = [], members[:2]
    navigate_to_path(page, "/")
    expect(page.locator("#problems")).to_be_hidden()
    mesh.members = members
    dashboard_server.record_and_publish_event("member.joined", "gateway", host="pi-4")
    expect(page.locator("#problems").get_by_role("button", name="Copy")).to_be_visible()


@pytest.mark.long
def test_join_request_can_be_approved_by_keyboard(page: Page) -> None:
    navigate_to_path(page, "/approvals")
    page.keyboard.press("Tab")
    expect(page.get_by_text("Skip to content")).to_be_focused()
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    expect(page.get_by_role("button", name="Approve kitchen")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("No requests are waiting for approval.")


@pytest.mark.long
def test_new_invite_is_shown_with_join_command_and_qr_code(page: Page) -> None:
    page.get_by_role("link", name="Invite a host").click()
    page.get_by_label("Host", exact=True).fill("cellar")
    page.get_by_role("button", name="Create invite").click()
    expect(page.locator("pre")).to_contain_text("sudo certmesh join 'cm1:")
    page.wait_for_load_state()
    assert page.locator("img.code").evaluate("image => image.naturalWidth") > 100
    page.get_by_role("link", name="Done").click()
    expect(page.locator("#invites")).to_contain_text("cellar")


@pytest.mark.long
def test_reusable_invite_is_created_with_its_limits(page: Page) -> None:
    page.get_by_role("link", name="Invite a host").click()
    page.get_by_text("Invite many hosts").click()
    page.get_by_label("Host names").fill("web-*")
    page.get_by_label("Number of hosts").fill("20")
    page.get_by_label("Only from these networks").fill("192.168.1.0/24")
    page.get_by_role("button", name="Create reusable invite").click()
    expect(page.locator("main")).to_contain_text("Up to 20 hosts")
    page.get_by_role("link", name="Done").click()
    expect(page.locator("#invites")).to_contain_text("0 of 20")
    expect(page.locator("#invites")).to_contain_text("from 192.168.1.0/24")


@pytest.mark.long
def test_pages_fit_phone_screen_width(browser: Browser, dashboard_server: RunningDashboard) -> None:
    dashboard_server.serve_sample_mesh(SampleMesh())
    dashboard_server.mesh.get_request_handlers()[CreateInvite](
        CreateInvite("ab" * 32, "cellar", (), 3600, "ann")
    )
    context = browser.new_context(viewport=PHONE)
    page = context.new_page()
    page.goto(dashboard_server.create_login_link())
    page.wait_for_url("**/")
    for path in PAGES:
        navigate_to_path(page, path)
        for item in ("html", "nav", ".scroll"):
            for box in page.locator(item).all():
                wide, available = box.evaluate("one => [one.scrollWidth, one.clientWidth]")
                assert wide <= available, f"{item} of {path}"
        headings = (
            "table => [...table.tHead.rows[0].cells].map(th => th.ariaLabel ?? th.textContent)"
        )
        labels = "row => [...row.children].map(one => one.dataset.th ?? '')"
        for table in page.locator("table:not(.trail)").all():
            rows = table.locator("tbody tr").all()
            assert all(one.evaluate(labels) == table.evaluate(headings) for one in rows), path
    navigate_to_path(page, "/invites")
    page.get_by_role("button", name="Revoke").scroll_into_view_if_needed()
    button = page.get_by_role("button", name="Revoke").bounding_box()
    assert button is not None
    assert button["x"] + button["width"] <= PHONE["width"]
    context.close()


@pytest.mark.long
def test_member_dashboard_shows_local_pages_and_points_to_primary(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    dashboard_server.serve_sample_mesh(SampleMeshSeenByMember())
    navigate_to_path(page, "/")
    expect(page.locator("#self")).to_contain_text("certmesh open on atlas")
    links = [tab.get_attribute("href") for tab in page.locator("#tabs a").all()]
    assert links == ["/", "/deployments", "/trust"]
    assert not page.locator("#upcoming").count()
    navigate_to_path(page, "/certificates")
    expect(page.locator("main")).to_contain_text("certmesh open on atlas")


@pytest.mark.long
def test_standby_dashboard_is_healthy_and_updates_on_promotion(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh = SampleMeshSeenByStandby()
    dashboard_server.serve_sample_mesh(mesh)
    navigate_to_path(page, "/continuity")
    expect(page.locator("#heir")).to_have_class("headline good")
    assert not page.locator("#heir li").count()
    expect(page.locator("footer")).to_contain_text("nas, standby")
    mesh.is_primary = True
    dashboard_server.record_and_publish_event(
        "failover.promoted", "nas", host="nas", cause="atlas is silent"
    )
    expect(page.locator("footer")).to_contain_text("nas, primary")


@pytest.mark.long
def test_long_hook_output_is_truncated_on_overview(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    one = replace(dashboard_server.mesh.members[2], served_detail="nginx: cannot load it; " * 40)
    dashboard_server.mesh.members = (
        *dashboard_server.mesh.members[:2],
        one,
        *dashboard_server.mesh.members[3:],
    )
    navigate_to_path(page, "/")
    warning = page.locator("#problems li").last
    assert len(warning.locator("p").first.inner_text()) < 320
    expect(warning).to_contain_text(re.compile("On pi-4(sudo )?certmesh hook log"))


@pytest.mark.long
def test_failed_service_shows_on_every_page_that_lists_it(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    mesh = dashboard_server.mesh
    problem = f"service printer on mail failed at the reload step ({XSS_PAYLOAD})"
    failed = replace(mesh.services[0], name="printer", state="failed", step="reload")
    mesh.services = (replace(failed, detail=XSS_PAYLOAD, problem=problem),)
    mesh.guest_view = replace(mesh.guest_view, guest=replace(mesh.guest_view.guest, host="mail"))
    for path in ("/", "/deployments", "/members/mail", "/guests/printer"):
        navigate_to_path(page, path)
        expect(page.locator("#problems")).to_contain_text(problem)
        assert "good" not in (page.locator(".headline").get_attribute("class") or "")
    expect(page.locator("#about .tag.bad")).to_have_text("failed")
    assert (
        page.locator("details form")
        .get_attribute("action")
        .startswith("/guests/printer%40mail/revoke?id=")
    )


@pytest.mark.long
def test_overview_decides_a_request_and_lists_the_first_steps(page, dashboard_server, tmp_path):
    steps = {"service": True, "trust": False, "alerts": False, "copy": False}
    dashboard_server.mesh.checklist = steps
    page.set_viewport_size(PHONE)
    navigate_to_path(page, "/")
    expect(page.locator("#checklist h2")).to_contain_text("1 of 4")
    page.get_by_text("Send alerts somewhere").click()
    check_appearance(page, tmp_path / "overview")
    page.emulate_media(color_scheme="light")
    page.get_by_role("button", name="Approve kitchen").click()
    expect(page.locator("#requests")).to_be_hidden()
    assert (page.evaluate("location.pathname"), dashboard_server.mesh.approvals[0].state) == (
        "/",
        "approved",
    )


@pytest.mark.long
def test_feature_that_is_off_has_no_tab(page):
    pages = {}
    for path in ("/people", "/members", "/settings"):
        navigate_to_path(page, path)
        pages[path] = page.locator("#pages a").all_inner_texts()
    assert pages["/people"] == ["People", "Devices"]
    assert "SSH" in pages["/members"]
    assert pages["/settings"] == ["General", "Trust", "Processes", "Hooks"]
    expect(page.locator("#off a")).to_have_text(["Sign-in"])


@pytest.mark.long
def test_repeated_denials_are_collapsed_in_activity_feed(
    page: Page, dashboard_server: RunningDashboard
) -> None:
    refused = {"action": "create-invite", "subject": "nas", "code": "already_enrolled"}
    for _ in range(50):
        dashboard_server.mesh.write("action.refused", "ann", **refused)
    navigate_to_path(page, "/")
    first = page.locator("#feed li")
    expect(first.nth(0)).to_contain_text("create an invite (nas) was rejected")
    expect(first.nth(0)).to_contain_text("(50 times)")
    expect(first.nth(1)).to_contain_text("kitchen")


@pytest.mark.long
def test_unknown_path_returns_html_page_and_unknown_api_path_returns_json(
    page: Page, error_recording_page: ErrorRecordingBrowserPage
) -> None:
    navigate_to_path(page, "/nowhere")
    expect(page.locator("h1")).to_have_text("Page not found")
    page.get_by_role("link", name="Back to the overview").click()
    expect(page.locator("h1")).to_contain_text(PAGES["/"])
    answer = page.request.get(page.evaluate("location.origin") + "/v1/nowhere")
    assert answer.json()["code"] == "not_found"
    error_recording_page.problems.clear()  # the browser logs the 404 as an error


@pytest.mark.long
@pytest.mark.parametrize("state", ["ready", "away"])
def test_revocation_forms_warn_while_a_standby_is_not_ready(page, dashboard_server, state):
    holders = (sample_primary_entry(), standby("nas", state))
    dashboard_server.serve_sample_mesh(SampleMesh(holders=holders))
    for path in ("/guests/printer", "/members/pi-4", "/certificates/7a02/revoke"):
        navigate_to_path(page, path)
        expect(page.locator("#failover-notice")).to_have_count(int(state == "away"))


@pytest.mark.long
def test_logout_shows_login_page(
    page: Page, error_recording_page: ErrorRecordingBrowserPage
) -> None:
    """The logout test must run last, because it ends the shared browser session."""
    page.get_by_role("button", name="Log out").click()
    expect(page.locator("h1")).to_have_text("Log in with a one-time link")
    assert not page.locator("nav").count()
    error_recording_page.problems.clear()  # the browser logs the 401 as an error
