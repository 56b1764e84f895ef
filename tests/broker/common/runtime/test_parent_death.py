"""`die_with_parent`: no process outlives supervisord."""

import os
import signal
import subprocess
import sys

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.polling import PATIENCE_S, eventually
from tests.support.workers.hook_helpers import is_process_running

CHILD = "from broker.common.runtime.parent_death import die_with_parent; die_with_parent()\n"
WAITS = CHILD + "print('bound', flush=True); import signal; signal.pause()"
PARENT = f"""
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", {WAITS!r}], stdout=subprocess.PIPE)
child.stdout.readline()
print(child.pid, flush=True)
child.wait()
"""


def test_process_dies_when_supervisor_is_killed() -> None:
    """If children survived supervisord's SIGKILL, a restart would run every process twice."""
    parent = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE)
    assert parent.stdout is not None
    orphan = int(parent.stdout.readline())
    assert is_process_running(orphan)

    parent.send_signal(signal.SIGKILL)
    parent.wait(PATIENCE_S)
    parent.stdout.close()

    eventually(lambda: not is_process_running(orphan))


def test_job_dies_with_the_parent_that_reads_its_result() -> None:
    program = PARENT.replace("die_with_parent", "die_with_reading_parent")
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as parent:
        orphan = int(parent.stdout.readline())
        assert is_process_running(orphan)
        parent.kill()

    eventually(lambda: not is_process_running(orphan))


@pytest.mark.long
@pytest.mark.parametrize("job", ["backup", "archive"])
def test_job_does_not_start_if_its_broker_is_already_dead(job, tmp_path) -> None:
    settings = tmp_path / "certmesh.toml"
    settings.write_text('[node]\nname = "atlas"\n')
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as result:
        command = [sys.executable, "-m", "broker", job, str(settings)]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=result, check=False)

    assert done.returncode == Exit.TEMPORARY


def test_process_exits_at_startup_if_supervisor_is_already_dead() -> None:
    """`prctl` cannot report an earlier death, but the closed stdin pipe reveals it."""
    child = subprocess.Popen(
        [sys.executable, "-c", "import sys; sys.stdin.readline;" + WAITS],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        env={**os.environ, "SUPERVISOR_ENABLED": "1"},
    )
    assert child.stdin is not None
    child.stdin.close()

    assert child.wait(PATIENCE_S) == Exit.TEMPORARY


def test_process_starts_while_supervisor_holds_stdin_open() -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", WAITS],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "SUPERVISOR_ENABLED": "1"},
    )
    assert child.stdout is not None
    assert child.stdout.readline() == b"bound\n"
    child.kill()
    child.communicate()
