"""Tests for signaling and waiting for a process by PID."""

import signal
import subprocess

from broker.common.runtime.process_handle import ProcessHandle
from tests.support.polling import eventually


def test_suspended_process_is_terminated_and_counts_as_exited_before_it_is_reaped():
    with subprocess.Popen(["sleep", "30"]) as child:
        process = ProcessHandle.find(child.pid)
        child.send_signal(signal.SIGSTOP)
        eventually(process.is_suspended)
        assert not process.wait_for_exit(0)
        process.terminate()
        assert process.wait_for_exit(10_000)
    assert child.returncode == -signal.SIGTERM
    assert ProcessHandle.find(child.pid) is None


def test_process_that_reuses_the_pid_is_not_signaled():
    with subprocess.Popen(["sleep", "30"]) as child:
        earlier = ProcessHandle(child.pid, start_time="1")
        earlier.terminate()
        assert not earlier.is_running()
        child.kill()
    assert child.returncode == -signal.SIGKILL
