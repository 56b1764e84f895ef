"""Kill a real node and read its role."""

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.support.faults.real_node import RealNode


def get_node_role(node: RealNode) -> str:
    """Return the node's role, or "" if it does not report one."""
    output = node.run("status").stdout
    return str(json.loads(output).get("node", {}).get("role", "")) if output else ""


def kill_node(node: RealNode) -> None:
    """Send SIGKILL to supervisord and all its children, as in a power cut."""
    supervisord = node.read_supervisord_pid()
    children = Path(f"/proc/{supervisord}/task/{supervisord}/children").read_text().split()
    for pid in (supervisord, *map(int, children)):
        with suppress(ProcessLookupError):  # the children die with supervisord
            os.kill(pid, signal.SIGKILL)
