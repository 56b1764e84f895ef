"""Revoking a person's access ends their dashboard sessions, and nobody else's."""

import pytest
import requests

from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.people.dashboard import (
    CheckDashboardSession,
    DashboardSession,
    ReportDashboardSessions,
)
from tests.support.login import helpers as login
from tests.support.mesh.ssh_helpers import make_ssh_public_key, sign_user
from tests.support.polling import PATIENCE_S, eventually
from workers.console import service
from workers.shared.os_accounts import lookup_account

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "command",
    [
        "dashboard withdraw alice",
        "device revoke alice",
        "ssh revoke alice",
        f"login block {login.ALICE}",
    ],
)
def test_revocation_ends_earlier_sessions(real_mesh, certmesh, monkeypatch, tmp_path, command):
    monkeypatch.setattr(service, "lookup_account", lambda _uid: lookup_account(0))
    login.enable(atlas := real_mesh["atlas"])
    login.sign_in(atlas)
    sign_user(atlas, "alice", make_ssh_public_key())

    def log_in(operator):
        url = certmesh("open", "--operator", operator, "--json").body["url"]
        cookies, home = requests.get(url, timeout=PATIENCE_S).cookies, url.partition("login/")[0]
        return lambda: requests.get(home, cookies=cookies, timeout=PATIENCE_S).status_code

    certmesh("dashboard", "grant", "alice", "-o", str(tmp_path / "alice.p12"))
    alice, bob = log_in("Alice"), log_in("bob")
    assert (alice(), bob()) == (200, 200)
    assert certmesh(*command.split(), "--yes").status == 0
    assert (alice(), bob()) == (401, 200)
    real_mesh.clock.advance(1_000)
    newer = log_in("alice")
    assert newer() == 200
    # A repeated command either names the session, or journals the revocation again and ends it.
    eventually(lambda: list_hosts_with_session(certmesh, command) == ["atlas"] or newer() == 401)


def list_hosts_with_session(certmesh, command):
    report = certmesh(*command.split(), "--yes", "--json").body["enforcement"]
    return [one["host"] for one in report["other_access"] if one["command"] == "restart console"]


def test_session_on_a_member_is_named_until_its_console_restarts(real_mesh, certmesh):
    nas, session = real_mesh["nas"], DashboardSession("alice (as root)", 1)
    certmesh("token", "create", "alice")
    nas.ask(Service.CONSOLE, CheckDashboardSession(session), Ack)
    nas.ask(Service.CONSOLE, ReportDashboardSessions((session,)), Ack)
    real_mesh.run(3_000)
    assert list_hosts_with_session(certmesh, "token revoke alice") == ["nas"]
    real_mesh.run(15_000)
    assert list_hosts_with_session(certmesh, "token revoke alice") == []
