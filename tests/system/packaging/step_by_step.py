"""`python3 step_by_step.py CHECK STEP ARGUMENT...`: run certmesh, and pause it before each step.

This runs on a packaged host. A step renames or deletes a file, or runs systemctl. During a pause,
the files are as a kill would leave them, and the command CHECK has to succeed. The command is
killed at STEP, unless that is "". The steps are printed as JSON, without their digits.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from broker.cli.__main__ import main


def name_step(event, arguments):
    if event in {"os.rename", "os.remove"}:
        path = Path(os.fsdecode(arguments[event == "os.rename"]))
        return f"{event} {path.parent}"
    if event == "subprocess.Popen" and str(arguments[0]).endswith("systemctl"):
        return next((f"systemctl {word}" for word in arguments[1] if "reload" in word), "")
    return ""


def run_command(channel, words):
    lock = threading.Lock()

    def pause(event, arguments):
        if step := name_step(event, arguments):
            with lock:
                channel.send(re.sub(r"\d", "", step).encode())
                channel.recv(1)

    os.dup2(2, 1)
    sys.argv = ["certmesh", *words]
    sys.addaudithook(pause)
    main()


def follow(channel, pid, check, last_step):
    """Each step is named after the one before, which tells the phases of the command apart."""
    steps = []
    previous = "start"
    while step := channel.recv(4096).decode():
        steps.append(f"{previous}, then {step}")
        previous = step
        checked = subprocess.run(check.split(), capture_output=True, text=True, check=False)
        if checked.returncode or steps[-1] == last_step:
            os.kill(pid, signal.SIGKILL)
            assert checked.returncode == 0, (steps, checked.stderr)
            break
        channel.send(b".")
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    json.dump({"steps": steps, "status": status}, sys.stdout)


if __name__ == "__main__":
    parent, child = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if child_pid := os.fork():
        child.close()
        follow(parent, child_pid, *sys.argv[1:3])
    else:
        parent.close()
        run_command(child, sys.argv[3:])
