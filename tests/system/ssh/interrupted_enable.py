"""Run `certmesh` with a shell check before each file rename or removal under /etc/ssh.

Usage: `python -m tests.system.ssh.interrupted_enable CHECK ARGUMENT...`. The shell command CHECK
runs as root with the changed path in $1, and sees exactly what a kill at that point would leave
behind. If it fails, the command is killed.
"""

import os
import signal
import subprocess
import sys
from typing import Any

from broker.cli.root_command import root

CHECK, *ARGUMENTS = sys.argv[1:]


def check_before_change(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in {"os.rename", "os.remove"}:
        return
    path = str(arguments[event == "os.rename"])
    command = ("sh", "-ec", CHECK, "sh", path)
    if path.startswith("/etc/ssh/") and subprocess.run(command, check=False).returncode:
        os.kill(os.getpid(), signal.SIGKILL)


sys.addaudithook(check_before_change)
root.main(ARGUMENTS)
