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
    "source",
    [
        '"is locked" in error.detail',
        '"is locked" in anything',
        '"locked" in str(error).lower()',
        "name in problem.text",
        'hint.startswith(f"use {host} ")',
        "fact.evidence.endswith(mark)",
        'str(error) == "no such path"',
        'access.what != "SSH user"',
        'step in {"roster", "takeover time"}',
        "result == LOCAL_PHRASE",
        "line.startswith(phrases.IMPORTED_PHRASE)",
        "reason.startswith(prefix)",
        'problem.text.partition("; ")',
        'line.split("; ")',
        'phrase.removeprefix("service ")',
        'detail.removesuffix(f" ({hint})")',
        'warning.rstrip(".")',
        "summary.replace(old, new)",
        'format_command(guest).removeprefix("certmesh")',
        "detail[len(prefix) :]",
        "re.search(pattern, error.detail)",
        "re.split(pattern, hint)",
        'PATTERN.sub("", message)',
        "entry.warning == problem.text",
        "detail not in reported",
        "dict.fromkeys(one.hint for one in findings)",
        "{one.detail for one in alerts}",
        'said = error.detail; said.split(":")',
        'match line:\n        case "is locked": pass',
    ],
)
def test_reading_of_a_message_is_found(source):
    tree = ast.parse(f'LOCAL_PHRASE = "the previous chain"\ndef read():\n    {source}')
    assert [name for name, _ in branches.iter_branches(tree, {"IMPORTED_PHRASE"})] == ["read"]


@pytest.mark.parametrize(
    "source",
    [
        'error.reason == "ca.locked"',
        "reason in REVOKED_REASONS",
        '"BEGIN CERTIFICATE" in text',
        'file.text.split(",")',
        'name.removeprefix("*.")',
        "detail[:LENGTH_MAX]",
        '"; ".join((detail, hint))',
    ],
)
def test_code_and_input_are_not_taken_for_a_message(source):
    assert not list(branches.iter_branches(ast.parse(source)))


def test_exemption_covers_one_function_and_must_be_needed(tmp_path):
    body = '(self): return "is locked" in self.detail'
    files = {
        "broker/a.py": f"class A:\n    def exempt{body}\n    def other{body}",
        branches.READER: f"def read{body}",
    }
    write_files(tmp_path, files)
    assert branches.find_errors(tmp_path, {"broker/a.py::A.exempt", "broker/a.py::gone"}) == [
        "broker/a.py::A.other:3: 'is locked' in self.detail",
        "broker/a.py::gone needs no exemption any more",
    ]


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
