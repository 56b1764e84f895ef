"""The recovery kit can be pasted into a terminal as it is printed, or read from notes."""

import os
import select
import termios
from types import SimpleNamespace

import pytest

from broker.cli.terminal.prompt import read_recovery_kit
from broker.common import kit_text
from broker.server.rules.pki.recovery_kit import format_recovery_secret, parse_recovery_secret


@pytest.mark.parametrize("separator", ["-", "\n  ", "\r\n"])
@pytest.mark.parametrize("source", [None, "-"])
@pytest.mark.parametrize("heading", ["", "more of the printed page\n" * 8], ids=["secret", "page"])
def test_pasted_kit_is_read_from_one_line_or_two_without_echo(
    separator, source, heading, monkeypatch
):
    secret = bytes(range(32))
    text = format_recovery_secret(secret)
    pastes = iter([f"{heading}\nsecret\n{text[:34]}{separator}{text[35:]}\n".encode()])
    outer, inner = os.openpty()
    with os.fdopen(outer, "wb", 0) as keyboard, os.fdopen(inner) as terminal:
        mode = termios.tcgetattr(terminal)
        monkeypatch.setattr("sys.stdin", terminal)
        monkeypatch.setattr("click.echo", lambda *_, **__: keyboard.write(next(pastes, b"")))
        typed = read_recovery_kit(SimpleNamespace(is_interactive=True), source)
        assert select.select([outer], [], [], 0)[0] == []
        assert termios.tcgetattr(terminal) == mode
    assert parse_recovery_secret(typed) == secret


SECRET = bytes(range(100, 132))
PIN = "ab2c" * 16
DOWNLOAD = f"debian.iso sha256 {'9f' * 32}\n"


def read_notes(tmp_path, text, encoding="utf-8"):
    file = tmp_path / "notes"
    file.touch(0o600)
    file.write_text(text, encoding=encoding)
    return read_recovery_kit(SimpleNamespace(is_interactive=False), str(file))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_only_the_kit_is_taken_from_long_notes(tmp_path, encoding):
    others = "the café's password is swordfish\n" * 3000
    kit = f"| sha256 | {PIN} |\n| secret | {format_recovery_secret(SECRET)} |\n"
    sent = read_notes(tmp_path, f"{others}{DOWNLOAD}{kit}{DOWNLOAD}{others}", encoding)
    assert "swordfish" not in sent
    assert kit_text.parse(sent) == (SECRET, PIN)


def test_distant_fingerprint_is_not_the_kits(tmp_path):
    notes = DOWNLOAD + "another note\n" * 400 + format_recovery_secret(SECRET)
    assert kit_text.parse(read_notes(tmp_path, notes)) == (SECRET, "")
