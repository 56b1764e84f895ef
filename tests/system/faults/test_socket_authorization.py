"""ZeroMQ identities and per-service permissions on the sockets of a real broker."""

import json
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest
import zmq

from broker.common.runtime.sockets import connect_dealer
from broker.wire.authority.ca import LockAuthority
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import RegisterWorker, WorkerRegistered
from tests.support.allowed import ALLOWED
from tests.support.sample_messages import REQUESTS, make_sample_message
from tests.system.faults.standalone_broker import BrokerForkServer, BrokerHome

pytestmark = pytest.mark.faults
TIMEOUT_MS = 60_000


class RawBrokerClient:
    """A connection to the broker's control socket with a chosen ZeroMQ identity."""

    def __init__(self, home: BrokerHome, identity: str) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = connect_dealer(self._context, home.paths.control_socket, identity.encode())

    def ask(self, request: Request) -> Reply:
        """Send a request and return its reply."""
        assert self._socket.poll(TIMEOUT_MS, zmq.POLLOUT)
        call = RequestEnvelope(secrets.token_bytes(16), 30_000, cast("Any", request))
        self._socket.send_multipart(encode(call), zmq.NOBLOCK)
        assert self._socket.poll(TIMEOUT_MS, zmq.POLLIN)
        return decode_reply_envelope(self._socket.recv_multipart()).reply

    def register(self, service: Service) -> None:
        """Register with the broker as `service`."""
        ready = RegisterWorker(service, service.value, secrets.token_hex(4), 1, WIRE_VERSION)
        assert isinstance(self.ask(ready), WorkerRegistered)

    def close(self) -> None:
        """Disconnect without sending `Goodbye`."""
        self._context.destroy(linger=0)


@pytest.fixture(scope="module")
def running_broker_home() -> Iterator[BrokerHome]:
    """Yield the home of a running broker in single-user mode."""
    made = BrokerHome.create_with_new_mesh()
    try:
        with BrokerForkServer() as nursery:
            nursery.start(made)
            yield made
    finally:
        made.delete_directory_and_log()


def _run_service_impersonation(home: BrokerHome, service: str, identity: str) -> dict[str, str]:
    command = [sys.executable, "-m", "tests.system.faults.intruder", str(home.paths.settings)]
    done = subprocess.run(
        [*command, "be", service, identity],
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
        cwd=Path(__file__).parents[3],
    )
    assert done.returncode == 0, done.stderr
    found: dict[str, str] = json.loads(done.stdout)
    return found


def test_connection_with_identity_in_use_is_ignored(running_broker_home: BrokerHome) -> None:
    """The second connection gets no reply, and the first is unaffected."""
    first = RawBrokerClient(running_broker_home, "console/one/aa")
    try:
        first.register(Service.CONSOLE)
        assert _run_service_impersonation(running_broker_home, "gateway", "console/one/aa") == {
            "beat": "silence"
        }
        assert not isinstance(first.ask(LockAuthority(operator="root")), ErrorReply)
    finally:
        first.close()


def test_reusing_identity_of_exited_console_grants_no_access(
    running_broker_home: BrokerHome,
) -> None:
    """The broker has not yet noticed the exit when another process takes the identity."""
    first = RawBrokerClient(running_broker_home, "console/two/bb")
    first.register(Service.CONSOLE)
    first.close()
    found = _run_service_impersonation(running_broker_home, "gateway", "console/two/bb")
    assert (found["beat"], found["before"], found["after"]) == (
        "unknown",
        "unregistered",
        "forbidden",
    )


@pytest.mark.parametrize("service", list(Service))
def test_requests_outside_service_allowlist_are_forbidden(
    running_broker_home: BrokerHome, service: Service
) -> None:
    """Every request type that a service may not send is tried over a real socket."""
    client = RawBrokerClient(running_broker_home, f"{service}/table/{secrets.token_hex(4)}")
    try:
        client.register(service)
        others = [kind for kind in REQUESTS if kind not in ALLOWED[service]]
        assert len(others) > len(REQUESTS) // 3
        for kind in others:
            reply = client.ask(cast("Request", make_sample_message(kind)))
            assert isinstance(reply, ErrorReply), kind
            assert reply.code == "forbidden", (kind, reply)
    finally:
        client.close()
