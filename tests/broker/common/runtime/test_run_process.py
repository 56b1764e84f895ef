"""`run_process`, the common entry point: arguments, settings and exit codes."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths

PROCESS = """
import os, resource, sys
from broker.common.runtime.main import run_process, has_once_flag
def main(settings, paths):
    {body}
sys.exit(run_process(main))
"""


def _run_with_main_body(body: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", PROCESS.format(body=body), *arguments],
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )


def test_exit_code_is_return_value_of_main_and_once_flag_is_visible(paths: Paths) -> None:
    done = _run_with_main_body("return 8 if has_once_flag() else 7", str(paths.settings), "--once")
    assert done.returncode == 8
    assert (
        _run_with_main_body("return 8 if has_once_flag() else 7", str(paths.settings)).returncode
        == 7
    )


def test_unknown_settings_key_exits_78_and_names_the_key(paths: Paths) -> None:
    paths.settings.write_text("[renewal]\ncheck_evry = '1h'\n")

    done = _run_with_main_body("return 0", str(paths.settings))

    assert done.returncode == Exit.SETTINGS
    (line,) = done.stderr.splitlines()
    assert "check_evry" in line
    assert "renewal" in line
    assert str(paths.settings) in line


def test_missing_settings_file_exits_78(home: Path) -> None:
    done = _run_with_main_body("return 0", str(home / "certmesh.toml"))
    assert done.returncode == Exit.SETTINGS
    assert "certmesh init" in done.stderr


@pytest.mark.parametrize("arguments", [[], ["a.toml", "b.toml"], ["--twice"]])
def test_invalid_arguments_exit_with_usage_error(arguments: list[str]) -> None:
    done = _run_with_main_body("return 0", *arguments)
    assert done.returncode == Exit.USAGE
    assert done.stderr.startswith("usage:")


def test_uncaught_exception_exits_1_with_traceback(paths: Paths) -> None:
    done = _run_with_main_body("raise RuntimeError('boom')", str(paths.settings))
    assert done.returncode == Exit.FAILED
    assert "RuntimeError: boom" in done.stderr


def test_process_sets_umask_077_and_raises_descriptor_limit(paths: Paths) -> None:
    previous = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, previous[1]))
    try:
        body = "print(os.umask(0), resource.getrlimit(resource.RLIMIT_NOFILE)[0]); return 0"
        done = _run_with_main_body(body, str(paths.settings))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, previous)

    umask, limit = done.stdout.split()
    assert int(umask) == 0o077
    assert int(limit) > 256


def test_foreground_process_sets_no_parent_death_signal(paths: Paths) -> None:
    body = (
        "import ctypes; level = ctypes.c_int(-1);"
        " ctypes.CDLL(None).prctl(2, ctypes.byref(level), 0, 0, 0); return level.value"
    )
    assert _run_with_main_body(body, str(paths.settings), "--foreground").returncode == 0
    assert _run_with_main_body(body, str(paths.settings)).returncode == 9
    assert os.getppid() != 0
