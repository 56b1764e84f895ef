"""Tests for dashboard login links, browser sessions and cross-origin protection."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
import requests

from broker.common.errors import BadCredentialError
from broker.common.units import Millis
from broker.wire.authority.policy import SetPolicy
from broker.wire.certificates.inventory import RevokeCertificate
from broker.wire.cluster.failover import NominateStandby, TriggerRosterSync
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.renewal import StartHookTest
from broker.wire.hosts.roster import ListMembers, MembersView
from broker.wire.processes.watchdog import RestartProcess
from tests.support.pages.dashboard_test_server import RunningDashboard, run_test_dashboard_server
from tests.support.polling import PATIENCE_S, eventually
from workers.console.sessions import ENTRIES_MAX, LINK_TTL_MS, SESSION_TTL_MS, SessionStore

START = Millis(1000)


@pytest.fixture(scope="module")
def live_dashboard() -> Iterator[RunningDashboard]:
    """A running dashboard that all tests in this module share."""
    with run_test_dashboard_server() as live:
        yield live


@pytest.fixture
def logged_in_session(live_dashboard: RunningDashboard) -> Iterator[requests.Session]:
    """An HTTP session that is logged in to the dashboard."""
    with requests.Session() as session:
        assert (
            session.get(live_dashboard.create_login_link(), timeout=PATIENCE_S).status_code == 200
        )
        yield session


def get_dashboard_base_url(site: RunningDashboard) -> str:
    return site.create_login_link().partition("/login/")[0]


def test_login_link_can_be_redeemed_only_once() -> None:
    sessions = SessionStore()
    link = sessions.create_login_link("ann", ("read",), START)
    cookie = {sessions.cookie: sessions.redeem_login_link(link, START)}
    found = sessions.find_session(cookie, START)
    assert found is not None
    assert (found.operator, found.scopes) == ("ann", ("read",))
    with pytest.raises(BadCredentialError):
        sessions.redeem_login_link(link, START)


def test_login_link_and_session_expire_after_their_ttl() -> None:
    sessions = SessionStore()
    late = sessions.create_login_link("ann", ("read",), START)
    with pytest.raises(BadCredentialError):
        sessions.redeem_login_link(late, Millis(START + LINK_TTL_MS))
    cookie = {
        sessions.cookie: sessions.redeem_login_link(
            sessions.create_login_link("ann", ("read",), START), START
        )
    }
    assert sessions.find_session(cookie, Millis(START + SESSION_TTL_MS - 1))
    assert sessions.find_session(cookie, Millis(START + SESSION_TTL_MS)) is None


def test_oldest_login_link_is_evicted_at_the_limit() -> None:
    sessions = SessionStore()
    first, *_, last = [
        sessions.create_login_link("ann", ("read",), START) for _ in range(ENTRIES_MAX + 1)
    ]
    assert sessions.redeem_login_link(last, START)
    with pytest.raises(BadCredentialError):
        sessions.redeem_login_link(first, START)


def test_login_link_sets_httponly_samesite_cookie_but_anonymous_visit_sets_no_cookie(
    live_dashboard: RunningDashboard,
) -> None:
    anonymous = requests.get(f"{get_dashboard_base_url(live_dashboard)}/", timeout=PATIENCE_S)
    assert (anonymous.status_code, "certmesh open" in anonymous.text) == (401, True)
    assert "Set-Cookie" not in anonymous.headers
    welcome = requests.get(live_dashboard.create_login_link(), timeout=PATIENCE_S)
    assert re.fullmatch(
        r"certmesh-[0-9a-f]{8}=[\w-]{43}; Path=/; HttpOnly; SameSite=Strict",
        welcome.headers["Set-Cookie"],
    )


def test_post_with_session_cookie_requires_same_origin(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    """SameSite is not enough, because another port on this host counts as the same site."""
    path = f"{get_dashboard_base_url(live_dashboard)}/v1/approvals/a1b2c3d4e5f6a7b8/approve"
    for origin in ({}, {"Origin": "null"}, {"Origin": "http://127.0.0.1:1"}):
        response = logged_in_session.post(path, json={}, headers=origin, timeout=PATIENCE_S)
        assert (response.status_code, response.json()["code"]) == (403, "forbidden")
    assert not live_dashboard.broker.received_requests(DecideApproval)
    assert (
        logged_in_session.post(
            path, json={}, headers={"Origin": get_dashboard_base_url(live_dashboard)}, timeout=5
        ).status_code
        == 200
    )
    (request,) = live_dashboard.broker.received_requests(DecideApproval)
    assert request.operator == live_dashboard.operator_name


def test_broker_is_told_that_a_revocation_comes_from_a_session(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    """The broker then refuses to revoke an SSH user, as `POST /v1/ssh/revoke` does."""
    base = get_dashboard_base_url(live_dashboard)
    url = f"{base}/v1/certificates/4a/revoke"
    logged_in_session.post(url, json={"compromised": True}, headers={"Origin": base}, timeout=30)
    (request,) = live_dashboard.broker.received_requests(RevokeCertificate)
    assert request.by_token_or_session


def test_session_is_limited_to_its_scopes_and_cannot_use_ca_key_routes(
    live_dashboard: RunningDashboard,
) -> None:
    with requests.Session() as read_only:
        read_only.get(live_dashboard.create_login_link("read"), timeout=PATIENCE_S)
        own = {"Origin": get_dashboard_base_url(live_dashboard)}
        assert (
            read_only.get(
                f"{get_dashboard_base_url(live_dashboard)}/v1/status", timeout=5
            ).status_code
            == 200
        )
        assert (
            read_only.post(
                f"{get_dashboard_base_url(live_dashboard)}/v1/standby/sync", headers=own, timeout=5
            ).status_code
            == 403
        )
    with requests.Session() as admin:
        admin.get(live_dashboard.create_login_link(), timeout=PATIENCE_S)
        for path in (
            *("/v1/dashboard/open", "/v1/tokens", "/v1/ca/unlock"),
            *("/v1/standbys/cedar", "/v1/ca/slots", "/v1/backups"),
        ):
            response = admin.post(
                get_dashboard_base_url(live_dashboard) + path, json={}, headers=own, timeout=5
            )
            assert response.status_code == 403, path
    assert not live_dashboard.broker.received_requests(TriggerRosterSync)
    assert not live_dashboard.broker.received_requests(NominateStandby)


def test_read_only_session_and_foreign_origin_cannot_use_admin_pages(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    forms: dict[str, dict[str, str]] = {
        "/processes/heartbeat/restart": {},
        "/hooks/test": {"hook": "mail"},
        "/settings/policy": {"leaf_lifetime": "20d"},
    }
    with requests.Session() as read_only:
        read_only.get(live_dashboard.create_login_link("read"), timeout=PATIENCE_S)
        page = read_only.get(
            f"{get_dashboard_base_url(live_dashboard)}/processes", timeout=PATIENCE_S
        )
        assert ("heartbeat" in page.text, "/restart" in page.text) == (True, False)
        for path in ("/processes/heartbeat", "/settings/policy", "/hooks"):
            assert (
                read_only.get(
                    get_dashboard_base_url(live_dashboard) + path, timeout=PATIENCE_S
                ).status_code
                == 403
            ), path
        for client, origin in (
            (read_only, get_dashboard_base_url(live_dashboard)),
            (logged_in_session, "http://127.0.0.1:1"),
        ):
            for path, fields in forms.items():
                sent: dict[str, Any] = {"data": fields, "headers": {"Origin": origin}, "timeout": 5}
                assert (
                    client.post(get_dashboard_base_url(live_dashboard) + path, **sent).status_code
                    == 403
                ), path
    for kind in (RestartProcess, StartHookTest, SetPolicy):
        assert not live_dashboard.broker.received_requests(kind)


def test_testing_an_unknown_hook_returns_404_with_its_name(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    sent: dict[str, Any] = {
        "data": {"hook": "ngnix"},
        "headers": {"Origin": get_dashboard_base_url(live_dashboard)},
    }
    response = logged_in_session.post(
        f"{get_dashboard_base_url(live_dashboard)}/hooks/test", timeout=PATIENCE_S, **sent
    )
    assert (response.status_code, "no hook named ngnix" in response.text) == (404, True)
    assert not live_dashboard.broker.received_requests(StartHookTest)


def test_dashboard_rejects_foreign_host_header(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    """Checking the Host header prevents DNS rebinding attacks."""
    for path in ("/", "/static/style.css", "/login/x"):
        response = logged_in_session.get(
            get_dashboard_base_url(live_dashboard) + path,
            headers={"Host": "evil.example"},
            timeout=PATIENCE_S,
        )
        assert response.status_code == 403, path


def test_pages_send_a_strict_content_security_policy(live_dashboard: RunningDashboard) -> None:
    for address in (
        live_dashboard.create_login_link(),
        f"{get_dashboard_base_url(live_dashboard)}/",
    ):
        response = requests.get(address, timeout=PATIENCE_S)
        assert response.headers["Content-Security-Policy"] == (
            "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
            "img-src 'self' data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
        )


def test_logout_ends_the_session_and_its_event_stream(
    live_dashboard: RunningDashboard, logged_in_session: requests.Session
) -> None:
    with logged_in_session.get(
        f"{get_dashboard_base_url(live_dashboard)}/v1/events", stream=True, timeout=15
    ) as stream:
        lines = stream.iter_lines()
        assert next(lines) == b"retry: 2000"
        done = logged_in_session.post(
            f"{get_dashboard_base_url(live_dashboard)}/logout",
            headers={"Origin": get_dashboard_base_url(live_dashboard)},
            timeout=PATIENCE_S,
        )
        assert done.status_code == 401  # redirected to the start page, which requires a new login
        live_dashboard.record_and_publish_event("ca.locked", "ann")
        assert b"ca.locked" not in b"".join(lines)


def test_dashboard_listens_on_loopback_only_after_a_link_is_requested() -> None:
    with run_test_dashboard_server() as quiet:
        assert not [line for line in _get_dashboard_listen_addresses(quiet) if line]
        link = quiet.create_login_link()
        assert link.startswith("http://127.0.0.1:")
        eventually(lambda: requests.get(link, timeout=PATIENCE_S).status_code == 200)


def _get_dashboard_listen_addresses(site: RunningDashboard) -> list[str]:
    console = site.console
    return [console.dashboard.address] if console.dashboard.is_open else []


def test_any_member_of_a_large_mesh_can_be_named_as_a_standby(
    live_dashboard: RunningDashboard,
    logged_in_session: requests.Session,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url = f"{get_dashboard_base_url(live_dashboard)}/continuity"
    assert '<select name="host"' in logged_in_session.get(url, timeout=30).text
    first_page = MembersView(tuple(live_dashboard.mesh.members), 2_000, next_after="web-499")
    monkeypatch.setitem(live_dashboard.broker.answers, ListMembers, lambda _request: first_page)
    assert '<input name="host"' in logged_in_session.get(url, timeout=30).text
