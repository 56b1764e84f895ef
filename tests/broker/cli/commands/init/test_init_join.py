"""`certmesh init` with the real broker, and `certmesh join` with a fake enrollment program.

The fake has the real interface: JSON on stdin, JSON lines on stdout, and an exit status.
"""

import json
import os
import ssl
import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from broker.cli.commands.join import command as join
from broker.cli.context import CLIContext
from broker.cli.node import first_start
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.sentences import Sentence
from broker.common.settings.sections import Settings
from broker.common.text import ENCODING_HINT
from broker.wire.hosts.invite import encode_invite
from broker.wire.mesh_api import InviteTicket
from tests.broker.cli.commands.mutual_tls import write_key_and_certificate
from tests.broker.cli.node.init_options import FAST_KDF, LOCAL
from tests.support.cli.cli_runner import Certmesh, CommandResult, run_cli_on_pseudo_terminal
from tests.support.cli.sample_views import NOW, PIN

REPOSITORY = Path(__file__).parents[5]

FAKE_ENROLL_PROGRAM = """\
import json, os, sys
given = json.load(sys.stdin)
assert sys.argv[1].endswith("certmesh.toml"), sys.argv
with open(os.environ["ENROL_GIVEN"], "a") as file:
    file.write(json.dumps(given) + "\\n")
name = "ENROL_PROBE" if given.get("probe") else "ENROL_SAYS"
for saying in json.loads(os.environ[name]):
    print(json.dumps(saying), flush=True)
sys.exit(int(os.environ.get("ENROL_STATUS", "0")))
"""


class FakeEnrollmentProgram:
    """Controls the output of the fake enrollment program and records its input."""

    def __init__(self, given: Path, patch: pytest.MonkeyPatch) -> None:
        self._given = given
        self._patch = patch

    def set_output(self, *messages: dict[str, Any], status: int = 0) -> None:
        """Set the messages and the exit status of the next run."""
        self._patch.setenv("ENROL_SAYS", json.dumps(messages))
        self._patch.setenv("ENROL_STATUS", str(status))

    @property
    def inputs(self) -> list[dict[str, Any]]:
        """The JSON input that each run read from stdin."""
        if not self._given.exists():
            return []
        return [json.loads(line) for line in self._given.read_text().splitlines()]


@pytest.fixture
def fake_enrollment_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> FakeEnrollmentProgram:
    """Shadow `workers.enroll` with the fake enrollment program."""
    package = tmp_path / "programs" / "workers"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("")
    (package / "enroll.py").write_text(FAKE_ENROLL_PROGRAM)
    monkeypatch.setenv("PYTHONPATH", f"{package.parent}{os.pathsep}{REPOSITORY}")
    monkeypatch.setenv("ENROL_GIVEN", str(tmp_path / "given"))
    return FakeEnrollmentProgram(tmp_path / "given", monkeypatch)


@pytest.fixture(autouse=True)
def _add_repository_to_pythonpath(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))


def invite(host: str = "nas") -> str:
    """Return an invite for a host."""
    ticket = InviteTicket(
        addresses=("127.0.0.1",),
        enroll_port=7642,
        pin=PIN,
        host=host,
        expires_at=NOW,
        secret="invite-secret",
    )
    return encode_invite(ticket)


def make_joined_message(**changed: object) -> dict[str, Any]:
    """Return the final message of a successful enrollment."""
    fields = {"host": "nas", "serial": "4c11", "not_after": NOW, "member_id": "cd", "mesh": "home"}
    return {"kind": "joined", **fields, "pin": PIN, **changed}


def file_contents_by_path(home: Path) -> dict[str, bytes]:
    """Return the contents of every file under `home`, by path."""
    return {str(path): path.read_bytes() for path in home.rglob("*") if path.is_file()}


