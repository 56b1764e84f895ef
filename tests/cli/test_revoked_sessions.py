"""Revoking a person's access ends their dashboard sessions, and nobody else's."""

import pytest
import requests

from broker.wire.base import Ack
from broker.wire.dashboard import CheckDashboardSession
from broker.wire.ids import Service
from tests.support.login import helpers as login
from tests.support.mesh.ssh_helpers import make_ssh_public_key, sign_user
from tests.support.polling import PATIENCE_S
from workers.console import service
from workers.shared.os_accounts import lookup_account

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "command",
    [
        "dashboard withdraw alice",
        "guest revoke alice",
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
    assert log_in("alice")() == 200


def test_member_without_a_journal_passes_a_session(real_mesh):
    assert real_mesh["nas"].ask(Service.CONSOLE, CheckDashboardSession("alice", 1), Ack) == Ack()
