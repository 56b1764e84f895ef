"""Run the tutorial in several network layouts, with root nodes on lab hosts without systemd.

tests/system/packaging/test_first_day.py runs all of it as written, with the package and the web
servers.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from broker.cli.commands.start_offer import QUESTION
from tests.support.documented_commands import (
    DocumentedCommand,
    extract_console_code_blocks,
    parse_documented_commands,
)
from tests.support.lab.host import LabHost
from tests.support.lab.hosts import Lab, lab_skip_reason
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.support.tutorial_runner import TUTORIAL, TutorialRunner, is_assignment
from tests.system.lab.avahi import run_avahi_daemon
from tests.system.lab.network_layouts import NETWORKS, configure_host_network

COMMAND_TIMEOUT_S = 200.0
FAST_ENV = (
    "CERTMESH_FAILOVER_TICK=500ms",
    "CERTMESH_FAILOVER_GRACE=4s",
    "CERTMESH_HEARTBEAT_INTERVAL=500ms",
    "CERTMESH_RENEWAL_ATTEMPT_EVERY=1s",
    "CERTMESH_CA_KDF_MEMORY=8388608",
)
"""Faster timers and key derivation."""

WITH_AVAHI = frozenset({"vpn"})
"""Network layouts in which Avahi runs beside each node and owns `HOST.local`."""

_SETUP_SCRIPT = """
mkdir -p "$1" "$2"
mount -t tmpfs tmpfs /var/lib
mkdir /var/lib/certmesh
mount --bind "$1" /var/lib/certmesh
mount -t tmpfs tmpfs /usr/local/bin
printf '#!/bin/sh\\nexec "$@"\\n' >/usr/local/bin/sudo
chmod +x /usr/local/bin/*
"""
"""Gives the host a private /var/lib/certmesh, a working directory, and a stand-in for sudo."""
WITHOUT_NGINX = """
```console
atlas$ sudo certmesh trust check --enable
cedar$ sudo curl --fail --cacert /var/lib/certmesh/trust/ca.pem https://birch.local:7642/healthz
```
"""
"""Replaces the protected site. The request shows that birch's certificate has its mDNS name."""

pytestmark = [pytest.mark.long, pytest.mark.mesh, pytest.mark.timeout(600)]


@dataclass
class LabTutorialRunner(TutorialRunner):
    """Runs tutorial steps on the lab hosts."""

    lab: Lab
    network: str
    cleanup: ExitStack
    workdirs: dict[str, str] = field(default_factory=dict)
    logs: list[Path] = field(default_factory=list)

    def execute(self, machine: str, script: str) -> subprocess.CompletedProcess[str]:
        host = self.machine(machine)
        path = f"PATH={Path(sys.executable).parent}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        script = f"cd {self.workdirs[machine]}\n{script}"
        return host.execute("env", path, *FAST_ENV, "sh", "-c", script, timeout=COMMAND_TIMEOUT_S)

    def run_step(self, step: DocumentedCommand) -> str:
        """Without systemd, nothing offers to start the node."""
        lines = [line for line in step.expected_lines if not line.startswith(QUESTION)]
        if len(lines) < len(step.expected_lines):
            *earlier, started = lines
            super().run_step(replace(step, expected_lines=tuple(earlier)))
            step = DocumentedCommand(step.machine, "sudo certmesh up", (started,))
        return super().run_step(step)

    def power_off(self, machine: str) -> None:
        self.lab.host(machine).power_off()

    def machine(self, name: str) -> LabHost:
        """Return a host, powering it on and setting it up if needed."""
        host = self.lab.host(name)
        if name not in self.workdirs or not host.is_powered_on:
            if not host.is_powered_on:
                host.power_on()
            workdir = self.workdirs[name] = str(host.home.with_name(f"{name}-desk"))
            configure_host_network(self.lab, host, self.network)
            result = host.execute("sh", "-ec", _SETUP_SCRIPT, "sh", str(host.home), workdir)
            assert result.returncode == 0, result.stderr
            if self.network in WITH_AVAHI:
                self.logs.append(Path(workdir, "avahi.log"))
                self.cleanup.enter_context(run_avahi_daemon(host, self.logs[-1]))
        return host


@pytest.fixture(params=os.environ.get("NETWORKS", "ipv4").split())
def tutorial_runner(request: pytest.FixtureRequest) -> Iterator[LabTutorialRunner]:
    """Start a lab LAN with a hosts entry for `birch.local` in place of mDNS."""
    if reason := lab_skip_reason():
        pytest.skip(reason)
    with Lab.open() as lab:
        address = NETWORKS[request.param].get_reachable_host_address(2)
        lab.host("birch").execute("sh", "-c", f"echo {address} birch.local >> /etc/hosts")
        with ExitStack() as beside:
            yield LabTutorialRunner(lab, request.param, beside)


def test_tutorial_commands_produce_documented_output(tutorial_runner: LabTutorialRunner) -> None:
    find_program_or_skip_test("curl")
    text = re.sub(r"## (Install|Serve a site) .*?(?=\n## )", "", TUTORIAL, flags=re.DOTALL)
    text = re.sub(r"## Require client .*?(?=\n## )", WITHOUT_NGINX, text, flags=re.DOTALL)
    for step in parse_documented_commands(text):
        if "wiki.local" not in step.line:
            tutorial_runner.run_step(step)
    assert not [log for log in tutorial_runner.logs if "conflict" in log.read_text()]


def test_tutorial_shows_output_for_every_nonsilent_command() -> None:
    steps = parse_documented_commands(TUTORIAL)
    silent = [step.line for step in steps if not step.expected_lines and not is_assignment(step)]
    assert {line.split()[1] for line in silent} == {"apt", "poweroff", "systemctl"}
    assert len(extract_console_code_blocks(TUTORIAL)) > 1
