"""Passphrase and settings files saved with other encodings, byte order marks or line endings."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.root_command import root
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.text import ENCODING_HINT
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import authority

PASSPHRASE = "für immer und ewig"
ENCODED_FILES = {
    "mark": b"\xef\xbb\xbf" + f"{PASSPHRASE}\r\n".encode(),
    "PowerShell": b"\xff\xfe" + f"{PASSPHRASE}\r\n".encode("utf-16-le"),
    "empty line first": f"\n{PASSPHRASE}\n".encode(),
}


@pytest.mark.parametrize("raw", ENCODED_FILES.values(), ids=ENCODED_FILES)
def test_passphrase_file_is_decoded_regardless_of_bom_and_line_endings(
    raw: bytes, console: FakeConsole, certmesh: Certmesh, tmp_path: Path
) -> None:
    console.answer("POST", "/v1/ca/unlock", authority())
    file = tmp_path / "secret"
    file.write_bytes(raw)
    assert certmesh("ca", "unlock", "--passphrase-file", str(file)).status == Exit.OK
    assert json.loads(console.asked[0].body) == {"passphrase": PASSPHRASE}


def test_passphrase_file_in_legacy_code_page_is_rejected(
    console: FakeConsole, certmesh: Certmesh, tmp_path: Path
) -> None:
    """Guessing the wrong encoding at `init` would lock out anyone who types the passphrase."""
    file = tmp_path / "secret"
    file.write_bytes(PASSPHRASE.encode("cp1252"))
    result = certmesh("ca", "unlock", "--passphrase-file", str(file))
    assert result.status == Exit.USAGE
    assert ENCODING_HINT in result.err
    assert not console.asked


def test_hook_add_preserves_content_of_utf16_settings_file(
    member_home: Paths, certmesh: Certmesh
) -> None:
    text = f"# für uns\r\n[log]\nlevel\u00a0= 'info'\n{member_home.settings.read_text()}"
    member_home.settings.write_bytes(b"\xff\xfe" + text.encode("utf-16-le"))
    result = certmesh("hook", "add", "mine", "--", "/bin/true")
    assert result.status == Exit.OK, result.err
    assert member_home.settings.read_bytes().decode().startswith("# für uns\r\n")
    assert 'hook.0.name = "mine"' in certmesh("config", "show", "hook").out


def test_output_escapes_characters_missing_from_terminal_encoding(member_home: Paths) -> None:
    member_home.settings.write_text('[node]\nname = "nas\u0142"\n', encoding="utf-8")
    args = ["--home", str(member_home.home), "config", "show", "node"]
    result = CliRunner(charset="latin-1").invoke(root, args)
    assert result.exit_code == Exit.OK
    assert 'node.name = "nas\\u0142"' in result.stdout
