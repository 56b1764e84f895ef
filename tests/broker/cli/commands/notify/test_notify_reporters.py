"""The commands say which hosts get an alert target's secret, and which ones knew it."""

import pytest

from broker.common.display.backup_copies import summarize
from tests.support.cli import sample_views

pytestmark = pytest.mark.long

ADD = ("notify", "add", "slack", "https://hooks.example.org/services/T0K3N", "--no-test")
MONITOR_URL = "https://127.0.0.1:7642/readyz?role=primary"


def test_opting_in_names_the_host_and_revoking_it_names_the_target(real_mesh, certmesh):
    real_mesh.run(2_000)
    added = certmesh(*ADD)
    assert "notify reporters auto" in added.err
    assert MONITOR_URL in added.err
    assert certmesh("notify", "reporters", "--json").body["obstacle"] == "off"

    opted = certmesh("notify", "reporters", "auto", "--json")
    assert (opted.body["changed"], "nas" in opted.err) == (True, True)
    assert certmesh("notify", "reporters", "auto", "--json").body["changed"] is False
    again = certmesh(*ADD, "--json")
    assert (again.body["reporters"], MONITOR_URL in again.err) == (["nas"], False)
    real_mesh.run(6_000)
    assert certmesh("notify", "list", "--json").body["reporters"]["reporters"] == [
        {"host": "nas", "targets": ["slack"], "is_ready": True}
    ]
    assert "nas" in certmesh("notify", "list").out

    assert certmesh("notify", "reporters", "off", "--json").body["reporters"] == []
    real_mesh.run(6_000)
    revoked = certmesh("host", "revoke", "nas", "--yes", "--json")
    assert revoked.body["alert_secrets"] == {"known": ["slack"], "possible": []}
    assert "slack" in revoked.err
    audit = certmesh("audit", "show").out
    assert ("slack" in audit, "T0K3N" in audit) == (True, False)


@pytest.mark.usefixtures("real_broker")
def test_lone_primary_gives_the_url_for_a_monitor(certmesh):
    certmesh("notify", "reporters", "auto")
    added = certmesh(*ADD, "--json")
    assert (added.status, added.body["reporters"]) == (0, [])
    assert "/readyz?role=primary" in added.err


def test_keeper_says_so_in_its_own_status():
    node = sample_views.node(role="member")
    assert summarize(sample_views.status(node=node)) == ""
    assert "recovery kit" in summarize(sample_views.status(node=node, kept_backup_at=1))
