"""The recovery kit can be typed as it is printed."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from broker.cli.terminal.prompt import read_recovery_kit
from broker.pki.recovery_kit import format_recovery_secret, parse_recovery_secret


@pytest.mark.parametrize("separator", ["-", "\n  "])
def test_kit_is_read_from_one_line_or_two(separator):
    secret = bytes(range(32))
    text = format_recovery_secret(secret)
    with CliRunner().isolation(f"{text[:34]}{separator}{text[35:]}\n"):
        typed = read_recovery_kit(SimpleNamespace(is_interactive=True), None)
    assert parse_recovery_secret(typed) == secret
