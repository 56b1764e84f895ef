"""Every command that changes the mesh through the admin API has a test against a real broker.

Like the check of option coverage, this reads the source instead of running the tests.
"""

import ast
import inspect
import re
from collections.abc import Collection
from pathlib import Path

import click
import pytest

import broker.cli
from broker.cli.root_command import root
from broker.wire import messages
from tests.cli.option_usage import Command, find_scopes, iter_word_runs, walk_commands

CHANGES = {"post", *(e.request.__name__ for e in messages.ENDPOINTS if e.method != "GET")}
"""The client's method for a hand-written route, and the requests that change something."""
REAL_BROKER = re.compile(r"\b(real_broker|real_mesh|running_console|broker\.ledger)\b")
OWN_SOURCE = Path(__file__).read_text("utf-8")
NOT_A_CHANGE = {("open",)}
"""`open` only creates a browser session, which the console keeps in memory."""


def find_identifiers(node: ast.AST) -> set[str]:
    """Return the names that `node` calls, without their modules."""
    called = (each.func for each in ast.walk(node) if isinstance(each, ast.Call))
    return {getattr(function, "attr", None) or getattr(function, "id", "") for function in called}


def find_changing_commands() -> set[Command]:
    commands = {}
    for words, command in walk_commands(root):
        if not isinstance(command, click.Group):
            function = inspect.unwrap(command.callback)
            commands[Path(inspect.getfile(function)), function.__name__] = words
    calls = {}
    for file in Path(broker.cli.__file__).with_name("commands").rglob("*.py"):
        scopes = find_scopes(file.read_text("utf-8"))
        own = {scope[0]: find_identifiers(scope[0]) for scope in scopes.values()}
        for name, scope in scopes.items():
            if isinstance(scope[0], ast.FunctionDef) and not name.startswith("_"):
                calls[file, name] = set().union(*(own[node] for node in scope))
    # A function that commands in other modules share counts too.
    helpers = {key[1] for key, names in calls.items() if names & CHANGES and key not in commands}
    return {words for key, words in commands.items() if calls.get(key, set()) & (CHANGES | helpers)}


def find_tested_commands(source: str, commands: Collection[Command]) -> set[Command]:
    """Return the commands that the tests in `source` run against a real broker."""
    scopes = find_scopes(source)
    real = {scope[0] for scope in scopes.values() if REAL_BROKER.search(ast.unparse(scope[0]))}
    marks = scopes.get("pytestmark", [])
    nodes = {
        node
        for name, scope in scopes.items()
        if name.startswith("test_") and real.intersection([*scope, *marks])
        for node in scope
    }
    runs = {run for node in nodes for run in iter_word_runs(node)}
    return {run[i : i + n] for run in runs for i in range(len(run)) for n in (1, 2, 3)} & {
        *commands
    }


@pytest.mark.long
def test_every_command_that_changes_the_mesh_is_tested_against_a_real_broker() -> None:
    changing = find_changing_commands() - NOT_A_CHANGE
    assert {("member", "revoke"), ("invite", "create"), ("notify", "test")} <= changing
    assert ("member", "show") not in changing
    sources = (file.read_text("utf-8") for file in Path(__file__).parent.rglob("test_*.py"))
    relevant = (text for text in sources if REAL_BROKER.search(text) and text != OWN_SOURCE)
    tested = set().union(*(find_tested_commands(text, changing) for text in relevant))
    assert sorted(map(" ".join, changing - tested)) == []


def test_command_that_gets_only_canned_replies_does_not_count() -> None:
    source = """
def test_one(console, certmesh): certmesh("token", "create", "ci")
def test_two(real_broker, certmesh): certmesh("--yes", "token", "revoke", "ci")
"""
    commands = {("token", "create"), ("token", "revoke")}
    assert find_tested_commands(source, commands) == {("token", "revoke")}
