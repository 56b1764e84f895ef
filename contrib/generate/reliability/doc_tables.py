"""Generate the tables in docs/reference/guarantees.md and tests/system/faults/matrix.md."""

import re
from collections.abc import Sequence
from pathlib import Path

from contrib.generate.reliability.fault_matrix import rows
from contrib.generate.reliability.guarantees import PROMISES
from contrib.generate.reliability.marks import (
    ROOT,
    collect_coverage_annotations,
    group_tests_by_mark,
)
from tests.support.safety_rule_mutations import load_safety_rule_mutations

PAGES = (
    ROOT / "docs" / "reference" / "guarantees.md",
    ROOT / "tests" / "system" / "faults" / "matrix.md",
)
NAMES_MAX = 4
"""Maximum number of tests listed per row. The rest are only counted."""
_TEXT = str.maketrans({"|": "\\|"})


def render_reliability_tables() -> dict[str, str]:
    """Return each generated table, keyed by its marker name."""
    tests = group_tests_by_mark(collect_coverage_annotations())
    return {
        "promises": _render_guarantees_table(),
        "promise-tests": _render_guarantee_tests(tests),
        "faults": _render_fault_matrix(tests),
        "guards": _render_safety_rule_table(),
    }


def update_generated_tables(text: str) -> str:
    """Return the text with all generated tables updated."""
    for name, table in render_reliability_tables().items():
        section = re.compile(rf"(<!-- {name} -->\n).*?(<!-- end -->)", re.DOTALL)
        text = section.sub(lambda found, table=table: f"{found[1]}{table}\n{found[2]}", text)  # type: ignore[misc]  # a bound default
    return text


def find_untested_faults_and_guarantees() -> tuple[str, ...]:
    """Return the marks of the faults and reliability guarantees that no test covers."""
    tests = group_tests_by_mark(collect_coverage_annotations())
    marks = [
        *(row.docstring_coverage_label for row in rows()),
        *(promise.docstring_coverage_label for promise in PROMISES),
    ]
    return tuple(mark for mark in marks if not tests.get(mark))


def _render_guarantees_table() -> str:
    lines = ["| ID | Guarantee | Bound |", "|---|---|---|"]
    lines += [
        f"| {one.docstring_coverage_label} | {_escape_table_cell(one.text)} | "
        f"{_escape_table_cell(one.bound)} |"
        for one in PROMISES
    ]
    return "\n".join(lines)


def _render_guarantee_tests(tests: dict[str, tuple[str, ...]]) -> str:
    lines = ["| ID | Tests |", "|---|---|"]
    lines += [
        f"| {one.docstring_coverage_label} | "
        f"{_format_test_names_cell(tests.get(one.docstring_coverage_label, ()))} |"
        for one in PROMISES
    ]
    return "\n".join(lines)


def _render_fault_matrix(tests: dict[str, tuple[str, ...]]) -> str:
    lines = ["| Row | Fault | Guarantee | Bound | Tests |", "|---|---|---|---|---|"]
    lines += [
        f"| {row.number} | {_escape_table_cell(row.fault)} | {_escape_table_cell(row.guarantee)} "
        f"| {_escape_table_cell(row.bound)} | "
        f"{_format_test_names_cell(tests.get(row.docstring_coverage_label, ()))} |"
        for row in rows()
    ]
    return "\n".join(lines)


def _render_safety_rule_table() -> str:
    lines = ["| Covers | Rule | Test |", "|---|---|---|"]
    lines += [
        f"| {one.mark} | {_escape_table_cell(one.rule)} | "
        f"`{_format_safety_rule_test_name(one.test)}` |"
        for one in load_safety_rule_mutations()
    ]
    return "\n".join(lines)


def _format_safety_rule_test_name(test: str) -> str:
    return _shorten_test_name(test) if "::" in test else test


def _format_test_names_cell(tests: Sequence[str]) -> str:
    """Format up to `NAMES_MAX` test names for a table cell, preferring different files."""
    if not tests:
        return "**none**"
    chosen = _interleave_by_file(tests)[:NAMES_MAX]
    more = len(tests) - len(chosen)
    names = "<br>".join(f"`{_shorten_test_name(test)}`" for test in chosen)
    return names if more == 0 else f"{names}<br>and {more} more"


def _interleave_by_file(tests: Sequence[str]) -> list[str]:
    """Order tests round-robin by file."""
    seen: dict[str, int] = {}
    ranked = []
    for index, test in enumerate(tests):
        file = test.partition("::")[0]
        seen[file] = seen.get(file, 0) + 1
        ranked.append((seen[file], index, test))
    return [test for _, _, test in sorted(ranked)]


def _shorten_test_name(test: str) -> str:
    file, _, name = test.partition("::")
    return f"{Path(file).parent.name}: {name.removeprefix('test_')}"


def _escape_table_cell(text: str) -> str:
    return text.translate(_TEXT)
