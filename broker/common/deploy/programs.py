"""Check that only root can change the programs in a command that root runs.

This covers the program, the scripts and programs among its arguments, and their interpreters. It
cannot know what those go on to load.
"""

import contextlib
import os
import re
import shutil
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from broker.common import path_checks

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"
SHEBANG_BYTES_MAX = 256
_INTERPRETER = re.compile(r"(?:[bd]?a|[kz])?sh|(?:python|perl|ruby|php|node)[\d.]*|source|\.")
_OPTION_WITH_VALUE = re.compile(r"[-+][a-z]*[oO]|-[WXd]")
_RELATIVE_SCRIPT = re.compile(r"[\w./-]+\.(?:(?:ba)?sh|py|pl|rb|php|js)|[\w.-]+(?:/[\w.-]+)+")
_SHELL_WORD = re.compile(r"""[^\s;&|()`"']+""")


def find(name: str) -> str:
    """Return the absolute path of a program, or "". The caller's PATH is not used."""
    found = shutil.which(name, path=PATH)
    return str(Path(found).absolute()) if found else ""


def find_problem(command: Sequence[str]) -> str:
    """Return why it is not safe for root to run a command, or ""."""
    for program in _list_programs(command):
        if not program.startswith("/"):
            return f"{program} is not a full path, so it cannot be checked"
        if problem := _check_path(program) or _check_path(_read_interpreter(program)):
            return problem
    return ""


def _list_programs(command: Sequence[str]) -> Iterator[str]:
    yield command[0]
    previous = last = command[0]
    for argument in command[1:]:
        is_file = os.path.isfile(argument)  # noqa: PTH113 (never raises)
        for word in [argument] if is_file else _SHELL_WORD.findall(argument):
            is_path = word.startswith("/") or _RELATIVE_SCRIPT.fullmatch(word)
            is_script = is_path and _INTERPRETER.fullmatch(previous.rpartition("/")[2])
            if is_script or word.startswith(("./", "../")):
                yield word
            elif program := find(word):
                yield program
            if is_path or not (word.startswith(("-", "+")) or _OPTION_WITH_VALUE.fullmatch(last)):
                previous = word
            last = word


def _read_interpreter(program: str) -> str:
    with contextlib.suppress(OSError), Path(program).open("rb") as file:
        if match := re.match(rb"#![ \t]*(/[^\s\0]+)", file.read(SHEBANG_BYTES_MAX)):
            return os.fsdecode(match[1])
    return ""


def _check_path(file: str) -> str:
    try:
        for path, status in path_checks.walk(Path(file)):
            is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
            is_exempt = is_sticky or stat.S_ISLNK(status.st_mode)
            is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_exempt
            if is_shared or status.st_uid not in {0, os.geteuid()}:
                return f"a user other than root can change {path}"
    except OSError as error:
        return f"{error.filename} cannot be checked ({error.strerror})"
    return ""