@pytest.mark.long
def test_init_creates_private_home_and_prints_passphrase_without_storing_it(
    home: Path, certmesh: Certmesh
) -> None:
    result = certmesh("init", "demo", "--profile", "team", *LOCAL)
    assert result.status == Exit.OK, result.err
    (words,) = [line for line in result.out.splitlines() if line.startswith("passphrase")]
    passphrase = words.removeprefix("passphrase").strip()
    assert len(passphrase.split()) == 6
    assert f"certmesh --home {home} up" in result.out
    assert not any(
        passphrase.encode() in content for content in file_contents_by_path(home).values()
    )
    for path in [home, *home.rglob("*")]:
        forbidden = 0o077 if path.is_dir() or path.suffix != ".pem" else 0o033
        assert path.stat().st_mode & forbidden == 0, path


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root is treated as a shared account")
@pytest.mark.parametrize(("profile", "told"), [("just-me", False), ("my-team", True)])
def test_init_as_root_suggests_operator_name_if_profile_requires_one(
    *, profile: str, told: bool, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CERTMESH_OPERATOR", raising=False)
    monkeypatch.delenv("SUDO_USER", raising=False)
    result = certmesh("init", "home", "--profile", profile, *LOCAL)
    assert ("export CERTMESH_OPERATOR=" in result.out) is told


@pytest.mark.long
def test_init_writes_only_non_default_settings(home: Path, certmesh: Certmesh) -> None:
    assert certmesh("init", *LOCAL, "--mesh-port", "18743").status == Exit.OK
    assert tomllib.loads((home / "certmesh.toml").read_text()) == {
        "node": {"name": "atlas", "addresses": ["127.0.0.1"]},
        "listen": {"enroll": "127.0.0.1:7642", "mesh": "127.0.0.1:18743"},
        "ca": {"kdf_memory": 8388608, "kdf_passes": 1},
        "approval": {"decider": "queue"},
    }


@pytest.mark.long
def test_supervisord_conf_uses_absolute_interpreter_path(home: Path, certmesh: Certmesh) -> None:
    certmesh("init", *LOCAL)
    table = (home / "supervisord.conf").read_text()
    lines = [line for line in table.splitlines() if line.startswith("command=")]
    assert lines
    assert all(line.startswith("command=/") for line in lines)


@pytest.mark.long
def test_init_lowercases_mesh_and_node_names(certmesh: Certmesh, home: Path) -> None:
    result = certmesh("init", "HOME", "--listen", "127.0.0.1", "--node-name", "NAS", *FAST_KDF)
    assert result.status == Exit.OK, result.err
    assert "using home instead of HOME" in result.err
    assert 'mesh "home" created; this host is nas' in result.out
    assert tomllib.loads((home / "certmesh.toml").read_text())["node"]["name"] == "nas"


@pytest.mark.long
def test_init_rejects_invalid_mesh_name_and_suggests_valid_one(certmesh: Certmesh) -> None:
    result = certmesh("init", "My Home", *LOCAL)
    assert result.status == Exit.REFUSED
    assert "invalid mesh name 'my home'" in result.err
    assert "init my-home" in result.err


@pytest.mark.long
def test_init_json_includes_pin_passphrase_and_totp_uri(certmesh: Certmesh) -> None:
    body = certmesh("--json", "init", "demo", *LOCAL).body
    assert body["schema"] == "certmesh.init/1"
    assert len(body["pin"]) == 64
    assert len(body["passphrase"].split()) == 6
    assert body["totp_uri"].startswith("otpauth://totp/")
    assert body["next"]


@pytest.mark.long
def test_init_does_not_print_user_supplied_passphrase(tmp_path: Path, certmesh: Certmesh) -> None:
    secret = tmp_path / "secret"
    secret.write_text("correct horse battery\n")
    result = certmesh("--json", "init", *LOCAL, "--passphrase-file", str(secret))
    assert result.status == Exit.OK
    assert "correct horse" not in result.out + result.err
    assert "passphrase" not in result.body


@pytest.mark.long
def test_second_init_exits_9_and_changes_nothing(home: Path, certmesh: Certmesh) -> None:
    certmesh("init", *LOCAL)
    before = file_contents_by_path(home)
    result = certmesh("init", "other", *LOCAL, "--setting", "log.level=debug")
    assert result.status == Exit.CONFLICT
    assert file_contents_by_path(home) == before


@pytest.mark.long
def test_init_can_be_retried_after_failure(home: Path, certmesh: Certmesh) -> None:
    failed = certmesh("init", "no.dots", *LOCAL, "--mesh-port", "1")
    assert failed.status == Exit.REFUSED, failed.err
    assert not (home / "certmesh.toml").exists()
    assert certmesh("init", *LOCAL, "--mesh-port", "2").status == Exit.OK


def test_init_with_unknown_setting_exits_78_and_creates_nothing(
    home: Path, certmesh: Certmesh
) -> None:
    result = certmesh("init", "--setting", "log.colour=red")
    assert result.status == Exit.SETTINGS
    assert "colour" in result.err
    assert list(home.iterdir()) == []


@pytest.mark.parametrize("line", ["log", "log.level", "=x", "a.b.c=1", ".x=1"])
def test_malformed_setting_option_is_usage_error(line: str, certmesh: Certmesh) -> None:
    result = certmesh("init", "--setting", line)
    assert result.status == Exit.USAGE
    assert "section.key=value" in result.err


def test_init_rejects_directory_with_unrelated_files(home: Path, certmesh: Certmesh) -> None:
    """Otherwise `--home /srv` would restrict the permissions of `/srv`."""
    (home / "photos").mkdir()
    home.chmod(0o755)
    assert certmesh("init", *LOCAL).status == Exit.CONFLICT
    assert home.stat().st_mode & 0o777 == 0o755


def test_init_rejects_home_path_too_long_for_unix_sockets(
    tmp_path: Path, certmesh: Certmesh
) -> None:
    deep = tmp_path / ("d" * 100)
    result = certmesh("--home", str(deep), "init", *LOCAL)
    assert result.status == Exit.SETTINGS
    assert "too long" in result.err
    assert not deep.exists()


@pytest.mark.long
def test_init_keeps_existing_settings_and_rejects_conflicting_options(
    home: Path, certmesh: Certmesh
) -> None:
    file = home / "certmesh.toml"
    file.write_text('# mine\nnode.name = "rock"\n')
    contrary = certmesh("init", "--node-name", "atlas", *FAST_KDF)
    assert contrary.status == Exit.USAGE
    assert file.read_text() == '# mine\nnode.name = "rock"\n'
    body = certmesh("--json", "init", *FAST_KDF).body
    assert body["host"] == "rock"
    assert "# mine" in file.read_text()


def test_join_uses_host_name_from_invite(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    fake_enrollment_program.set_output({"kind": "fingerprint", "pin": PIN}, make_joined_message())
    result = certmesh("join", invite(), "--listen", "127.0.0.2")
    assert result.status == Exit.OK, result.err
    assert "joined home as nas" in result.out
    assert "9f3a 41c2" in result.err
    assert "its mesh name is nas" in result.err  # this machine has another name
    (given,) = fake_enrollment_program.inputs
    assert (given["invite"], given["host"], given["wait_s"]) == (invite(), "nas", 0)
    settings = tomllib.loads((home / "certmesh.toml").read_text())
    assert settings["node"] == {"name": "nas", "addresses": ["127.0.0.2"]}
    assert (home / "supervisord.conf").exists()


def set_hostname(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", name, "", "", "")))


def test_reusable_invite_joins_under_the_machines_name_if_it_matches(
    fake_enrollment_program: FakeEnrollmentProgram,
    certmesh: Certmesh,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_hostname(monkeypatch, "db-1")
    assert certmesh("--json", "join", invite("web-*")).body["code"] == "name_not_allowed"
    assert not fake_enrollment_program.inputs
    set_hostname(monkeypatch, "Web-1.lan")
    fake_enrollment_program.set_output(make_joined_message(host="web-1"))
    assert certmesh("--json", "join", invite("web-*")).body["changed"] is True
    assert [given["host"] for given in fake_enrollment_program.inputs] == ["web-1"]


@pytest.mark.parametrize("pattern", ["web-*", "*"])
def test_join_waits_until_the_machine_has_its_name(
    fake_enrollment_program, certmesh, monkeypatch, pattern
):
    fake_enrollment_program.set_output(make_joined_message(host="web-1"))
    set_hostname(monkeypatch, "localhost")
    assert certmesh("join", "--wait", "1ms", invite(pattern)).status == Exit.REFUSED
    names = iter(["localhost"] * 3)
    monkeypatch.setattr(join, "derive_node_name_from_hostname", lambda: next(names, "web-1"))
    assert certmesh("join", "--wait", "10m", invite(pattern)).status == Exit.OK
    (given,) = fake_enrollment_program.inputs
    assert given["host"] == "web-1"


def test_repeated_join_reads_a_utf16_invite(fake_enrollment_program, certmesh):
    fake_enrollment_program.set_output(make_joined_message())
    for _ in range(2):
        assert certmesh("join", "-", typed=invite().encode("utf-16")).status == Exit.OK


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "hosts"), [("clock_skew", ["nas", "nas", "pi"]), ("invite_used", ["nas", "pi"])]
)
def test_container_retries_after_a_passing_error_or_with_a_new_invite(
    fake_enrollment_program, home, tmp_path, monkeypatch, code, hosts
):
    file, contents = tmp_path / "invite", ["", "", invite(), invite(), invite("pi")]

    def advance(_ctx):
        if not contents:
            return True
        file.write_text(contents.pop(0))
        return False

    fake_enrollment_program.set_output({"kind": "fault", "code": code, "detail": "why"}, status=7)
    monkeypatch.setenv(first_start.INVITE_FILE_VARIABLE, str(file))
    monkeypatch.setattr(first_start, "JOIN_RETRY_MS", 0)
    monkeypatch.setattr(first_start, "POLL_INTERVAL_MS", 0)
    monkeypatch.setattr(first_start, "_is_mesh_membership_complete", advance)
    first_start.wait_until_node_belongs_to_mesh(ctx := Mock(home=home))
    assert [given["host"] for given in fake_enrollment_program.inputs] == hosts
    for reason in ("why", "empty"):
        assert reason in str(ctx.screen.mock_calls)


def test_join_reads_invite_from_stdin(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    fake_enrollment_program.set_output(make_joined_message())
    result = certmesh("--json", "join", "-", typed=f"{invite()}\n")
    assert result.body["state"] == "joined"
    assert result.body["not_after"] == "2026-11-23T13:20:00Z"
    assert fake_enrollment_program.inputs[0]["invite"] == invite()


def test_join_accepts_line_wrapped_invite(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    fake_enrollment_program.set_output(make_joined_message())
    first, second = invite()[:70], invite()[70:]
    assert certmesh("join", "--dry-run", "-", typed=f"Hello\n{first}\n{second}\nBye\n").status == 0
    assert certmesh("join", "--dry-run", first, second).status == Exit.OK
    saved = f"\ufeff{first}\r\n{second}\r\n".encode("utf-16-le")
    assert certmesh("join", "--dry-run", "-", typed=saved).status == Exit.OK
    assert [given["invite"] for given in fake_enrollment_program.inputs] == [invite()] * 3
    result = certmesh("join", "--dry-run", "-", typed="Grüße\n".encode("cp1252"))
    assert (result.status, ENCODING_HINT in result.err) == (Exit.USAGE, True)


@pytest.mark.parametrize("text", ["cm1:", "cm1:!!!", "hello", "cm1:e30", "cm2:abc"])
def test_malformed_invite_is_usage_error(
    text: str, home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    assert certmesh("join", text).status == Exit.USAGE
    assert fake_enrollment_program.inputs == []
    assert list(home.iterdir()) == []


def test_join_rejects_invite_for_another_host_without_sending_it(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    result = certmesh("join", invite("nas"), "--node-name", "pi")
    assert result.status == Exit.REFUSED
    assert fake_enrollment_program.inputs == []


def test_join_under_new_name_updates_settings_only_on_success(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    file = home / "certmesh.toml"
    file.write_text('# mine\n[node]\nname = "scanner"\naddresses = ["127.0.0.2"]\n')
    fake_enrollment_program.set_output(
        {"kind": "fault", "code": "pin_mismatch", "detail": "no", "hint": ""}, status=7
    )
    assert certmesh("join", invite("scanner-2"), "--node-name", "scanner-2").status == Exit.REFUSED
    assert 'name = "scanner"' in file.read_text()
    fake_enrollment_program.set_output(make_joined_message())
    assert certmesh("join", invite("scanner-2"), "--node-name", "scanner-2").status == Exit.OK
    assert fake_enrollment_program.inputs[-1]["host"] == "scanner-2"
    settings = tomllib.loads(file.read_text())
    assert settings["node"] == {"name": "scanner-2", "addresses": ["127.0.0.2"]}
    assert "# mine" in file.read_text()


def test_join_rejects_pin_that_differs_from_invite(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    assert certmesh("join", invite(), "--pin", "0" * 64).status == Exit.REFUSED
    assert fake_enrollment_program.inputs == []
    fake_enrollment_program.set_output(make_joined_message())
    assert certmesh("join", invite(), "--pin", f"SHA256:{PIN.upper()}").status == Exit.OK


def test_join_can_be_retried_after_rejection(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    fake_enrollment_program.set_output(
        {"kind": "fault", "code": "pin_mismatch", "detail": "no", "hint": ""}, status=7
    )
    result = certmesh("--json", "join", invite())
    assert (result.status, result.body["code"]) == (Exit.REFUSED, "pin_mismatch")
    assert not (home / "certmesh.toml").exists()
    fake_enrollment_program.set_output(make_joined_message())
    assert certmesh("join", invite(), "--mesh-port", "18743").status == Exit.OK


def test_pending_join_exits_8_and_can_be_resumed(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    words = ["copper", "lantern", "orbit", "seven"]
    pending = {"kind": "pending", "ticket_id": "ab", "words": words, "retry_after_ms": 500}
    fake_enrollment_program.set_output(
        pending, {"kind": "waiting", "host": "nas", "ticket_id": "ab"}, status=8
    )
    code = ("join", "--url", "https://127.0.0.1:7642", "--pin", PIN, "--totp", "-")
    result = certmesh(*code, "--wait", "90s", typed="123456\n")
    assert result.status == Exit.WAITING
    assert "copper  lantern  orbit  seven" in result.err
    assert (home / "certmesh.toml").exists()
    assert (
        fake_enrollment_program.inputs[0]["totp"],
        fake_enrollment_program.inputs[0]["wait_s"],
    ) == ("123456", 90)
    assert certmesh("--json", *code, typed="123456\n").body["words"] == words
    fake_enrollment_program.set_output(make_joined_message())
    assert certmesh(*code, typed="123456\n").status == Exit.OK


def test_join_sends_no_totp_code_without_pin_or_terminal(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    result = certmesh("join", "--url", "https://127.0.0.1:7642", "--totp", "-", typed="123456\n")
    assert result.status == Exit.USAGE
    assert "--pin" in result.err
    assert fake_enrollment_program.inputs == []


def test_join_with_yes_still_requires_pin(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    code = ("--totp", "-")
    result = certmesh("--yes", "join", "--url", "https://127.0.0.1:7642", *code, typed="123456\n")
    assert result.status == Exit.USAGE
    assert fake_enrollment_program.inputs == []


@pytest.mark.long
def test_interactive_join_shows_ca_fingerprint_once(
    home: Path,
    fake_enrollment_program: FakeEnrollmentProgram,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    code = tmp_path / "code"
    code.write_text("123456\n")
    fake_enrollment_program.set_output({"kind": "fingerprint", "pin": PIN}, make_joined_message())
    monkeypatch.setenv("ENROL_PROBE", json.dumps([{"kind": "fingerprint", "pin": PIN}]))
    url = ("--url", "https://127.0.0.1:7642", "--node-name", "nas", "--totp-file", str(code))
    status, shown = run_cli_on_pseudo_terminal(("--home", str(home), "join", *url), b"y\n")
    assert status == Exit.OK, shown
    assert shown.count(b"CA  sha256") == 1


@pytest.mark.parametrize("pin", ["", "9f3a", "z" * 64, PIN + "00"])
def test_join_rejects_malformed_pin(pin: str, certmesh: Certmesh) -> None:
    result = certmesh("join", "--url", "https://127.0.0.1:7642", "--pin", pin, "--totp", "-")
    assert result.status == Exit.USAGE
    assert "--pin" in result.err


def test_join_rejects_totp_code_as_argument(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    """Other users can read a process's arguments."""
    url = ("--url", "https://127.0.0.1:7642", "--pin", PIN)
    result = certmesh("join", *url, "--totp", "123456")
    assert result.status == Exit.USAGE
    assert "--totp -" in result.err
    assert "--totp-file" in result.err
    assert "123456" not in result.err
    assert fake_enrollment_program.inputs == []
    assert not home.joinpath("certmesh.toml").exists()


def test_join_reads_totp_code_from_file(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh, tmp_path: Path
) -> None:
    code = tmp_path / "code"
    code.write_text("123456\n")
    fake_enrollment_program.set_output(make_joined_message())
    url = ("--url", "https://127.0.0.1:7642", "--pin", PIN)
    assert certmesh("join", *url, "--totp-file", str(code)).status == Exit.OK
    assert fake_enrollment_program.inputs[0]["totp"] == "123456"


def test_join_dry_run_writes_no_settings(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh
) -> None:
    fake_enrollment_program.set_output(
        {"kind": "fingerprint", "pin": PIN}, {"kind": "checked", "host": "nas"}
    )
    assert certmesh("join", invite(), "--dry-run").status == Exit.OK
    assert fake_enrollment_program.inputs[0]["dry_run"] is True
    assert not (home / "certmesh.toml").exists()


@pytest.mark.long
def test_join_on_enrolled_node_exits_9(
    home: Path, certmesh: Certmesh, fake_enrollment_program: FakeEnrollmentProgram
) -> None:
    certmesh("init", *LOCAL)
    before = file_contents_by_path(home)
    assert certmesh("join", invite()).status == Exit.CONFLICT
    assert file_contents_by_path(home) == before
    assert fake_enrollment_program.inputs == []


def test_rejoining_deletes_old_key_only_after_successful_dry_run(
    member_home: Paths, certmesh: Certmesh, fake_enrollment_program: FakeEnrollmentProgram
) -> None:
    refused = certmesh("join", invite("atlas"))
    assert refused.status == Exit.CONFLICT
    assert "join --again INVITE" in refused.err
    key = member_home.certificates / "atlas" / "v0001" / "key.pem"
    key.parent.mkdir(parents=True)
    key.write_text("key")
    again = ("join", "--again", invite("atlas"), "--yes")
    fake_enrollment_program.set_output(
        {"kind": "fault", "code": "peer_unreachable", "detail": "nobody", "hint": ""}
    )
    assert certmesh(*again).status != Exit.OK
    assert member_home.membership.exists()
    assert key.exists()
    fake_enrollment_program.set_output(make_joined_message())
    assert certmesh(*again, "--dry-run").status == Exit.OK
    assert key.exists()
    assert certmesh(*again).status == Exit.OK
    assert [request["dry_run"] for request in fake_enrollment_program.inputs] == [
        True,
        True,
        True,
        False,
    ]
    assert not key.exists()
    assert not member_home.membership.exists()
    assert next(member_home.data.glob("left-*/membership.json")).exists()


def test_rejoining_with_invite_for_other_host_keeps_existing_membership(
    member_home: Paths, certmesh: Certmesh, fake_enrollment_program: FakeEnrollmentProgram
) -> None:
    result = certmesh("join", "--again", invite("atlas"), "--node-name", "elm", "--yes")
    assert "the invite is for atlas, not for elm" in result.err
    assert (fake_enrollment_program.inputs, member_home.membership.exists()) == ([], True)
    fake_enrollment_program.set_output(
        {"kind": "fault", "code": "name_not_allowed", "detail": "no", "hint": ""}
    )
    assert certmesh("join", "--again", invite("oak"), "--yes").status != Exit.OK
    assert [request["host"] for request in fake_enrollment_program.inputs] == ["atlas"], (
        "the dry run must use the node's configured name"
    )
    assert member_home.membership.exists()


@pytest.mark.parametrize("says", ["nothing", "[1]", "crash"])
def test_enrollment_program_crash_reports_log_path_without_traceback(
    says: str, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh, tmp_path: Path
) -> None:
    program = tmp_path / "programs" / "workers" / "enroll.py"
    texts = {"nothing": "", "[1]": "print([1])", "crash": "raise SystemExit(77)"}
    program.write_text(texts[says])
    result = certmesh("join", invite())
    assert result.status == Exit.FAILED
    assert "enroll-by-hand.log" in result.err
    assert "Traceback" not in result.err
    assert fake_enrollment_program.inputs == []


def test_invite_is_not_in_child_arguments_or_environment(
    fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh, tmp_path: Path
) -> None:
    seen = tmp_path / "seen"
    program = tmp_path / "programs" / "workers" / "enroll.py"
    spy = f'open({str(seen)!r}, "w").write(repr(sys.argv) + repr(dict(os.environ)))\n'
    program.write_text(FAKE_ENROLL_PROGRAM.replace("given =", f"{spy}given =", 1))
    fake_enrollment_program.set_output(make_joined_message())
    certmesh("join", invite())
    assert seen.exists()
    assert invite()[4:] not in seen.read_text()
    assert "ENROL_SAYS" in seen.read_text()


def test_join_keeps_settings_if_it_crashes_after_writing_membership(
    home: Path, fake_enrollment_program: FakeEnrollmentProgram, certmesh: Certmesh, tmp_path: Path
) -> None:
    program = tmp_path / "programs" / "workers" / "enroll.py"
    program.write_text(
        "import pathlib, sys\n"
        "pathlib.Path(sys.argv[1]).with_name('membership.json').write_text('{}')\n"
        "sys.exit(99)\n"
    )
    assert certmesh("join", invite()).status == Exit.FAILED
    assert (home / "certmesh.toml").exists()
    assert fake_enrollment_program.inputs == []


def list_problem_codes(result: CommandResult) -> list[str]:
    return [problem["code"] for problem in result.body.get("problems", ())]


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--node-name", "atlas")])
def test_init_in_a_script_only_warns_about_the_name_localhost(certmesh, monkeypatch, options):
    set_hostname(monkeypatch, "localhost.localdomain")
    result = certmesh("init", "home", "--listen", "127.0.0.1", "--json", *FAST_KDF, *options)
    assert result.status == Exit.OK
    assert ("node.named_localhost" in list_problem_codes(result)) == (not options)


@pytest.mark.long
def test_advice_about_the_name_localhost_leads_to_another_name(certmesh, monkeypatch):
    set_hostname(monkeypatch, "localhost")
    init = ("init", "home", "--listen", "127.0.0.1", *FAST_KDF)
    (warning,) = (line for line in certmesh(*init).err.splitlines() if "ca destroy" in line)
    assert "config unset node.name" in warning
    assert certmesh("ca", "destroy", "--mesh", "home", "--yes").status == Exit.OK
    assert certmesh("config", "unset", "node.name").status == Exit.OK
    assert "this host is atlas" in certmesh(*init, "--node-name", "atlas").out


@pytest.mark.long
def test_init_at_a_terminal_offers_another_name_than_localhost(home, certmesh, monkeypatch):
    set_hostname(monkeypatch, "localhost")
    monkeypatch.setattr(CLIContext, "is_interactive", True)
    result = certmesh("init", "home", "--listen", "127.0.0.1", *FAST_KDF, typed="\n" * 8)
    assert result.status == Exit.OK, result.err
    assert tomllib.loads((home / "certmesh.toml").read_text())["node"]["name"] == "ca"


def test_join_warns_about_the_name_localhost(fake_enrollment_program, certmesh):
    fake_enrollment_program.set_output(make_joined_message(host="localhost"))
    result = certmesh("join", invite("localhost"), "--json")
    assert (result.status, list_problem_codes(result)) == (Exit.OK, ["node.named_localhost"])


def test_join_does_not_advise_a_rename_to_localhost(fake_enrollment_program, certmesh, monkeypatch):
    set_hostname(monkeypatch, "localhost")
    fake_enrollment_program.set_output(make_joined_message())
    result = certmesh("join", invite())
    assert (result.status, "host rename" in result.err) == (Exit.OK, False)


@pytest.mark.parametrize(
    ("addresses", "advised"), [(("2001:db8::7",), []), (("2001:db8::7", "fd00::7"), ["fd00::7"])]
)
def test_join_advises_only_an_address_that_the_ca_may_certify(
    real_broker, tmp_path, monkeypatch, addresses, advised
):
    live = tmp_path / "nas" / "live"
    write_key_and_certificate(live, serial=1, from_days=-1, to_days=1)
    issuing = real_broker.subsystems.authority.get_unlocked_issuer_or_raise().issuing_der
    (live / "chain.pem").write_text(ssl.DER_cert_to_PEM_cert(issuing))
    monkeypatch.setattr(join, "detect_addresses", lambda: addresses)
    ctx = Mock(paths=Mock(certificates=tmp_path), settings=Settings())
    join._print_note_if_certificate_has_no_ip(ctx, "nas")
    (note,) = ctx.screen.print_note.call_args.args
    assert Sentence(note).text.split("--add ")[1:] == advised
