"""`certmesh ca slot` and `ca unlock --code`."""

import base64
import json
import re
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import BadPassphraseError, ConflictError
from broker.common.runtime.exit_codes import Exit
from broker.wire.authority.ca import KeySlotView
from broker.wire.authority.key_slots import KeySlotChangeReply
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW, authority, node
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.totp import generate_totp_code

SLOTS = "/v1/ca/slots"
PASSPHRASE_SLOT, PEER = "ab" * 8, "cd" * 8
VIEW = replace(
    authority(),
    slots=(KeySlotView(PASSPHRASE_SLOT, "passphrase", NOW), KeySlotView(PEER, "peer", NOW, "nas")),
)


@pytest.fixture
def passphrase_file(tmp_path: Path) -> str:
    """A file containing the current passphrase."""
    path = tmp_path / "proof"
    path.write_text(f"{PASSPHRASE}\n")
    return str(path)


@pytest.fixture
def new_passphrase_file(tmp_path: Path) -> str:
    """A file with a new passphrase."""
    path = tmp_path / "fresh"
    path.write_text("a new and long passphrase, für später\n")
    return str(path)


def last_request_body(console: FakeConsole) -> dict[str, object]:
    """Return the JSON body of the last request to the console."""
    body = json.loads(console.asked[-1].body)
    assert isinstance(body, dict)
    return body


