"""Every command either only reads, performs an action each time, or reports `changed`."""

import click
import pytest

from broker.cli.root_command import root
from contrib.generate.answers import build_json_output_schema
from tests.broker.cli.command_tree import walk_commands

COMMANDS = [
    " ".join(words) for words, each in walk_commands(root) if not isinstance(each, click.Group)
]
READING_VERBS = {
    *("list", "show", "status", "check", "inspect", "verify", "validate", "export", "path", "log"),
    *("logs", "events", "needs-renewal", "schema", "reach", "peers", "ps", "version", "completion"),
    "dns",
}
ACTIONS = {
    *("restart", "sync", "open", "demo", "doctor", "bugreport", "config init", "ledger migrate"),
    *("cert renew", "hook test", "hook allow", "notify test", "ssh sign", "worker enroll"),
    *("device invite", "device sign", "device make", "backup create", "backup restore"),
    *("ca request", "ca install", "ca renew", "enrollment rotate-totp", "standby sync"),
    *("review close", "drill expiry", "drill restore", "drill primary-loss"),
}
"""Commands that act, or refuse to, each time they run."""
SCHEMAS = build_json_output_schema()["$defs"]


@pytest.mark.parametrize(
    "command",
    [each for each in COMMANDS if each not in ACTIONS and each.split()[-1] not in READING_VERBS],
)
def test_idempotent_command_always_reports_changed(command: str) -> None:
    name = command.replace("host ", "member ").replace("device ", "guest ").replace(" ", "-")
    schema = SCHEMAS.get(name) or SCHEMAS[name.rpartition("-")[0]]
    assert "changed" in schema["required"], "add it to the output, or list the command in ACTIONS"


def test_every_listed_action_exists() -> None:
    assert set(COMMANDS) >= ACTIONS
