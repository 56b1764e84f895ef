"""Simulated hosts, each with its own certmesh home directory on this machine.

A fake `ssh HOST COMMAND` lets the shell and Ansible examples in the documentation run unchanged.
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

ROOT = Path(__file__).parents[3]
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
# Wraps certmesh to add the listen addresses and short timers that tests need.
host=$(basename "$CERTMESH_HOME"); word=$1; shift
case $word:$host in {doors} esac
exec {python} -m broker.cli "$word" "$@"
"""
CommandResult = subprocess.CompletedProcess[str]


@dataclass(frozen=True)
class FakeHosts:
    """Simulated hosts under `directory`."""

    directory: Path

    def run(self, *argv: str, stdin: str = "") -> CommandResult:
        """Run a command on the management machine."""
        own = {
            "PATH": os.pathsep.join((str(self.directory / "bin"), os.environ["PATH"])),
            "CERTMESH_OPERATOR": "ann",
            "HOME": str(self.directory),
            "LC_ALL": "C.UTF-8",
        }
        return subprocess.run(
            argv,
            input=stdin,
            env={**os.environ, **own},
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=300,
        )

    def run_on(self, host: str, line: str, stdin: str = "") -> CommandResult:
        """Run a shell command on `host` through the fake `ssh`."""
        return self.run("ssh", host, line, stdin=stdin)


@contextmanager
def create_fake_hosts(hosts: Sequence[str], port: int) -> Iterator[FakeHosts]:
    """Create simulated hosts with one loopback address each, and stop their nodes on exit.

    Args:
        hosts: The host names.
        port: The enrollment port. The mesh port is `port + 1`.
    """
    directory = Path(tempfile.mkdtemp(prefix="cm-hosts-", dir="/tmp"))
    settings = " ".join(f"--setting {shlex.quote(setting)}" for setting in SETTINGS)
    cases = " ".join(
        f'init:{host}|join:{host}) set -- "$@" --node-name {host} --listen 127.0.0.{number} '
        f"--enroll-port {port} --mesh-port {port + 1} {settings} ;;"
        for number, host in enumerate(hosts, start=1)
    )
    scripts = {
        "ssh": SSH.format(place=directory),
        "certmesh": CERTMESH.format(doors=cases, python=sys.executable),
    }
    (directory / "bin").mkdir()
    for name, text in scripts.items():
        (directory / "bin" / name).write_text(text)
        (directory / "bin" / name).chmod(0o755)
    machines = FakeHosts(directory)
    try:
        yield machines
    finally:
        for host in hosts:
            if (directory / host / "certmesh.toml").exists():
                machines.run_on(host, "certmesh down")
        shutil.rmtree(directory, ignore_errors=True)