def test_ca_slot_list_shows_the_type_of_each_key_slot_and_its_peer_host(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer("GET", "/v1/ca", VIEW)
    result = certmesh("ca", "slot", "list")
    assert PEER in result.out
    assert "approval by nas" in result.out
    shown = certmesh("--json", "ca", "slot", "list").body
    assert [slot["kind"] for slot in shown["slots"]] == ["passphrase", "peer"]
    assert shown["slots"][1]["peer"] == "nas"


def test_ca_show_lists_peer_slot(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("GET", "/v1/ca", VIEW)
    console.answer("GET", "/v1/node", node())
    assert "peer nas (since" in certmesh("ca", "show").out


def list_slot_kinds(certmesh: Certmesh) -> list[str]:
    return [slot["kind"] for slot in certmesh("ca", "slot", "list", "--json").body["slots"]]


def test_slot_add_passphrase_sends_both_passphrases_and_prints_note(
    real_mesh: InProcessMesh, certmesh: Certmesh, passphrase_file: str, new_passphrase_file: str
) -> None:
    real_mesh.nominate_standby("nas")
    words = ("ca", "slot", "add", "passphrase", "--passphrase-file", passphrase_file)
    result = certmesh(*words, "--new-passphrase-file", new_passphrase_file)
    assert (result.status, "other" in result.err) == (Exit.OK, True)
    # Only a passphrase that has a slot can authorize the next change.
    added = certmesh(
        "ca", "slot", "add", "totp", "--passphrase-file", new_passphrase_file, "--json"
    )
    assert (added.status, "note" in added.body) == (Exit.OK, True)


def test_secrets_are_not_accepted_as_command_line_arguments(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    """Other users can read a process's arguments."""
    for option in ("--passphrase", "--new-passphrase", "--code"):
        result = certmesh("ca", "slot", "add", "passphrase", option, "secret")
        assert result.status == Exit.USAGE
    assert certmesh("ca", "slot", "add", "totp").status == Exit.USAGE, "no terminal and no file"
    assert console.asked == []


@pytest.mark.usefixtures("real_broker")
def test_slot_add_totp_prints_secret_and_disk_theft_warning(
    certmesh: Certmesh, passphrase_file: str
) -> None:
    result = certmesh("ca", "slot", "add", "totp", "--passphrase-file", passphrase_file)
    for part in ("otpauth://totp/", "disk theft", "ca unlock --code"):
        assert part in result.out


@pytest.mark.usefixtures("real_broker")
def test_slot_add_systemd_prints_setup_commands(certmesh: Certmesh, passphrase_file: str) -> None:
    result = certmesh("ca", "slot", "add", "systemd", "--passphrase-file", passphrase_file)
    [secret] = re.findall(r"systemd-creds encrypt --name=certmesh-ca (\S+) ", result.out)
    assert Path(secret).exists()
    assert f"shred -u {secret}" in result.out
    assert "LoadCredentialEncrypted=certmesh-ca:" in result.out


@pytest.mark.parametrize("outcome", ["sealed", "refused"])
def test_systemd_setup_commands_shred_secret_only_after_encrypting_it(
    console: FakeConsole, certmesh: Certmesh, passphrase_file: str, tmp_path: Path, outcome: str
) -> None:
    """The credential store directory may not exist yet, as on Debian 12."""
    works = outcome == "sealed"
    secret, tools = tmp_path / "my secret", tmp_path / "bin"
    secret.write_text("s")
    tools.mkdir()
    sealing = 'test -d "$(dirname "$4")" && cp "$3" "$4"' if works else "exit 1"
    for name, text in (("systemd-creds", sealing), ("shred", 'rm "$2"')):
        (tools / name).write_text(f"#!/bin/sh\n{text}\n")
        (tools / name).chmod(0o755)
    console.answer("POST", SLOTS, KeySlotChangeReply("ef" * 8, "systemd", str(secret)))
    result = certmesh("ca", "slot", "add", "systemd", "--passphrase-file", passphrase_file)
    lines = result.out.partition("as root:\n")[2].partition("then add")[0]
    script = lines.replace("/etc/credstore.encrypted", str(tmp_path / "store"))
    path = f"{tools}:/usr/bin:/bin"
    subprocess.run(["sh"], input=script, text=True, env={"PATH": path}, check=works)
    assert secret.exists() is not works
    assert (tmp_path / "store/certmesh-ca").exists() is works


def test_peer_option_is_required_for_peer_slot_and_rejected_otherwise(
    console: FakeConsole, certmesh: Certmesh, passphrase_file: str
) -> None:
    end = ("--passphrase-file", passphrase_file)
    assert certmesh("ca", "slot", "add", "peer", *end).status == Exit.USAGE
    assert certmesh("ca", "slot", "add", "totp", "--peer", "nas", *end).status == Exit.USAGE
    console.answer("POST", SLOTS, KeySlotChangeReply(PEER, "peer"))
    result = certmesh("ca", "slot", "add", "peer", "--peer", "nas", *end)
    assert (result.status, "approval by nas" in result.out) == (Exit.OK, True)
    assert last_request_body(console)["peer"] == "nas"


@pytest.mark.usefixtures("real_broker")
def test_slot_remove_requires_yes_even_with_json(certmesh: Certmesh, passphrase_file: str) -> None:
    end = ("--passphrase-file", passphrase_file)
    slot_id = certmesh("ca", "slot", "add", "totp", *end, "--json").body["slot_id"]
    words = ("ca", "slot", "remove", slot_id[:8], *end)
    for before in ((), ("--json",)):
        assert certmesh(*before, *words).status == Exit.USAGE
    assert "totp" in list_slot_kinds(certmesh)
    assert certmesh("--yes", "--json", *words).body["slot_id"] == slot_id
    assert "totp" not in list_slot_kinds(certmesh)


@pytest.mark.usefixtures("real_broker")
def test_slot_remove_with_unknown_id_removes_nothing(
    certmesh: Certmesh, passphrase_file: str
) -> None:
    before, words = list_slot_kinds(certmesh), ("--yes", "ca", "slot", "remove")
    assert (
        certmesh(*words, "0123456789", "--passphrase-file", passphrase_file).status == Exit.FAILED
    )
    assert list_slot_kinds(certmesh) == before


def test_slot_add_exits_7_for_wrong_passphrase_and_9_for_conflict(
    console: FakeConsole, certmesh: Certmesh, passphrase_file: str
) -> None:
    words = ("ca", "slot", "add", "credential", "--passphrase-file", passphrase_file)
    console.set_error_reply("POST", SLOTS, BadPassphraseError("no"), 403)
    assert certmesh(*words).status == Exit.REFUSED
    console.set_error_reply("POST", SLOTS, ConflictError("there is one already"), 409)
    assert certmesh(*words).status == Exit.CONFLICT


@pytest.mark.usefixtures("real_broker")
def test_ca_unlock_reads_totp_code_from_file_and_strips_spaces(
    certmesh: Certmesh, passphrase_file: str, tmp_path: Path
) -> None:
    slot = certmesh(
        "ca", "slot", "add", "totp", "--passphrase-file", passphrase_file, "--json"
    ).body
    certmesh("ca", "lock")
    code = generate_totp_code(base64.b32decode(slot["totp_key"].replace(" ", "")))
    path = tmp_path / "code"
    path.write_text(f"{code[:3]} {code[3:]}\n")
    assert "CA unlocked" in certmesh("ca", "unlock", "--code-file", str(path)).out
    assert certmesh("ca", "unlock", "--code", typed="123456\n").status == Exit.USAGE
    both = ("--code-file", str(path), "--passphrase-file", str(path))
    assert certmesh("ca", "unlock", *both).status == Exit.USAGE
