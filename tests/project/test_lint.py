"""The checks in contrib/lint find what they should."""

import ast
from pathlib import Path

import pytest

from contrib.lint import assignments, branches, decisions, names


def write_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_name_after_a_multiline_string_is_found(tmp_path: Path) -> None:
    files = {
        ".gitignore": "",
        "tests/test_a.py": 'SCRIPT = """\npass\n"""\ndef test_a1():\n    """See `test_gone`."""\n',
        "tests/matrix.md": "`test_a1`",
    }
    write_files(tmp_path, files)
    assert list(names.Tree(tmp_path).iter_missing()) == [("tests/test_a.py", "test_gone")]


def test_stale_names_and_paths_are_found(tmp_path: Path) -> None:
    stale = ["old_name", "OldClass.load", "broker.keys.save", "broker/old.py", "old.py"]
    current = ["load_key()", "broker.keys.load_key", "broker/keys.py", "keys.py", "--any-option"]
    files = {
        ".gitignore": "",
        "broker/keys.py": '"""See `gone_function`."""\n\ndef load_key(): ...  # old_name\n',
        "docs/page.md": " ".join(f"`{text}`" for text in stale + current),
    }
    write_files(tmp_path, files)
    assert list(names.Tree(tmp_path).iter_missing()) == [
        ("broker/keys.py", "gone_function"),
        *(("docs/page.md", text) for text in stale),
    ]


@pytest.mark.parametrize(
    ("condition", "is_found"),
    [
        ('"is locked" in error.detail', True),
        ('hint.startswith(f"use {host} ")', True),
        ('str(error) == "no such path"', True),
        ("reason.startswith(MERGE_PREFIX)", True),
        ('error.reason == "ca.locked"', False),
        ('"BEGIN CERTIFICATE" in text', False),
    ],
)
def test_branch_on_wording_is_found(condition: str, *, is_found: bool) -> None:
    assert any(branches.iter_branches(f"if {condition}: pass")) is is_found


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("with a: pass", 1),
        ("if a: pass\nelif b: pass\nelse: pass", 3),
        ("a if b else c", 2),
        ("a and b and c or d", 4),
        ("[a for b in c for a in b if a if b]", 5),
        ("for a in b: pass\nasync for a in b: pass\nwhile a: pass", 4),
        ("try: pass\nexcept A: pass\nexcept B: pass", 3),
        ("match a:\n case 1: pass\n case _: pass", 3),
        ("def nested(): return a or b", 2),
    ],
)
def test_decisions_are_counted(source: str, expected: int) -> None:
    assert decisions.count(ast.parse(source)) == expected


def test_only_functions_above_the_decision_limit_are_found(tmp_path: Path) -> None:
    at_limit = " or ".join("a" * 20)
    files = {
        "broker/plain.py": f"def plain(): return {at_limit}",
        "broker/keys/dense.py": f"def dense(): return {at_limit} or b",
        "workers/dense.py": f"class Worker:\n async def dense(self): return {at_limit} or b",
        "tests/test_dense.py": f"def test_dense(): assert {at_limit} or b",
    }
    write_files(tmp_path, files)
    places = [error.partition(": ")[0] for error in decisions.iter_errors(tmp_path)]
    assert places == ["broker/keys/dense.py:1", "workers/dense.py:2"]


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("a, b = x, y", True),
        ("self.a, b = (f(), 1)", True),
        ("a, b = b, a + b", True),
        ("a, b = b, a", False),
        ("a, b = pair", False),
        ("a, *rest = (*words, '')", False),
        ("pair = x, y", False),
    ],
)
def test_packed_assignment_is_refused_in_the_source(tmp_path, line, is_refused):
    write_files(tmp_path, {"broker/code.py": line, "tests/test_code.py": line})
    places = [error.partition(": ")[0] for error in assignments.iter_errors(tmp_path)]
    assert places == (["broker/code.py:1"] if is_refused else [])
