"""`certmesh join` asks for a missing invite, but only where it could use one."""

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.wire.hosts.invite import encode_invite
from broker.wire.mesh_api import InviteTicket
from tests.support.cli.cli_runner import run_cli_on_pseudo_terminal
from tests.support.cli.sample_views import NOW, PIN

INVITE = encode_invite(
    InviteTicket(
        addresses=("127.0.0.1",), enroll_port=7642, pin=PIN, host="nas", expires_at=NOW, secret="s"
    )
)


def join_on_terminal(home, typed, *options):
    status, shown = run_cli_on_pseudo_terminal(("--home", str(home), "join", *options), typed)
    return status, shown.decode()


@pytest.mark.long
def test_missing_invite_is_asked_for_and_not_shown(home):
    """The name is checked against the invite before anything is sent."""
    status, shown = join_on_terminal(home, f"{INVITE}\n".encode(), "--node-name", "pi")
    assert (status, "the invite is for nas" in shown) == (Exit.REFUSED, True), shown
    assert INVITE[4:24] not in shown


@pytest.mark.long
def test_ending_the_prompt_changes_nothing(home):
    status, shown = join_on_terminal(home, b"\x04")
    assert (status != Exit.OK, "Paste" in shown, "Traceback" in shown) == (True, True, False)
    assert not (home / "certmesh.toml").exists()


@pytest.mark.long
def test_member_is_not_asked(member_home):
    status, shown = join_on_terminal(member_home.home, b"")
    assert (status, "Paste" in shown) == (Exit.CONFLICT, False), shown


def test_missing_invite_without_a_terminal_is_a_usage_error(certmesh):
    result = certmesh("join", typed=f"{INVITE}\n")
    assert (result.status, "no terminal" in result.err) == (Exit.USAGE, True)
