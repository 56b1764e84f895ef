"""Machines that a person manages from one place: each is a home of its own on this one.

`ssh HOST COMMAND` works as a page writes it, for shells and for Ansible.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
SETTINGS = (
    *("discovery.mdns=false", "listen.metrics=", "ca.kdf_memory=8388608", "ca.kdf_passes=1"),
    *("heartbeat.interval=500ms", "failover.tick=500ms", "sync.every=2s"),
)
SSH = """#!/bin/sh
# ssh [-o OPTION | -C | -tt ...] HOST COMMAND...
while :; do case $1 in -o) shift 2 ;; -*) shift ;; *) break ;; esac; done
host=$1; shift
CERTMESH_HOME={place}/$host exec sh -c "$*"
"""
CERTMESH = """#!/bin/sh
# certmesh, with what a test has to add to a page for people: addresses and hurry
host=$(basename "$CERTMESH_HOME"); word=$1; shift
case $word:$host in {doors} esac
exec {python} -m broker.cli "$word" "$@"
"""
Done = subprocess.CompletedProcess[str]


@dataclass(frozen=True)
class Machines:
    """All of them, below `place`; `tools` are directories with further programs."""

    place: Path
    tools: tuple[Path, ...] = ()

    def run(self, *words: str, given: str = "") -> Done:
        """Run a command where they are managed from."""
        places = (self.place / "bin", *self.tools)
        own = {
            "PATH": os.pathsep.join((*map(str, places), os.environ["PATH"])),
            "CERTMESH_OPERATOR": "ann",
            "HOME": str(self.place),
            "ANSIBLE_HOME": str(self.place / "ansible"),
            "LC_ALL": "C.UTF-8",
        }
        return subprocess.run(
            words,
            input=given,
            env={**os.environ, **own},
            cwd=self.place,
            capture_output=True,
            text=True,
            check=False,
            timeout=300,
        )

    def on(self, host: str, line: str, given: str = "") -> Done:
        """Type a line on one of them."""
        return self.run("ssh", host, line, given=given)


@contextmanager
def machines(hosts: Sequence[str], port: int, *tools: Path) -> Iterator[Machines]:
    """Give each host an address of this machine; nodes that were started are stopped at the end.

    Args:
        hosts: Their names.
        port: Where strangers join; the next one is the mesh port.
        tools: Directories with further programs.
    """
    place = Path(tempfile.mkdtemp(prefix="cm-hosts-", dir="/tmp"))
    settings = " ".join(f"--setting {shlex.quote(one)}" for one in SETTINGS)
    doors = " ".join(
        f'init:{host}|join:{host}) set -- "$@" --node-name {host} --listen 127.0.0.{number} '
        f"--enroll-port {port} --mesh-port {port + 1} {settings} ;;"
        for number, host in enumerate(hosts, start=1)
    )
    scripts = {
        "ssh": SSH.format(place=place),
        "certmesh": CERTMESH.format(doors=doors, python=sys.executable),
    }
    (place / "bin").mkdir()
    for name, text in scripts.items():
        (place / "bin" / name).write_text(text)
        (place / "bin" / name).chmod(0o755)
    found = Machines(place, tools)
    try:
        yield found
    finally:
        for host in hosts:
            if (place / host / "certmesh.toml").exists():
                found.on(host, "certmesh down")
        shutil.rmtree(place, ignore_errors=True)
