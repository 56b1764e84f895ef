"""`certmesh ca rollover` against a fake console."""

from pathlib import Path

import msgspec

from broker.errors import BadPassphraseError, ConflictError
from broker.runtime.exit_codes import Exit
from broker.units import UnixSeconds
from broker.wire.rollover import RolloverPhase, RolloverView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole

PATH = "/v1/ca/rollover"
OLD, NEW = "0a" * 32, "0b" * 32


def make_rollover_view(
    phase: RolloverPhase = "trusting",
    *,
    lacking: tuple[str, ...] = (),
    away: tuple[str, ...] = (),
    standbys: tuple[str, ...] = (),
) -> RolloverView:
    """Return the rollover status of a mesh with three members."""
    return RolloverView(
        phase=phase,
        pin=NEW if phase == "switched" else OLD,
        next_pin="" if phase == "none" else NEW,
        started_at=None if phase == "none" else UnixSeconds(1_700_000_000),
        trusting=3 - len(lacking) - len(away),
        members=3,
        lacking=lacking,
        away=away,
        standbys_lacking=standbys,
        detail="",
    )


def test_rollover_start_reads_passphrase_file_and_prints_next_fingerprint(
    certmesh: Certmesh, console: FakeConsole, tmp_path: Path
) -> None:
    console.answer("POST", PATH, make_rollover_view())
    secret = tmp_path / "passphrase"
    secret.write_text("thickness islamic barman\n")
    result = certmesh("ca", "rollover", "start", "--passphrase-file", str(secret))
    assert result.status == Exit.OK
    body = msgspec.json.decode(console.asked[0].body)
    assert body["passphrase"] == "thickness islamic barman"
    assert "0b0b 0b0b" in result.out
    assert "thickness" not in result.out + result.err


def test_rollover_start_without_terminal_requires_passphrase_file(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    result = certmesh("ca", "rollover", "start")
    assert (result.status, console.asked) == (Exit.USAGE, [])
    assert "--passphrase-file" in result.err


def test_rollover_start_with_wrong_passphrase_exits_7(
    certmesh: Certmesh, console: FakeConsole, tmp_path: Path
) -> None:
    console.set_error_reply("POST", PATH, BadPassphraseError("no slot opens"), 401)
    secret = tmp_path / "passphrase"
    secret.write_text("wrong\n")
    result = certmesh("ca", "rollover", "start", "--passphrase-file", str(secret))
    assert result.status == Exit.REFUSED


def test_rollover_status_lists_blocking_hosts_and_exits_3(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer(
        "GET", PATH, make_rollover_view(lacking=("pi",), away=("usb",), standbys=("nas",))
    )
    result = certmesh("ca", "rollover", "status")
    assert result.status == Exit.ATTENTION
    lines = [line.split("  ")[0] for line in result.out.splitlines()]
    assert {"waiting for", "offline", "standbys"} <= set(lines)


def test_rollover_status_exits_0_if_only_offline_members_lack_new_root(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer("GET", PATH, make_rollover_view(away=("usb",)))
    assert certmesh("ca", "rollover", "status").status == Exit.OK


def test_rollover_status_reports_when_no_rollover_is_in_progress(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer("GET", PATH, make_rollover_view("none"))
    result = certmesh("ca", "rollover", "status")
    assert result.status == Exit.OK
    assert "no rollover is in progress" in result.out


def test_rollover_finish_requires_confirmation_except_for_dry_run(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer("POST", f"{PATH}/finish", make_rollover_view("switched"))
    assert certmesh("ca", "rollover", "finish").status == Exit.USAGE
    assert console.asked == []
    assert certmesh("ca", "rollover", "finish", "--dry-run").status == Exit.OK
    assert certmesh("ca", "rollover", "finish", "--yes").status == Exit.OK
    bodies = [msgspec.json.decode(asked.body) for asked in console.asked]
    assert [body["dry_run"] for body in bodies] == [True, False]


def test_rollover_finish_prints_how_to_revoke_existing_acme_accounts(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer("POST", f"{PATH}/finish", make_rollover_view("switched"))
    result = certmesh("ca", "rollover", "finish", "--yes")
    assert "certmesh guest revoke GUEST --account ID" in " ".join(result.err.split())


def test_blocked_rollover_finish_prints_error_and_exits_9(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    error = ConflictError("pi does not trust the next root yet", hint="wait and try again")
    console.set_error_reply("POST", f"{PATH}/finish", error)
    result = certmesh("ca", "rollover", "finish", "--yes")
    assert result.status == Exit.CONFLICT
    assert "pi does not trust the next root yet" in result.err


def test_rollover_abort_requires_confirmation(certmesh: Certmesh, console: FakeConsole) -> None:
    console.answer("DELETE", PATH, make_rollover_view("none"))
    assert certmesh("ca", "rollover", "abort").status == Exit.USAGE
    assert certmesh("ca", "rollover", "abort", "--yes").status == Exit.OK
    assert [asked.method for asked in console.asked] == ["DELETE"]


def test_rollover_commands_share_one_json_schema(certmesh: Certmesh, console: FakeConsole) -> None:
    console.answer("GET", PATH, make_rollover_view(lacking=("pi",)))
    console.answer("DELETE", PATH, make_rollover_view("none"))
    console.answer("POST", f"{PATH}/finish", make_rollover_view("switched"))
    shown = certmesh("ca", "rollover", "status", "--json").body
    assert (shown["schema"], shown["lacking"]) == ("certmesh.ca-rollover/1", ["pi"])
    for words in (("finish", "--yes"), ("abort", "--yes")):
        assert certmesh("ca", "rollover", *words, "--json").body["schema"] == shown["schema"]
