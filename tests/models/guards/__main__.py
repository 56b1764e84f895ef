"""Remove each safety rule from a copy of the source and check that its test fails."""

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from py_compile import PycInvalidationMode

from tests.support.polling import TIME_SCALE
from tests.support.safety_rule_mutations import ROOT, SafetyRuleMutation, load_safety_rule_mutations

COPIED = ("broker", "workers", "tests", "contrib", "docs", "pyproject.toml", "supervisord.conf")
CHECKED_HASH = PycInvalidationMode.CHECKED_HASH
TESTS_FAILED = 1
"""The pytest exit status for failed tests, as opposed to usage or collection errors."""
RUN_S_MAX = 1200 * TIME_SCALE
"""Longer than pytest's own timeout, which is what fails a test that hangs without its rule."""


def main() -> int:
    """Return 1 if a test passes without its rule or fails with it."""
    parser = argparse.ArgumentParser(prog="python -m tests.models.guards", description=__doc__)
    parser.add_argument(
        "--only", default="", help='check the rules with one mark, such as P7, "row 18" or links'
    )
    parser.add_argument("--test", default="", help="check the rules whose test ID has this text")
    options = parser.parse_args()
    chosen = [guard for guard in load_safety_rule_mutations() if options.only in ("", guard.mark)]
    chosen = [guard for guard in chosen if options.test in guard.test]
    if not chosen:
        parser.error(f"no guard is defined for {options.only or options.test!r}")
    with tempfile.TemporaryDirectory(prefix="cmg-") as directory:
        copy = _copy_source_tree(Path(directory))
        tests = sorted({guard.test for guard in chosen})
        if (status := _run_pytest(copy, *tests)) != 0:
            sys.stdout.write(
                f"the tests fail even with all rules in place (pytest exit status {status})\n"
            )
            return 1
        unguarded = [guard for guard in chosen if not _check_test_fails_without_rule(copy, guard)]
    sys.stdout.write(f"{len(chosen) - len(unguarded)} guarded, {len(unguarded)} unguarded\n")
    return 1 if unguarded else 0


def _copy_source_tree(directory: Path) -> Path:
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy2(source, directory / name)
    # Hash-checked bytecode saves a compilation in every run, and is ignored for a patched file.
    for name in ("broker", "workers"):
        compileall.compile_dir(directory / name, quiet=1, invalidation_mode=CHECKED_HASH)
    return directory


def _check_test_fails_without_rule(copy: Path, guard: SafetyRuleMutation) -> bool:
    """Run the guard's test without its rule, print the result, and return whether it failed."""
    file = copy / guard.file
    source = file.read_text(encoding="utf-8")
    file.write_text(guard.remove_rule_from_source(source), encoding="utf-8")
    try:
        status = _run_pytest(copy, guard.test)
    finally:
        file.write_text(source, encoding="utf-8")
    has_failed = status == TESTS_FAILED
    result = "fails  " if has_failed else f"NOT DETECTED (pytest exit status {status})"
    sys.stdout.write(f"{guard.mark:4} {result} without: {guard.rule}\n")
    sys.stdout.flush()
    return has_failed


def _run_pytest(copy: Path, *tests: str) -> int:
    """Run tests in the copied tree and return pytest's exit status.

    Raises:
        subprocess.TimeoutExpired: The tests took longer than `RUN_S_MAX`.
    """
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", *tests]
    # Python would reuse stale bytecode if a patched file had the same size and mtime.
    environment = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(
        command, cwd=copy, env=environment, capture_output=True, timeout=RUN_S_MAX, check=False
    )
    if done.returncode and len(tests) > 1:
        sys.stdout.write(done.stdout.decode(errors="replace"))
    return done.returncode


if __name__ == "__main__":
    raise SystemExit(main())
