"""The bytecode of the packages and the image."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from contrib.packages import bytecode

SOURCE = '''"""Module."""
from __future__ import annotations

class Kind:
    """Class."""
    async def empty(self):
        """Method."""

def check(value: int):
    """Function,
    on two lines."""
    assert value in {"a", "b", "c"}
'''
ANNOTATED = """
import dataclasses, functools

def plain(a: int, /, b: int, *c: int, d: int, **e: int) -> int: ...

@functools.lru_cache(maxsize=1)
def cached(value: int): ...
cached = cached.__wrapped__

@functools.singledispatch
def describe(value): ...

@describe.register
@functools.cache
def _(value: int):
    return "number"

@dataclasses.dataclass
class Point:
    x: int

    @property
    def double(self) -> int:
        return 2 * self.x
"""
PRINT = "print(m.__doc__, m.Kind.__doc__, m.Kind.empty.__doc__, bool(m.check.__doc__))"
STRIPPED = "None Class. None False\n"
COMPLETE = "Module. Class. Method. True\n"


def build(directory, source=SOURCE, *, installed_as="/lib", check_source=False):
    directory.mkdir(exist_ok=True)
    (directory / "m.py").write_text(source)
    bytecode.compile_directory(
        directory, installed_as=Path(installed_as), check_source=check_source
    )


def run(directory, statement):
    command = (sys.executable, "-Bc", f"import m; {statement}")
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("check_source", [False, True])
def test_only_classes_keep_docstrings_whatever_the_time_of_the_file(tmp_path, check_source):
    build(tmp_path, check_source=check_source)
    os.utime(tmp_path / "m.py", (0, 0))
    assert run(tmp_path, PRINT).stdout == STRIPPED


def test_asserts_and_line_numbers_remain(tmp_path):
    build(tmp_path)
    done = run(tmp_path, "m.check(0)")
    assert 'm.py", line 12, in check\n    assert value in' in done.stderr


def test_only_classes_and_functions_with_an_unknown_decorator_keep_annotations(tmp_path):
    build(tmp_path, ANNOTATED)
    functions = "m.plain, m.cached, m.Point.double.fget"
    assert run(tmp_path, f"print([f.__annotate__ for f in ({functions})])").stdout == (
        "[None, None, None]\n"
    )
    assert run(tmp_path, "print(m.describe(1), m.Point(2).double)").stdout == "number 4\n"


def test_module_that_reads_a_docstring_keeps_them(tmp_path):
    build(tmp_path, f"{SOURCE}USAGE = __doc__.upper()\n")
    assert run(tmp_path, PRINT).stdout == COMPLETE


def test_commands_keep_their_help(tmp_path):
    build(tmp_path, installed_as="/lib/broker/cli")
    assert run(tmp_path, PRINT).stdout == COMPLETE


def test_edited_module_is_used_if_the_source_is_checked(tmp_path):
    build(tmp_path, check_source=True)
    (tmp_path / "m.py").write_text("edited = True")
    assert run(tmp_path, "print(m.edited)").stdout == "True\n"


def test_bytecode_does_not_depend_on_the_build_directory(tmp_path):
    build(tmp_path / "one")
    build(tmp_path / "other")
    first, second = tmp_path.rglob("*.pyc")
    assert first.read_bytes() == second.read_bytes()
