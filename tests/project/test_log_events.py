"""`EventName` lists exactly the log events that the code emits."""

import ast
import functools
import json
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from broker.common.runtime import log_events
from broker.common.runtime.log_events import DEBUG_EVENTS, ERROR_EVENTS, WARNING_EVENTS, EventName
from broker.server.cluster.audit.trail import LOGGED_FACTS
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.ids import Service
from contrib.generate.markdown_tables import read_enum_member_docstring, tag
from tests.support.mesh.in_process_broker import InProcessBroker

ROOT = Path(__file__).parents[2]
SOURCES = [
    path
    for package in ("broker", "workers")
    for path in (ROOT / package).rglob("*.py")
    if path != Path(log_events.__file__)
]


@functools.cache
def parse_module_ast_nodes(path: Path) -> tuple[ast.AST, ...]:
    """Return all AST nodes of a module, or none if it does not mention `EventName`."""
    text = path.read_text(encoding="utf-8")
    return tuple(ast.walk(ast.parse(text))) if "EventName" in text else ()


def is_identifier_named(node: ast.AST, name: str) -> bool:
    """Return whether `node` is the bare identifier `name`."""
    return isinstance(node, ast.Name) and node.id == name


def find_referenced_event_names(path: Path) -> Iterator[str]:
    """Yield the `EventName` members that a module refers to."""
    for node in parse_module_ast_nodes(path):
        if isinstance(node, ast.Attribute) and is_identifier_named(node.value, "EventName"):
            yield node.attr


def find_log_calls(path: Path) -> Iterator[ast.Call]:
    """Yield every call of `log`."""
    for node in parse_module_ast_nodes(path):
        if isinstance(node, ast.Call) and is_identifier_named(node.func, "log"):
            yield node


def events_with_explicit_level(path: Path) -> Iterator[str]:
    """Yield the events that a module logs with a literal `level` argument."""
    for call in find_log_calls(path):
        levels = [argument.value for argument in call.keywords if argument.arg == "level"]
        if levels and isinstance(levels[0], ast.Constant):
            yield ast.unparse(call.args[0]).removeprefix("EventName.")


def test_event_names_match_events_used_in_source() -> None:
    emitted = {name for path in SOURCES for name in find_referenced_event_names(path)}
    assert emitted == set(EventName.__members__)


def test_log_is_never_called_with_string_literal() -> None:
    texts = [ast.unparse(call.args[0]) for path in SOURCES for call in find_log_calls(path)]
    assert len(texts) > 100
    assert [text for text in texts if text[:1] in "\"'" or text.startswith("f'")] == []


@pytest.mark.long
def test_every_event_has_description_and_one_default_level() -> None:
    """docs/reference/metrics.md is generated from these descriptions and levels."""
    assert all(read_enum_member_docstring(EventName, event) for event in EventName)
    assert not ERROR_EVENTS & WARNING_EVENTS
    assert not DEBUG_EVENTS & (ERROR_EVENTS | WARNING_EVENTS)


def test_every_event_is_logged_at_its_default_level_somewhere() -> None:
    references = Counter(name for path in SOURCES for name in find_referenced_event_names(path))
    elsewhere = Counter(name for path in SOURCES for name in events_with_explicit_level(path))
    assert [name for name, times in elsewhere.items() if times == references[name]] == []


def test_logged_journal_records_use_the_same_event_name_as_the_audit_log() -> None:
    assert {tag(fact): event.value for fact, event in LOGGED_FACTS.items()} == {
        tag(fact): tag(fact) for fact in LOGGED_FACTS
    }


def test_invite_creation_is_logged_without_its_secret_hash(
    home: Path, log_lines: Callable[[], list[str]]
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ask(Service.CONSOLE, CreateInvite("ab" * 32, "nas", (), 3600, "ann"), InviteView)
    assert "invite.created" in log_lines()
    lines = [json.loads(line) for line in (home / "test.log").read_text().splitlines()]
    (entry,) = [line for line in lines if line["event"] == "invite.created"]
    assert (entry["host"], entry["actor"]) == ("nas", "ann")
    assert broker.ledger.list_audit_rows(entry["sequence"] - 1, 1)[0].event == "invite.created"
    assert "abab" not in (home / "test.log").read_text()
