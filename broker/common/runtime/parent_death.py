"""Make the kernel kill this process when its parent exits.

Otherwise a SIGKILL of supervisord would leave orphans, and the next supervisord would start a
second copy of every process. PR_SET_PDEATHSIG must be set after exec, because setuid clears it. It
does not cover a parent that has already exited, so the parent is checked afterwards.
"""

import ctypes
import os
import select
import signal
import stat
import sys

from broker.common.runtime.exit_codes import Exit

_PR_SET_PDEATHSIG = 1
_STDIN = 0
_STDOUT = 1


def die_with_parent() -> None:
    """Request SIGKILL when the parent exits, and exit now if it already has."""
    parent = os.getppid()
    _request_parent_death_signal()
    if os.getppid() != parent or has_supervisord_exited():
        sys.exit(Exit.TEMPORARY)


def die_with_reading_parent() -> None:
    """Do the same for a job whose parent reads the result from a pipe on standard output.

    A job that outlived its broker would share its files with the job of the next broker.
    """
    if _is_pipe(_STDOUT):
        _request_parent_death_signal()
        if _has_closed_peer(_STDOUT):
            sys.exit(Exit.TEMPORARY)


def has_supervisord_exited() -> bool:
    """Return whether the supervisord that started this process has exited.

    Supervisord holds a pipe to each child's standard input, so this checks for a hangup. The parent
    PID is not enough: orphans are reparented to PID 1, which in a container is supervisord itself.
    """
    return "SUPERVISOR_ENABLED" in os.environ and _is_pipe(_STDIN) and _has_closed_peer(_STDIN)


def _request_parent_death_signal() -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")


def _is_pipe(descriptor: int) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(descriptor).st_mode)
    except OSError:
        return False


def _has_closed_peer(pipe: int) -> bool:
    poller = select.poll()
    poller.register(pipe, 0)
    return any(mask & (select.POLLHUP | select.POLLERR) for _, mask in poller.poll(0))
