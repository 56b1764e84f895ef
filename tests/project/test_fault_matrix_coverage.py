"""Check the coverage marks that the reliability tables are built from."""

from pathlib import Path

import pytest

from contrib.generate.reliability.doc_tables import (
    find_untested_faults_and_guarantees,
)
from contrib.generate.reliability.fault_matrix import rows
from contrib.generate.reliability.guarantees import PROMISES
from contrib.generate.reliability.marks import (
    FaultCoverageAnnotation,
    collect_coverage_annotations,
    files_with_misplaced_marks,
    group_tests_by_mark,
    parse_coverage_annotations,
)

ROWS, PROMISED = 60, 16


def test_every_fault_and_reliability_guarantee_has_a_test() -> None:
    """`python -m contrib.generate.reliability --open` lists those that have no test."""
    assert find_untested_faults_and_guarantees() == ()


def test_faults_and_guarantees_are_numbered_without_gaps() -> None:
    """Test docstrings cite faults and guarantees by number, so numbers must not change."""
    assert [row.number for row in rows()] == list(range(1, ROWS + 1))
    assert [promise.number for promise in PROMISES] == list(range(1, PROMISED + 1))


def test_every_coverage_mark_refers_to_an_existing_fault_or_guarantee() -> None:
    known = {row.docstring_coverage_label for row in rows()} | {
        promise.docstring_coverage_label for promise in PROMISES
    }
    assert set(group_tests_by_mark(collect_coverage_annotations())) <= known


def test_marks_appear_only_in_test_or_module_docstrings() -> None:
    assert files_with_misplaced_marks() == ()


@pytest.mark.parametrize(
    ("text", "marks"),
    [
        ("Kept (covers fault 14).", ["row 14"]),
        ("Kept (covers faults 11, 12, guarantee P1).", ["row 11", "row 12", "P1"]),
        ("Kept (covers faults 26-28 and guarantee P9).", ["row 26", "row 27", "row 28", "P9"]),
        ("Kept (covers fault 5, fault 6).", ["row 5", "row 6"]),
        ("A P-256 key (P256) in row 7, (2048) bits.", []),
        ("A row (see above) of 14.", []),
    ],
)
def test_coverage_annotations_are_recognized_only_inside_parentheses(
    text: str, marks: list[str]
) -> None:
    assert list(parse_coverage_annotations(text)) == marks


def test_coverage_marks_must_be_inside_the_project_and_are_deduplicated(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(
        'def test_b() -> None:\n    """C (covers faults 1, 2)."""\n'
    )
    with pytest.raises(ValueError, match="not in the subpath"):
        collect_coverage_annotations(tmp_path)  # test IDs are relative to the project root
    assert group_tests_by_mark(
        (FaultCoverageAnnotation("row 1", "x"), FaultCoverageAnnotation("row 1", "x"))
    ) == {"row 1": ("x",)}
