"""The secrets that `init` shows once are still on a small screen when it exits."""

import re
import textwrap
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.root_command import root
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.wire.authority.profiles import PROFILES
from tests.broker.cli.node.init_options import LOCAL


@pytest.mark.long
@pytest.mark.parametrize(
    ("profile", "options"), [*((name, ()) for name in PROFILES), ("just-me", ("--qr",))]
)
def test_init_ends_with_its_secrets(home: Path, profile: str, options: tuple[str, ...]) -> None:
    domains = [f"--domain=department-{number}.example.com" for number in range(12)]
    command = ["--home", str(home), "init", "demo", "--profile", profile, *domains, *LOCAL]
    result = CliRunner().invoke(root, [*command, *options])
    assert result.exit_code == 0, result.output
    lines = [row for line in result.output.splitlines() for row in textwrap.wrap(line, 80) or [""]]
    lower_half = "\n".join(lines[-12:])
    assert parse_recovery_secret(lower_half)
    assert re.search(r"^passphrase +\w+", lower_half, re.MULTILINE)
    assert ("TOTP key" in lower_half) == bool(options)
    assert ("█" in result.output) == bool(options)
