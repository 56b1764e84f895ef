"""The recovery kit can be pasted into a terminal as it is printed."""

import os
import select
import termios
from types import SimpleNamespace

import pytest

from broker.cli.terminal.prompt import read_recovery_kit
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
