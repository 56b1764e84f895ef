"""Kill or freeze each process of a node, and check that the node becomes healthy again."""

import base64
import http.client
import json
import os
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports

PROGRAMS = (
    "approval",
    "broker",
    "console",
    "failover",
    "gateway",
    "heartbeat",
    "renewal-0",
    "renewal-1",
    "roster-sync",
    "watchdog",
)
PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def running_node() -> Iterator[RealNode]:
    """A running node shared by the tests of this module; each leaves it healthy."""
    yield from run_node(RealNode.create(PORT))


@pytest.fixture
def watched_node() -> Iterator[RealNode]:
    """A running node that soon gives up on a silent process."""
    yield from run_node(RealNode.create(PORT + 2, 'broker.worker_dead_after="5s"'))


def run_node(node: RealNode) -> Iterator[RealNode]:
    try:
        node.certmesh("up")
        eventually(node.is_status_ok)
        yield node
    finally:
        node.stop_and_delete()


def is_process_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.smoke
def test_all_expected_programs_are_running(running_node: RealNode) -> None:
    assert sorted(running_node.get_program_pids()) == list(PROGRAMS)


def params_with_smoke_marks(programs, *chosen, others=()):
    """Return the programs as pytest parameters, marking those that the quick `make test` runs."""
    return [
        pytest.param(name, marks=pytest.mark.smoke if name in chosen else others)
        for name in programs
    ]


@pytest.mark.parametrize(
    "program",
    params_with_smoke_marks(PROGRAMS, "broker", "gateway", "renewal-0", others=pytest.mark.journey),
)
def test_killed_process_restarts_without_affecting_others(
    running_node: RealNode, program: str
) -> None:
    """The node recovers within seconds from a SIGKILL to any one process."""
    before = running_node.get_program_pids()
    os.kill(before[program], signal.SIGKILL)

    def process_was_restarted() -> bool:
        now = running_node.get_program_pids()
        return len(now) == len(PROGRAMS) and now[program] != before[program]

    eventually(process_was_restarted)
    eventually(running_node.is_status_ok)
    after = running_node.get_program_pids()
    changed = {name for name in PROGRAMS if after[name] != before[name]}
    assert changed == {program}


@pytest.mark.parametrize(
    "program", params_with_smoke_marks(["heartbeat", "renewal-0", "gateway", "broker"], "renewal-0")
)
def test_watchdog_restarts_frozen_process(watched_node: RealNode, program: str) -> None:
    """Only a missed heartbeat reveals a hang, which supervisord cannot detect."""
    before = watched_node.get_program_pids()[program]
    os.kill(before, signal.SIGSTOP)
    eventually(lambda: watched_node.get_program_pids().get(program, before) != before, within_s=40)
    eventually(watched_node.is_status_ok)
    assert not is_process_alive(before)


def test_locked_ca_is_reported_by_cli_and_http_until_unlocked(running_node: RealNode) -> None:
    running_node.certmesh("ca", "lock")
    assert running_node.run("cert", "renew").returncode == 5
    assert running_node.run("status").returncode == 3
    status, problem = post_dummy_join_request(PORT)
    assert (status, problem["code"]) == (503, "ca_locked")
    assert "unlock" in problem["hint"]
    wrong = running_node.run("ca", "unlock", "--passphrase-file", "-", text="not this one at all")
    assert wrong.returncode == 7
    assert json.loads(wrong.stdout)["code"] == "bad_passphrase"
    right = running_node.run("ca", "unlock", "--passphrase-file", "-", text=running_node.passphrase)
    assert right.returncode == 0
    assert running_node.certmesh("cert", "renew")
    eventually(running_node.is_status_ok)


def post_dummy_join_request(port: int) -> tuple[int, dict[str, Any]]:
    """Send a dummy join request. It contains no secrets, so the server is not verified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    body = {
        "host": "nas",
        "csr": base64.b64encode(b"x").decode(),
        "ticket_hash": "00" * 32,
        "nonce": "00" * 16,
        "invite": "x" * 22,
    }
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=PATIENCE_S)
    try:
        connection.request("POST", "/v1/join", json.dumps(body))
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read())
    finally:
        connection.close()


@pytest.mark.smoke
def test_killing_supervisord_kills_all_children(running_node: RealNode) -> None:
    """`certmesh up` then starts the node cleanly."""
    children = running_node.get_program_pids()
    os.kill(running_node.read_supervisord_pid(), signal.SIGKILL)
    eventually(lambda: not any(is_process_alive(pid) for pid in children.values()))
    assert running_node.run("status").returncode == 4
    running_node.certmesh("up")
    eventually(running_node.is_status_ok)


@pytest.mark.smoke
def test_shutdown_stops_listeners_then_workers_then_broker(running_node: RealNode) -> None:
    """Every process exits with status 0."""
    running_node.certmesh("down")
    lines = [line for line in running_node.log("supervisord").splitlines() if " stopped: " in line][
        -len(PROGRAMS) :
    ]
    order = [line.split(" stopped: ")[1].split()[0] for line in lines]
    assert set(order) == set(PROGRAMS)
    assert set(order[:2]) == {"gateway", "console"}
    assert order.index("broker") == len(PROGRAMS) - 2
    assert order[-1] == "watchdog"
    assert all("exit status 0" in line for line in lines), lines
    running_node.certmesh("up")
    eventually(running_node.is_status_ok)


def test_status_of_stopped_node_suggests_certmesh_up(running_node: RealNode) -> None:
    running_node.certmesh("down")
    done = running_node.run("status")
    assert done.returncode == 4
    assert "certmesh" in done.stdout
    assert " up" in done.stdout
    running_node.certmesh("up")
    eventually(running_node.is_status_ok)
