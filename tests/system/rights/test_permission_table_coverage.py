"""Check that every table in permissions.md is used by a test."""

from pathlib import Path

from tests.system.rights.permission_tables import (
    load_documented_permission_tables,
    parse_always_denied_callers,
)

TEST_SOURCES = "".join(
    path.read_text(encoding="utf-8")
    for path in Path(__file__).parent.glob("test_*.py")
    if path != Path(__file__)
)


def test_every_permission_table_has_a_test() -> None:
    assert len(load_documented_permission_tables()) == 9
    assert [
        heading
        for heading in load_documented_permission_tables()
        if f'()["{heading}"]' not in TEST_SOURCES
    ] == []


def test_every_always_denied_caller_has_a_test() -> None:
    untested = [
        (listener, caller)
        for listener, caller in parse_always_denied_callers()
        if f'"{caller}"' not in TEST_SOURCES
    ]
    assert untested == []
