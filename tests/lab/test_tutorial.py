"""Run docs/tutorial.md on three isolated lab hosts. `test_first_day.py` covers the web servers."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from broker.runtime.exit_codes import Exit
from tests.documented_commands import (
    DocumentedCommand,
    extract_console_code_blocks,
    parse_documented_commands,
)
from tests.lab.avahi import run_avahi_daemon
from tests.lab.host import ROOT, LabHost
from tests.lab.hosts import Lab, lab_skip_reason
from tests.lab.network_layouts import NETWORKS, configure_host_network
from tests.services.third_party_programs import find_program_or_skip_test
from tests.support import eventually

PAGE = ROOT / "docs" / "tutorial.md"
RETRY_TIMEOUT_S = 120.0
"""How long to retry a read-only command until it shows the documented output."""
SUCCESS_CODES = (Exit.OK, Exit.ATTENTION)
"""`status` exits with ATTENTION while a host is down."""
COMMAND_TIMEOUT_S = 200.0
FAST_ENV = (
    "CERTMESH_FAILOVER_TICK=500ms",
    "CERTMESH_FAILOVER_GRACE=4s",
    "CERTMESH_HEARTBEAT_INTERVAL=500ms",
    "CERTMESH_RENEWAL_ATTEMPT_EVERY=1s",
    "CERTMESH_CA_KDF_MEMORY=8388608",
)
"""Faster timers and key derivation.

Apart from these and a longer `up` timeout, commands run as documented.
"""

WITH_AVAHI = frozenset({"vpn"})
"""Network layouts in which Avahi runs beside each node and owns `HOST.local`."""

_SETUP_SCRIPT = """
mkdir -p "$1" "$2"
mount -t tmpfs tmpfs /var/lib
mkdir /var/lib/certmesh
mount --bind "$1" /var/lib/certmesh
"""
"""Gives the host a private /var/lib/certmesh and a working directory."""

_READ_ONLY_COMMAND = re.compile(r"curl |certmesh (status|standby list|member reach)")
pytestmark = [pytest.mark.long, pytest.mark.mesh, pytest.mark.timeout(600)]


@dataclass
class TutorialRunner:
    """Runs tutorial steps on the lab hosts."""

    lab: Lab
    network: str
    cleanup: ExitStack
    invite: str = ""
    last_stdout: str = ""
    workdirs: dict[str, str] = field(default_factory=dict)
    logs: list[Path] = field(default_factory=list)

    def run_step(self, step: DocumentedCommand) -> None:
        """Run one step and require its documented output."""
        if step.line == "poweroff --force":
            self.lab.host(step.machine).power_off()
        elif step.line.startswith("cd "):
            self.workdirs[step.machine] = step.line.removeprefix("cd ")
        elif _READ_ONLY_COMMAND.match(step.line):
            eventually(lambda: self.run_command_and_check_output(step), within_s=RETRY_TIMEOUT_S)
        else:
            assert self.run_command_and_check_output(step)

    def run_command_and_check_output(self, step: DocumentedCommand) -> bool:
        """Run a command and assert on its output and exit status."""
        host, line = self.machine(step.machine), step.line.replace("cm1:...", self.invite)
        if line == "certmesh up":
            line += " --timeout 3m"
        if line.endswith(" &"):
            line = f"({line.removesuffix(' &')}) >service.log 2>&1 &"
        result = host.execute(
            *(
                "env",
                f"PATH={Path(sys.executable).parent}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                *FAST_ENV,
            ),
            *("sh", "-c", f"cd {self.workdirs[step.machine]}\n{line}"),
            timeout=COMMAND_TIMEOUT_S,
        )
        self.last_stdout, output = result.stdout, result.stdout + result.stderr
        assert step.find_missing_output_lines(output) == [], (step, output)
        fails = any(line.startswith("curl: (") for line in step.expected_lines)
        assert (result.returncode not in SUCCESS_CODES) is fails, (step, result.returncode, output)
        if found := re.search(r"^cm1:\S+", output, re.MULTILINE):
            self.invite = found.group()
        return True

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
def tutorial_runner(request: pytest.FixtureRequest) -> Iterator[TutorialRunner]:
    """Start a lab LAN with a hosts entry for `birch.local` in place of mDNS."""
    if reason := lab_skip_reason():
        pytest.skip(reason)
    with Lab.open() as lab:
        address = NETWORKS[request.param].get_reachable_host_address(2)
        lab.host("birch").execute("sh", "-c", f"echo {address} birch.local >> /etc/hosts")
        with ExitStack() as beside:
            yield TutorialRunner(lab, request.param, beside)


def test_tutorial_commands_produce_documented_output(tutorial_runner: TutorialRunner) -> None:
    find_program_or_skip_test("curl")
    text = PAGE.read_text(encoding="utf-8")
    (service,) = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    tutorial_runner.machine("birch")
    (Path(tutorial_runner.workdirs["birch"]) / "hello.py").write_text(service)
    without_web_servers = re.sub(r"## Serve a site .*?(?=\n## )", "", text, flags=re.DOTALL)
    for step in parse_documented_commands(without_web_servers):
        tutorial_runner.run_step(step)
    assert not [log for log in tutorial_runner.logs if "conflict" in log.read_text()]


def test_tutorial_shows_output_for_every_nonsilent_command() -> None:
    steps = parse_documented_commands(PAGE.read_text(encoding="utf-8"))
    silent = [step.line for step in steps if not step.expected_lines]
    assert {line.split()[0] for line in silent} == {"cd", "poweroff", "python3", "systemctl"}
    assert len(extract_console_code_blocks(PAGE.read_text(encoding="utf-8"))) > 1
