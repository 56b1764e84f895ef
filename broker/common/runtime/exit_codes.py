"""Exit statuses of commands and daemons. 75 and 78 follow sysexits."""

from enum import IntEnum


class Exit(IntEnum):
    """Exit status of the CLI or of a daemon process."""

    OK = 0
    """Success, or healthy."""
    FAILED = 1
    """Failure. For `cert needs-renewal`: renewal is not due."""
    USAGE = 2
    """Invalid usage, or a prompt was required but there is no terminal."""
    ATTENTION = 3
    """Operational, but something needs attention."""
    UNREACHABLE = 4
    """The node, its broker or a peer is not responding."""
    LOCKED = 5
    """The CA is locked."""
    NO_MESH = 6
    """This host has no mesh, or is not enrolled."""
    REFUSED = 7
    """Rejected: policy violation, bad credential, revoked host, closed enrollment or denial."""
    WAITING = 8
    """Still waiting for the approval of a `join`, for other nodes, or for a rollover."""
    CONFLICT = 9
    """Conflict, or this node is not the primary. Also `cert add`, while it awaits approval."""
    TEMPORARY = 75
    """Daemons only: another process holds the lock. Retry later."""
    SETTINGS = 78
    """The settings are invalid. Fix them before restarting."""
    INTERRUPTED = 130
    """Interrupted by Ctrl-C."""
