"""Lets supervisord sleep while nothing happens, instead of waking every second.

Stock supervisord needs its one-second timer to start and stop programs, and to notice signals,
because Python resumes an interrupted poll. The long sleep therefore watches for signals itself.
"""

import contextlib
import os
import signal
from typing import Any

from supervisor.states import ProcessStates, SupervisorStates

SLEEP_S = 30
EMPTY_POLLS_MIN = 2
"""Supervisord acts on a request or a state change in the next iterations, so those pass first."""

Ready = tuple[list[int], list[int]]


class IdlePoller:
    """Wraps supervisord's poller, and lengthens its timeout while no program is changing state."""

    def __init__(self, supervisor: Any) -> None:
        self._supervisor, self._poller = supervisor, supervisor.options.poller
        self._empty_polls = 0
        self._has_polled = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._poller, name)

    def poll(self, timeout_s: float) -> Ready:
        """Return the readable and the writable descriptors."""
        if not self._has_polled:  # supervisord starts the programs only after its first poll
            self._has_polled, timeout_s = True, 0
        is_steady = self._is_steady()
        is_idle = is_steady and self._empty_polls >= EMPTY_POLLS_MIN
        ready: Ready = self._sleep() if is_idle else self._poller.poll(timeout_s)
        self._empty_polls = self._empty_polls + 1 if is_steady and not any(ready) else 0
        return ready

    def _is_steady(self) -> bool:
        return self._supervisor.options.mood == SupervisorStates.RUNNING and all(
            process.state in {ProcessStates.RUNNING, ProcessStates.STOPPED}
            for group in self._supervisor.process_groups.values()
            for process in group.processes.values()
        )

    def _sleep(self) -> Ready:
        """Wait for a descriptor or a signal. The pipe is temporary, so no program inherits it."""
        with contextlib.ExitStack() as stack:
            reader, writer = os.pipe2(os.O_NONBLOCK)
            stack.callback(os.close, reader)
            stack.callback(os.close, writer)
            stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer))
            self._poller.register_readable(reader)
            stack.callback(self._poller.unregister_readable, reader)
            has_signal = self._supervisor.options.signal_receiver._signals_recvd  # noqa: SLF001 (there is no way to peek)
            readable, writable = self._poller.poll(0 if has_signal else SLEEP_S)
        return [descriptor for descriptor in readable if descriptor != reader], writable
