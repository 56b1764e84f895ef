"""A released fact level never gains a record or a field, and every release closes its level."""

import tomllib
from pathlib import Path
from typing import get_args

import pytest

from broker.wire.journal import fact_levels
from broker.wire.journal.fact_levels import CURRENT_LEVEL, FIELD_LEVELS, OPEN_LEVEL
from broker.wire.journal.facts import AnyFact, GuestCreated, KitReplaced

ROOT = Path(__file__).parents[3]
PINS = tomllib.loads((ROOT / "tests/broker/wire/fact_levels.toml").read_text())
CLOSED = {int(level): records for level, records in PINS["levels"].items()}
RECORDS = {str(kind.__struct_config__.tag): kind for kind in get_args(AnyFact)}

IGNORABLE_FIELDS: dict[str, set[str]] = {}
"""By tag, the unreleased fields that an older standby may ignore. A release pins and empties it."""


def list_fields(tag: str) -> set[str]:
    return {*RECORDS[tag].__struct_encode_fields__, *FIELD_LEVELS.get(tag, ())}


def list_pinned_fields(tag: str) -> set[str]:
    return {field for records in CLOSED.values() for field in records.get(tag, "").split()}


def list_unpinned() -> dict[str, set[str]]:
    """Return the new records and the new fields of released ones, by tag."""
    released = {tag for records in CLOSED.values() for tag in records}
    new = {tag: list_fields(tag) - list_pinned_fields(tag) for tag in RECORDS}
    return {tag: fields for tag, fields in new.items() if fields or tag not in released}


def test_version_has_a_closed_level() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert PINS["releases"].get(version) == max(CLOSED), (
        f"close level {CURRENT_LEVEL} for {version}, with {list_unpinned()}; see "
        "docs/contributing/development.md"
    )
    assert list(CLOSED) == list(range(1, OPEN_LEVEL))


def test_new_records_and_fields_need_a_level_that_no_release_reports() -> None:
    if list_unpinned():
        assert CURRENT_LEVEL == OPEN_LEVEL, f"raise CURRENT_LEVEL for {list_unpinned()}"
    assert CURRENT_LEVEL in {max(CLOSED), OPEN_LEVEL}
    assert fact_levels.get_level_for_tag("not.released") > max(PINS["releases"].values())


@pytest.mark.parametrize("level", CLOSED)
def test_closed_level_keeps_its_tags_and_fields(level: int) -> None:
    earlier = {tag for other in range(1, level) for tag in CLOSED[other]}
    tags = {tag for tag in RECORDS if fact_levels.get_level_for_tag(tag) == level}
    assert tags == CLOSED[level].keys() - earlier
    for tag, fields in CLOSED[level].items():
        assert set(fields.split()) <= list_fields(tag), f"{tag} has lost a field"
    for tag, gated in FIELD_LEVELS.items():
        pinned = CLOSED[level].get(tag, "").split()
        for field, field_level in gated.items():
            assert (field in pinned) == (field_level == level), f"{tag}: {field} has moved"


def test_new_field_of_a_released_record_is_gated_or_may_be_ignored() -> None:
    ungated = {
        tag: fields - FIELD_LEVELS.get(tag, {}).keys()
        for tag, fields in list_unpinned().items()
        if fact_levels.get_level_for_tag(tag) != OPEN_LEVEL
    }
    assert {tag: fields for tag, fields in ungated.items() if fields} == IGNORABLE_FIELDS, (
        "list the field in FIELD_LEVELS at CURRENT_LEVEL, or in IGNORABLE_FIELDS"
    )


def test_level_is_found_by_record_and_field() -> None:
    assert fact_levels.get_level_for_type(KitReplaced) == 6
    assert fact_levels.get_level_for_type(GuestCreated) == 2
    assert fact_levels.get_level_for_type(GuestCreated, "shared") == 5
