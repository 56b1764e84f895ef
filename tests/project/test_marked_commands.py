"""Every command that a message suggests is marked, unless the message is stored or is a file."""

import ast
from pathlib import Path

import pytest
from mypy import api

from broker.wire import stored_wording
from tests.support import suggested_commands
from tests.support.suggested_commands import ROOT

STORED = (
    "broker/common/deploy/",
    "broker/common/proxy/inspection.py",
    "broker/common/proxy/relay.py",
    "broker/common/proxy/usability/advice.py",
    "broker/common/proxy/ways_around.py",
    "broker/server/authority/sites/lost_lists.py",
    "broker/server/cluster/failover/recovery_reviews.py",
    "broker/server/cluster/failover/restored_services.py",
    "broker/server/monitoring/notifications/logic/",
    "workers/notify/credentials.py",
    "workers/renewal/",
)
"""These write reports, reviews and alerts, which are stored as text and read back."""
NOT_FOR_THE_READERS_SHELL = (
    # Files, pages and output for a package's scripts
    "broker/cli/commands/bugreport/",
    "broker/cli/commands/cert/services/declared/records.py",
    "broker/cli/commands/cert/services/declared/writing.py",
    "broker/common/proxy/templates.py",
    "broker/cli/commands/init/recovery_kit.py",
    "broker/cli/demo/",
    "broker/cli/service/removal.py",
    "broker/common/display/acme_client_configs/",
    "broker/server/holders/roster/replacement.py",
    "broker/wire/monitoring/metrics.py",
    "workers/console/site/audit.py",
    "workers/shared/httpserver/openapi.py",
    # Messages for an ACME client or a process table
    "broker/server/holders/acme/challenges.py",
    "workers/acme/",
    "workers/remote_renewal/",
    "workers/validator/",
    # Messages that only name a command
    "broker/cli/commands/cert/command.py",
    "broker/cli/commands/dashboard.py",
    "broker/cli/node/timer.py",
    "broker/common/settings/probe_target.py",
)
HELP_ARGUMENTS = {"help", "epilog"}
TAKE_COMMAND_LINES = {"Command": 0, "Action": 0, "build_action": 0, "ProblemRule": 3}
"""The position of the argument that is a command line."""


def iter_unmarked():
    """Yield the location and text of each string that has a command, and does not mark it."""
    for path in sorted((*ROOT.glob("broker/**/*.py"), *ROOT.glob("workers/**/*.py"))):
        nodes = list(suggested_commands.iter_nodes(path))
        module = nodes[0][1]
        exempt = {id(part) for node in ast.walk(module) for part in iter_exempt(node)}
        for location, node in nodes:
            text = suggested_commands.get_string_literal_text(node)
            is_comment = text.startswith(("# ", "; certmesh ", "// "))
            if id(node) in exempt or is_comment or isinstance(node, ast.BinOp):
                continue
            lines = [text[c.start : c.end] for c in stored_wording.read_commands(text).commands]
            if any("certmesh " in line for line in lines):
                yield location, text


def iter_exempt(node):
    match node:
        case ast.keyword(name, value) if name in HELP_ARGUMENTS:
            yield value
        case ast.Call(ast.Name(name), [_, *_] as arguments) if name in TAKE_COMMAND_LINES:
            yield from ast.walk(arguments[TAKE_COMMAND_LINES[name]])


@pytest.fixture(scope="module")
def unmarked():
    return list(iter_unmarked())


@pytest.mark.long
def test_commands_in_messages_are_marked(unmarked):
    allowed = STORED + NOT_FOR_THE_READERS_SHELL
    assert [one for one in unmarked if not one[0].startswith(allowed)] == [], "use Command()"
    unused = [place for place in allowed if not any(at.startswith(place) for at, _ in unmarked)]
    assert unused == []


@pytest.mark.long
def test_no_stored_command_depends_on_the_prose_around_it(unmarked, monkeypatch):
    texts = [text for location, text in unmarked if location.startswith(STORED)]
    with_prose = [stored_wording.read_commands(text) for text in texts]
    assert any(command.host for sentence in with_prose for command in sentence.commands)
    monkeypatch.setattr(stored_wording, "infer_command_host", lambda _before, _after: "")
    dependent = [one.text for one in with_prose if stored_wording.read_commands(one.text) != one]
    assert dependent == [], "write `on HOST: COMMAND` or `COMMAND, on HOST`"


MISTAKES = """\
from msgspec.structs import replace
from broker.common.sentences import Command, Sentence
from broker.wire.monitoring.problems import Action
up = Command("certmesh up")
kept = Sentence(t"run {up}"), f"run {up.text}", replace(Action(), command=up.text)
lost = f"run {up}"
stale = replace(Action(), advice="wait")
not_text = replace(Action(), command=up)
"""


@pytest.mark.long
def test_type_check_refuses_to_lose_commands(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(ROOT)
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    output, errors, _ = api.run(["--cache-dir", str(tmp_path), str(tmp_path / "mistakes.py")])
    lines = [line.split(":")[1] for line in output.splitlines() if ": error: " in line]
    assert lines == ["6", "7", "8"], output + errors
