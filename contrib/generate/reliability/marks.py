"""Find coverage marks such as `(covers faults 26-28, guarantee P9)` in test docstrings.

The numbers refer to tests/system/faults/matrix.md.
"""

import ast
import functools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
TESTS = ROOT / "tests"
_GROUP = re.compile(r"\(covers\s+((?:faults?|guarantee)\s[^)]*)\)")
_PART = re.compile(r"(P?)(\d+)(?:-P?(\d+))?")
Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class FaultCoverageAnnotation:
    """A test's claim to cover a fault or guarantee.

    `test` is the pytest node ID, relative to the project root.
    """

    mark: str
    test: str


def parse_coverage_annotations(text: str) -> Iterator[str]:
    """Yield each mark in the text, such as `row 14` or `P12`, expanding ranges."""
    for group in _GROUP.finditer(text):
        for part in _PART.finditer(group[1]):
            first = int(part[2])
            last = int(part[3] or part[2])
            for number in range(first, last + 1):
                yield f"P{number}" if part[1] else f"row {number}"


def collect_coverage_annotations(tests: Path = TESTS) -> tuple[FaultCoverageAnnotation, ...]:
    """Return the marks of all tests under a directory, in file and line order."""
    return tuple(
        mark
        for path in sorted(tests.rglob("test_*.py"))
        for mark in _find_annotations_in_file(path)
    )


def group_tests_by_mark(marks: tuple[FaultCoverageAnnotation, ...]) -> dict[str, tuple[str, ...]]:
    """Group test IDs by mark."""
    tests_by_mark: dict[str, list[str]] = {}
    for mark in marks:
        tests_by_mark.setdefault(mark.mark, []).append(mark.test)
    return {mark: tuple(dict.fromkeys(tests)) for mark, tests in tests_by_mark.items()}


def files_with_misplaced_marks(tests: Path = TESTS) -> tuple[str, ...]:
    """Return files with a mark outside any test or module docstring, where it would be ignored."""
    paths = []
    for path in sorted(tests.rglob("*.py")):
        if path.name == "test_fault_matrix_coverage.py":  # its examples are not marks
            continue
        text = path.read_text(encoding="utf-8")
        marks = list(parse_coverage_annotations(text))
        docs = _extract_test_docstrings(text) if marks else {}
        counts = docs.values() if path.name.startswith("test_") else [docs.get("", "")]
        if len(marks) > len([mark for doc in counts for mark in parse_coverage_annotations(doc)]):
            paths.append(str(path.relative_to(ROOT)))
    return tuple(paths)


def _find_annotations_in_file(path: Path) -> Iterator[FaultCoverageAnnotation]:
    for function, doc in _extract_test_docstrings(path.read_text(encoding="utf-8")).items():
        if function:
            name = f"{path.relative_to(ROOT)}::{function}"
            yield from (
                FaultCoverageAnnotation(mark, name) for mark in parse_coverage_annotations(doc)
            )


@functools.cache
def _extract_test_docstrings(text: str) -> dict[str, str]:
    """Return the docstring of each test by name, and the module's under the empty string."""
    tree = ast.parse(text)
    functions = [node for node in tree.body if isinstance(node, Function)]
    tests = {each.name: each for each in functions if each.name.startswith("test_")}
    return {name: ast.get_docstring(node) or "" for name, node in {"": tree, **tests}.items()}
