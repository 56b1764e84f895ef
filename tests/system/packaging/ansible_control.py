"""An Ansible control node that enters the container whose PID is in its file `HOST.pid`."""

import os
import re
import subprocess
from pathlib import Path

from tests.support.lab.host import ROOT
from tests.support.packaging.systemd_container import NAMESPACES, PATH
from tests.support.services.third_party_programs import DOWNLOAD_DIR

ANSIBLE = DOWNLOAD_DIR / "ansible" / "bin" / "ansible-playbook"
SSH = f"""#!/bin/sh
# Stands in for ssh [OPTION...] HOST COMMAND, and enters that container.
while :; do case $1 in -o) shift 2 ;; -*) shift ;; *) break ;; esac; done
pid=$(cat "$(dirname "$0")/$1.pid") || exit 255
shift
exec nsenter --target="$pid" {" ".join(NAMESPACES)} --root --wd=/ env -i PATH={PATH} HOME=/root \\
    LC_ALL=C.UTF-8 sh -c "$*"
"""
ANSIBLE_CFG = f"""[defaults]
inventory = inventory.yml
roles_path = {ROOT}/contrib/ansible/roles
interpreter_python = /usr/bin/python3
gathering = explicit
[ssh_connection]
ssh_executable = ./ssh
transfer_method = piped
pipelining = true
"""


def configure(directory: Path) -> None:
    (directory / "ansible.cfg").write_text(ANSIBLE_CFG)
    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)


def play(directory: Path, *arguments: str) -> tuple[dict[str, dict[str, int]], str]:
    """Run ansible-playbook. Return the counts of its recap by host, and its output."""
    own = {"ANSIBLE_HOME": str(directory / ".ansible"), "LC_ALL": "C.UTF-8"}
    done = subprocess.run(
        [ANSIBLE, *arguments],
        cwd=directory,
        env={**os.environ, **own, "HOME": str(directory)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=1200,
    )
    recap = {
        host: {key: int(count) for key, count in re.findall(r"(\w+)=(\d+)", counts)}
        for host, counts in re.findall(r"^(\S+) +: (ok=.*)$", done.stdout, re.MULTILINE)
    }
    assert recap, done.stdout + done.stderr
    return recap, done.stdout + done.stderr
