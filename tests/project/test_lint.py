"""The checks in contrib/lint find what they should, and the project passes those for wording."""

import subprocess
import sys
from pathlib import Path

import pytest

from contrib.lint import branches, names, wording

MESSAGE = (
    'def fail(host):\n    raise ValueError(f"the key of {host} is too old: certmesh cert renew")\n'
)


def write_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.long
@pytest.mark.parametrize("check", ["wording", "branches"])
def test_neither_code_nor_a_second_test_depends_on_wording(check: str) -> None:
    """Use a code, a reason (`has_reason`) or a JSON field everywhere but in one test."""
    command = [sys.executable, "-m", f"contrib.lint.{check}"]
    done = subprocess.run(command, cwd=wording.ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("check", "is_shared"),
    [
        ('assert "too old" in text', True),
        ('assert text == "the key of pi is too old"', True),
        ('pytest.raises(ValueError, match="pi.*too old")', True),
        ("assert PHRASE in text", True),
        ('assert "certmesh cert renew" in text', False),
        ('assert "old" in text', False),
        ('assert "the key of" in echo("the key of a test")', False),
    ],
)
def test_second_test_of_a_wording_is_found(tmp_path: Path, check: str, *, is_shared: bool) -> None:
    constant = 'PHRASE = "too old"\n' if "PHRASE" in check else ""
    files = {
        wording.COMMANDS_TABLE: "cert renew\t--json\n",
        "broker/keys.py": MESSAGE,
        "tests/test_first.py": 'def test_first():\n    assert "is too old" in text\n',
        "tests/test_second.py": f"{constant}def test_second():\n    {check}\n",
    }
    write_files(tmp_path, files)
    assert bool(wording.describe_shared_pins(tmp_path)) is is_shared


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
