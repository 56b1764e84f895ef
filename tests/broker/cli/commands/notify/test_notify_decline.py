"""`status` says that nobody would be alerted, until there is a target or the operator declines."""

import pytest

from broker.common.runtime.exit_codes import Exit

pytestmark = pytest.mark.long

ADD = ("notify", "add", "slack", "https://hooks.example.org/services/T0K3N", "--no-test")


def is_reminded(certmesh):
    text, result = certmesh("status"), certmesh("status", "--json")
    assert (text.status, result.status, result.body["problems"]) == (Exit.OK, Exit.OK, [])
    lines = [line for line in text.out.splitlines() if "notify --help" in line]
    assert len(lines) == result.body["needs_alert_target"]
    return bool(lines)


@pytest.mark.usefixtures("real_mesh")
def test_reminder_is_shown_while_there_is_no_target(certmesh):
    assert is_reminded(certmesh)
    certmesh(*ADD)
    assert not certmesh("status", "--json").body["needs_alert_target"]
    certmesh("notify", "remove", "slack")
    assert is_reminded(certmesh)


@pytest.mark.usefixtures("real_mesh")
def test_declining_ends_the_reminder_until_it_is_undone(certmesh):
    for changed in (True, False):
        result = certmesh("notify", "decline", "--json").body
        assert (result["changed"], result["holders"]) == (changed, ["atlas"])
        assert not is_reminded(certmesh)
    assert certmesh("notify", "decline", "--undo").status == Exit.OK
    assert is_reminded(certmesh)


@pytest.mark.usefixtures("real_mesh")
def test_local_undo_overrides_the_mesh(certmesh):
    certmesh("notify", "decline")
    result = certmesh("notify", "decline", "--undo", "--local", "--json")
    assert (result.status, result.body["changed"], result.body["holders"]) == (Exit.OK, True, [])
    setting = certmesh("config", "show", "--json").body["settings"]["notify.declined"]
    assert setting["value"] is False


def test_member_is_sent_to_the_primary(member_home, certmesh):
    result = certmesh("notify", "decline")
    assert (result.status, "on the primary" in result.err) == (Exit.CONFLICT, True)
    assert "declined" not in member_home.settings.read_text()
