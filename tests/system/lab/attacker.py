"""Attacks from a host on the lab LAN: unauthorized requests, impersonation and replay."""

import base64
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from broker.common.clock import wall_clock_s
from broker.wire.cluster.signed_statements import SignedStatementGossip
from broker.wire.hosts.roster import HeartbeatBody
from tests.support.lab.host import LabHost
from tests.support.lab.machine import INTERFACE, derive_mac_address
from tests.support.lab.mesh import OUTSIDER, LabMesh
from tests.system.lab.rogue_ca import read_host_membership

ENROLL_PORT, MESH_PORT = 7642, 7643
ANNOUNCER = (sys.executable, "-m", "tests.system.lab.mdns_announcer")
CALLER = (sys.executable, "-m", "tests.system.lab.https_client")
IMPOSTOR = (sys.executable, "-m", "tests.system.lab.impostor")


@dataclass(slots=True)
class ImpostorSession:
    """The responses of a running impostor server. The counters are filled in when it stops."""

    answers: Path
    asked: dict[str, int] = field(default_factory=dict)
    refused: int = 0

    def set_canned_responses(self, answers: Mapping[str, bytes]) -> None:
        """Replace the impostor's canned responses."""
        encoded = {route: base64.b64encode(body).decode() for route, body in answers.items()}
        fresh = self.answers.with_suffix(".new")
        fresh.write_text(json.dumps(encoded))
        fresh.replace(self.answers)


def get_live_certificate_dir(host: LabHost) -> Path:
    """Return the directory of a host's live certificate and key."""
    return (host.home / "certs" / host.name / "live").resolve()


def send_https_request(
    source: LabHost, target: LabHost, route: str, body: msgspec.Struct | None, identity: Path | None
) -> dict[str, Any]:
    """Send a request from `source` to `target`. `route` looks like `POST /v1/hello`."""
    trust = source.home / "seen-root.pem"
    trust.parent.mkdir(exist_ok=True)
    membership = read_host_membership(target)
    trust.write_text(membership.root_pem)
    method, path = route.split()
    port = MESH_PORT if method == "POST" else ENROLL_PORT
    arguments = (
        target.address,
        str(port),
        membership.server_name,
        str(trust),
        str(identity or "-"),
    )
    text = "" if body is None else msgspec.json.encode(body).decode()
    done = source.execute(*CALLER, *arguments, method, path, text=text)
    assert done.returncode == 0, done.stderr
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


def successful_response_body(answer: Mapping[str, Any]) -> bytes:
    """Assert that the response has status 200 and return its body."""
    assert answer.get("status") == 200, answer
    return base64.b64decode(answer["body"])


def heartbeat(
    mesh: LabMesh, serial: str, gossip: SignedStatementGossip | None = None
) -> HeartbeatBody:
    """Build a heartbeat for the given certificate serial, optionally with relayed gossip."""
    return HeartbeatBody(
        pin=mesh.pin,
        served_serial=serial,
        served="unknown",
        clock=wall_clock_s(),
        bundle_sequence=0,
        term=1,
        gossip=gossip or SignedStatementGossip(),
    )


@contextmanager
def run_impostor_server(
    mesh: LabMesh, address: str, identity: Path, answers: Mapping[str, bytes]
) -> Iterator[ImpostorSession]:
    """Run an impostor server with `identity` on one of the attacker's addresses."""
    attacker = mesh.host(OUTSIDER)
    attempt = ImpostorSession(attacker.home / "answers.json")
    attempt.answers.parent.mkdir(exist_ok=True)
    attempt.set_canned_responses(answers)
    arguments = (address, str(MESH_PORT), str(identity), str(attempt.answers))
    with attacker.background(*IMPOSTOR, *arguments) as impostor:
        wait_for_ready_output(impostor)
        yield attempt
        out, _ = impostor.communicate("", timeout=20)
    counts = json.loads(out)
    attempt.asked, attempt.refused = counts["asked"], counts["refused"]


@contextmanager
def announce_attacker_over_mdns(mesh: LabMesh, instance: str, **claims: str) -> Iterator[None]:
    """Announce the attacker's mesh port over mDNS with the given name and TXT records."""
    attacker = mesh.host(OUTSIDER)
    pairs = [f"{key}={value}" for key, value in claims.items()]
    arguments = (attacker.address, instance, attacker.address, str(MESH_PORT), *pairs)
    with attacker.background(*ANNOUNCER, *arguments) as announcer:
        wait_for_ready_output(announcer)
        yield


@contextmanager
def simulate_arp_spoofing(mesh: LabMesh, victims: tuple[str, ...], target: str) -> Iterator[str]:
    """Redirect the victims' traffic for the host `target` to the attacker, as ARP spoofing does."""
    attacker, address = mesh.host(OUTSIDER), mesh.host(target).address
    attacker_mac = derive_mac_address(attacker.address)
    _run_shell_command(attacker, f"ip addr add {address}/32 dev {INTERFACE}")
    for victim in victims:
        host = mesh.host(victim)
        _run_shell_command(
            attacker, _build_static_arp_command(host.address, derive_mac_address(host.address))
        )
        _run_shell_command(host, _build_static_arp_command(address, attacker_mac))
    try:
        yield address
    finally:
        for victim in victims:
            _run_shell_command(
                mesh.host(victim), _build_static_arp_command(address, derive_mac_address(address))
            )
        attacker.power_off()
        attacker.power_on()


def wait_for_ready_output(process: subprocess.Popen[str]) -> None:
    """Wait for the process to print `ready`."""
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"


def _build_static_arp_command(address: str, mac: str) -> str:
    return f"ip neigh replace {address} lladdr {mac} dev {INTERFACE} nud permanent"


def _run_shell_command(host: LabHost, command: str) -> None:
    done = host.execute("sh", "-c", command)
    assert done.returncode == 0, (host.name, command, done.stderr)
