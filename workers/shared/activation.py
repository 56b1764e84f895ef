"""The listening socket that systemd may pass to a node; see sd_listen_fds(3)."""

import os

DESCRIPTOR = 3


def has_socket() -> bool:
    """Return whether this process, and not one of its ancestors, was given the socket."""
    return os.environ.get("LISTEN_PID") == str(os.getpid()) and os.environ.get("LISTEN_FDS") == "1"
