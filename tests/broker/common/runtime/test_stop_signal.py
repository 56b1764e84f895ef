"""`StopSignal`: the first signal wakes the poller and the second exits immediately."""

import os
import signal
import subprocess
import sys

import pytest
import zmq

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.signals import StopSignal
from tests.support.polling import FOREVER_MS, PATIENCE_S

PROGRAM_IGNORING_STOP = """
import select, sys, zmq
from broker.common.runtime.signals import StopSignal
with StopSignal() as stop:
    print("ready", flush=True)
    poller = zmq.Poller()
    poller.register(stop.fileno(), zmq.POLLIN)
    poller.poll()
    print("asked", flush=True)
    # Python would not handle a signal that arrived just before an unlimited wait began.
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        pass
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.long
def test_stop_signal_wakes_zmq_poll_immediately(number: int) -> None:
    with StopSignal() as stop, zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        poller = zmq.Poller()
        poller.register(socket, zmq.POLLIN)
        poller.register(stop.fileno(), zmq.POLLIN)
        child = subprocess.Popen(["sh", "-c", f"sleep 0.2; kill -{number} {os.getpid()}"])

        ready = dict(poller.poll(FOREVER_MS))
        child.wait()

        assert stop.fileno() in ready
        assert stop.requested()


def test_descriptor_stays_readable_after_stop_signal() -> None:
    with StopSignal() as stop:
        os.kill(os.getpid(), signal.SIGTERM)
        assert stop.requested()
        poller = zmq.Poller()
        poller.register(stop.fileno(), zmq.POLLIN)
        assert poller.poll(0)
        assert stop.requested()
        assert poller.poll(0)


def test_other_signals_do_not_request_stop() -> None:
    """Signals such as SIGCHLD arrive through the same descriptor."""
    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        with StopSignal() as stop:
            os.kill(os.getpid(), signal.SIGUSR1)
            poller = zmq.Poller()
            poller.register(stop.fileno(), zmq.POLLIN)
            assert poller.poll(1000)
            assert not stop.requested()
            assert not poller.poll(0)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_previous_signal_handlers_are_restored_on_exit() -> None:
    before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
    with StopSignal():
        assert signal.getsignal(signal.SIGTERM) != before[0]
    assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)) == before


def test_second_stop_signal_exits_immediately() -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", PROGRAM_IGNORING_STOP], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert child.stdout is not None
    assert child.stdout.readline() == b"ready\n"
    child.send_signal(signal.SIGTERM)
    assert child.stdout.readline() == b"asked\n"

    child.send_signal(signal.SIGTERM)

    assert child.wait(PATIENCE_S) == Exit.INTERRUPTED
    child.communicate()
