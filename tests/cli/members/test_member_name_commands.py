"""The commands `member rename`, `member names`, `member reinstate` and `invite --rejoin`."""

import json

import pytest

from broker.errors import ConflictError
from broker.runtime.exit_codes import Exit
from broker.wire.base import Ack
from broker.wire.console_api import InviteCreated
from broker.wire.roster import MemberView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import MESH_ID, NOW, PIN, member

RENAME = "/v1/members/nas/rename"
REINSTATE = "/v1/members/nas/reinstate"


def make_renamed_member_view() -> MemberView:
    """Return the view of the member nas after it is renamed to `files`."""
    return MemberView(member("files", sans=("files.home.internal",)), ())


def test_member_rename_prints_new_names_and_next_step(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", RENAME, make_renamed_member_view())
    result = certmesh("--yes", "member", "rename", "nas", "files")
    assert result.status == Exit.OK
    assert "nas is now files: files.home.internal" in result.out
    assert "heartbeat" in result.err
    asked = json.loads(console.asked[-1].body)
    assert (asked["new_host"], asked.get("dry_run", False)) == ("files", False)


def test_member_rename_dry_run_needs_no_confirmation(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", RENAME, make_renamed_member_view())
    body = certmesh("--json", "member", "rename", "nas", "files", "--dry-run").body
    assert (body["before"], body["host"], body["dry_run"]) == ("nas", "files", True)
    assert body["names"] == ["files.home.internal"]
    assert json.loads(console.asked[-1].body)["dry_run"] is True


def test_member_names_command_changes_or_shows_subject_alt_names(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    names = ("web.home.internal", "wiki.home.internal")
    view = MemberView(member("web", sans=names), ())
    console.answer("POST", "/v1/members/web/names", view)
    console.answer("GET", "/v1/members/web", view)
    result = certmesh("member", "names", "web", "--add", "wiki.home.internal", "--remove", "x")
    assert result.out == "web: web.home.internal, wiki.home.internal\n"
    asked = json.loads(console.asked[-1].body)
    assert (asked["add"], asked["remove"]) == (["wiki.home.internal"], ["x"])
    body = certmesh("member", "names", "web", "--json").body
    assert (console.asked[-1].method, body["names"]) == ("GET", list(names))


@pytest.mark.parametrize("words", [("reinstate", "nas"), ("rename", "nas", "files")])
def test_reinstate_and_rename_require_yes_without_terminal(
    console: FakeConsole, certmesh: Certmesh, words: tuple[str, ...]
) -> None:
    assert certmesh("member", *words).status == Exit.USAGE
    assert not console.asked


def test_member_reinstate_notes_that_old_certificates_stay_revoked(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("POST", REINSTATE, Ack())
    result = certmesh("--yes", "member", "reinstate", "nas")
    assert result.status == Exit.OK
    assert "stay revoked" in result.out
    assert certmesh("--yes", "--json", "member", "reinstate", "nas").body["state"] == "free"


def test_member_reinstate_exits_9_if_the_host_name_is_not_blocked(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_error_reply("POST", REINSTATE, ConflictError("the name nas is already free"))
    result = certmesh("--yes", "member", "reinstate", "nas")
    assert result.status == Exit.CONFLICT
    assert "already free" in result.err


def test_invite_create_rejoin_sends_flag_and_warns_of_replacement(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    made = InviteCreated("cm1:abc", "ab" * 32, "nas", (), NOW, "open", PIN, MESH_ID)
    console.answer("POST", "/v1/invites", made)
    result = certmesh("invite", "create", "nas", "--rejoin")
    assert "replaces the existing member" in result.err
    assert json.loads(console.asked[-1].body)["rejoin"] is True
    assert "replaces" not in certmesh("invite", "create", "nas").err
    assert not json.loads(console.asked[-1].body).get("rejoin", False)
