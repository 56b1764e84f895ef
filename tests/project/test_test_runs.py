"""The suites leave out no test, and a run hides neither a skip nor a failed stage."""

import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.plugins import suites
from tests.support.polling import PATIENCE_S

ROOT = Path(__file__).parents[2]


def run_pytest(directory, source, *options, **variables):
    (directory / "test_it.py").write_text(f"import os, pytest\n{source}\n")
    command = (sys.executable, "-m", "pytest", "-p", "no:schemathesis", "-p", "tests.conftest")
    return subprocess.run(
        (*command, "-o", "timeout=60", *options),
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), **variables},
        capture_output=True,
        text=True,
        check=False,
    )


def test_every_suite_collects_the_files_of_its_tests():
    markers = ("long", "mesh", "faults", "smoke", "soak")
    for file in ROOT.glob("tests/**/test_*.py"):
        path = str(file.relative_to(ROOT))
        for chosen in itertools.product((False, True), repeat=len(markers)):
            suite = suites.choose_suite(path, set(itertools.compress(markers, chosen)))
            assert suite in suites.SUITES
            assert path.startswith(suites.PATHS.get(suite, "tests/"))


def test_files_that_run_first_exist():
    names = {file.stem.removeprefix("test_") for file in ROOT.glob("tests/**/test_*.py")}
    assert set(suites.FIRST) <= names


def test_make_test_all_runs_every_suite():
    def plan(*targets):
        return subprocess.check_output(("make", "--dry-run", *targets), cwd=ROOT, text=True)

    stages = re.search(r"stages\.sh (.*)", plan("test-all"))[1].replace("+", " ").split()
    assert set(re.findall(r"--suite[ =](\w+)", plan(*stages))) == set(suites.SUITES)


@pytest.mark.parametrize(
    ("source", "is_allowed"),
    [
        ("def test_it(): pytest.skip('nginx is not installed')", False),
        ("@pytest.mark.skipif(True, reason='nginx is not installed')\ndef test_it(): ...", False),
        ("pytest.importorskip('nginx')", False),
        ("def test_it(): pytest.xfail('nginx is not installed')", False),
        ("def test_it(): pytest.skip('this test applies only to SQLite')", True),
    ],
)
def test_only_a_listed_skip_passes(tmp_path, source, is_allowed):
    done = run_pytest(tmp_path, source, "--forbid-skips", "--list-skips=skipped")
    assert (done.returncode == 0) is is_allowed, done.stdout
    assert ("allowed_skips.toml" not in done.stdout) is is_allowed
    assert (tmp_path / "skipped").read_text().startswith("test_it.py")


def test_child_processes_do_not_inherit_the_trust_settings_of_this_machine(tmp_path):
    source = """def test_it(): assert os.system('test -z "$SSL_CERT_FILE"') == 0"""
    assert run_pytest(tmp_path, source, SSL_CERT_FILE="/dev/null").returncode == 0


def test_failure_shows_the_log_of_a_node_that_the_test_has_deleted(tmp_path):
    home = tmp_path / "node"
    (home / "log").mkdir(parents=True)
    (home / "log/broker.log").write_text('{"event":"storage.failed"}\n')
    source = (
        "from pathlib import Path\nfrom tests.support.faults.real_node import RealNode\n"
        f"def test_it(): RealNode(Path('{home}')).stop_and_delete(); assert False"
    )
    assert "storage.failed" in run_pytest(tmp_path, source).stdout
    assert not home.exists()


def test_failed_stage_fails_the_run_and_does_not_stop_the_next(tmp_path):
    (tmp_path / "Makefile").write_text("bad:\n\t@echo FAILED test_it; false\ngood:\n\t@true\n")
    command = ("bash", ROOT / "contrib/stages.sh", "bad", "good")
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert re.search(
        r"bad +FAILED +\d+:\d\d\n +FAILED test_it\n.*bad.log\ngood +passed", done.stdout
    )


@pytest.mark.parametrize("failing", ["reader", "writer", "neither"])
def test_joined_stages_run_together_and_each_can_fail_the_run(tmp_path, failing):
    os.mkfifo(tmp_path / "pipe")  # opening one end blocks until the other is open
    (tmp_path / "Makefile").write_text(
        f"reader:\n\ttimeout {PATIENCE_S} cat pipe && test $@ != {failing}\n"
        f"writer:\n\ttimeout {PATIENCE_S} cp /dev/null pipe && test $@ != {failing}\n"
    )
    command = ("bash", ROOT / "contrib/stages.sh", "reader+writer")
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) is (failing == "neither")
    passed = re.findall(r"(reader|writer) +passed", done.stdout)
    assert set(passed) == {"reader", "writer"} - {failing}
