"""Run a node under the restrictions of the systemd units and print the results as JSON.

Covers the restrictions that a process can impose on itself: no capabilities
(CapabilityBoundingSet=), no privileges from setuid programs (NoNewPrivileges=), no writable memory
that becomes executable (MemoryDenyWriteExecute=) and no core dumps (LimitCORE=0).

Usage: `python -m tests.system.faults.restricted_scenario PORT`
"""

import ctypes
import json
import os
import resource
import sys
from pathlib import Path

from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually

TIMEOUT_S = 120.0
_PR_SET_MDWE = 65
_REFUSE_EXEC_GAIN = 1


def disable_core_dumps_and_exec_memory() -> bool:
    """Disable core dumps and new executable memory for this process and its children.

    Returns whether the kernel supports the memory restriction.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    libc = ctypes.CDLL(None, use_errno=True)
    done: int = libc.prctl(_PR_SET_MDWE, _REFUSE_EXEC_GAIN, 0, 0, 0)
    return done == 0


def main(port: int) -> None:
    """Create and start a node, renew its certificate, stop it, and print the results."""
    forbidden = disable_core_dumps_and_exec_memory()
    node = RealNode.create(port, 'node.hook_user="root"')
    with (node.home / "certmesh.toml").open("a") as file:
        file.write('\n[[hook]]\nname = "who"\ncommand = ["/bin/sh", "-c", "id -un"]\n')
    try:
        up = node.run("up", timeout=TIMEOUT_S)
        assert up.returncode == 0, (up.stderr, node.log("broker"))
        eventually(node.is_status_ok, within_s=TIMEOUT_S)
        eventually(lambda: node.run("cert", "renew").returncode == 0, within_s=TIMEOUT_S)
        programs = node.get_program_pids()
        status = Path(f"/proc/{programs['renewal-0']}/status").read_text()
        runs = node.certmesh("hook", "log")["runs"]
        results = {
            "memory": forbidden,
            "uid": os.getuid(),
            "programs": len(programs),
            "effective": status.partition("CapEff:")[2].split()[0],
            "hooks": sorted({run["exit"] for run in runs}),
            "down": node.run("down", timeout=TIMEOUT_S).returncode,
        }
    finally:
        node.stop_and_delete()
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]))
