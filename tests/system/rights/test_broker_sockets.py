"""Check the broker's sockets against permissions.md."""

import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
import zmq

from broker.common.errors import ForbiddenError
from broker.common.runtime.sockets import connect_dealer, connect_tcp, create_remote_dealer
from broker.common.runtime.zmq_curve_keys import CurveKeyPair, generate_key_pair
from broker.wire.base import ErrorReply, Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import (
    Goodbye,
    RegisterWorker,
    WorkerHeartbeat,
    WorkerRegistered,
)
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.peer_credentials import (
    SERVICE_UID,
    PeerCredentialHarness,
    make_worker_registration,
)
from tests.support.polling import assert_stays_true
from tests.support.sample_messages import REQUESTS, get_wire_tag, make_sample_message
from tests.system.rights.client import LOOPBACK
from tests.system.rights.mesh import Mesh
from tests.system.rights.permission_checks import (
    assert_permissions_match_table,
    diff_routes_against_table,
)
from tests.system.rights.permission_tables import (
    load_documented_permission_tables,
    parse_always_denied_callers,
)

TIMEOUT_MS, DEADLINE_MS = 10_000, 300
KINDS = {get_wire_tag(kind): kind for kind in REQUESTS}
DENIED_CODES = frozenset({"forbidden", "unregistered", "revoked"})
"""Error codes that mean the caller is not authorized."""
NOBODY_UID = 65_534
READ_GREETING_SCRIPT = """
import os, socket, sys
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
caller = socket.socket(socket.AF_UNIX); caller.connect(sys.argv[1])
try: print(len(caller.recv(10)))
except ConnectionResetError: print(0)
"""
"""Script that connects as a given user and prints the number of greeting bytes received."""


class BrokerConnection:
    """A connection to the broker.

    Args:
        open_socket: Creates and connects the socket.
        service: The service to register as, or None to skip registration.
    """

    def __init__(
        self,
        open_socket: Callable[[zmq.Context[Any]], zmq.Socket[bytes]],
        service: Service | None,
    ) -> None:
        self._context: zmq.Context[Any] = zmq.Context()
        self.socket = open_socket(self._context)
        self._service = service
        if service is not None:
            self._register_as_worker(service)

    def code(self, kind: type[Any]) -> str:
        """Send a sample request and return its authorization error code, or "" if allowed."""
        if kind is RegisterWorker and self._service is not None:
            return ""  # registration already succeeded
        request = make_sample_message(kind)
        if kind is WorkerHeartbeat:
            request = msgspec.structs.replace(request, quiet=False)
        reply = self._send_request(request)
        if isinstance(reply, ErrorReply):
            return reply.code if reply.code in DENIED_CODES else ""
        if kind is Goodbye and self._service is not None:
            self._register_as_worker(self._service)
        return ""

    def close(self) -> None:
        self._context.destroy(linger=0)

    def _register_as_worker(self, service: Service) -> None:
        name = f"{service.value}-9"  # worker 0 is already running
        reply = self._send_request(
            RegisterWorker(service, name, secrets.token_hex(4), os.getpid(), WIRE_VERSION)
        )
        assert isinstance(reply, WorkerRegistered), reply

    def _send_request(self, request: Request) -> object:
        assert self.socket.poll(TIMEOUT_MS, zmq.POLLOUT), "no connection"
        request_id = secrets.token_bytes(16)
        self.socket.send_multipart(
            encode(RequestEnvelope(request_id, DEADLINE_MS, cast("Any", request)))
        )
        while self.socket.poll(TIMEOUT_MS):
            answer = decode_reply_envelope(self.socket.recv_multipart())
            if answer.request_id == request_id:
                return answer.reply
        raise AssertionError(f"no reply to {request}")


class RemoteWorker:
    """A member that is enrolled as a remote renewal worker."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.pair = mesh, generate_key_pair()
        self.card = mesh.member()
        mesh.send_admin_request("POST", "/v1/remote-workers", {"host": self.card.host})
        body = {"public_key": self.pair.public}
        endpoint = mesh.send_member_request(self.card, "POST", "/v1/worker", body).json
        self._port, self._server_key = endpoint["port"], endpoint["server_key"]

    def socket(self, context: zmq.Context[Any], pair: CurveKeyPair) -> zmq.Socket[bytes]:
        """Return a socket that authenticates with this CURVE key pair."""
        sock: zmq.Socket[bytes] = create_remote_dealer(
            context, pair, self._server_key, secrets.token_bytes(8)
        )
        connect_tcp(sock, LOOPBACK, self._port)
        return sock

    def open_socket_without_curve(self, context: zmq.Context[Any]) -> zmq.Socket[bytes]:
        """Return a socket without CURVE."""
        sock: zmq.Socket[bytes] = context.socket(zmq.DEALER)
        sock.setsockopt(zmq.LINGER, 0)
        sock.setsockopt(zmq.IMMEDIATE, 1)
        connect_tcp(sock, LOOPBACK, self._port)
        return sock


@pytest.fixture(scope="module")
def remote_worker() -> Iterator[RemoteWorker]:
    with Mesh.create() as mesh:
        yield RemoteWorker(mesh)


def test_broker_request_permissions_match_table(remote_worker: RemoteWorker) -> None:
    table = load_documented_permission_tables()["Broker sockets"]
    assert diff_routes_against_table(table, KINDS) == ([], [])
    assert set(table.columns) == {*Service, "machine"}
    path = remote_worker.mesh.atlas.paths.control_socket
    connections = {
        service.value: BrokerConnection(
            lambda one: connect_dealer(one, path, secrets.token_hex(8).encode()), service
        )
        for service in Service
    }
    connections["machine"] = BrokerConnection(
        lambda one: remote_worker.socket(one, remote_worker.pair), Service.REMOTE_RENEWAL
    )
    try:
        assert_permissions_match_table(
            table, lambda caller, row: connections[caller].code(KINDS[row])
        )
    finally:
        # A request locked it.
        remote_worker.mesh.send_admin_request("POST", "/v1/ca/unlock", {"passphrase": PASSPHRASE})
        for connection in connections.values():
            connection.close()


def test_unregistered_process_is_denied_every_request(remote_worker: RemoteWorker) -> None:
    path = remote_worker.mesh.atlas.paths.control_socket
    connection = BrokerConnection(
        lambda one: connect_dealer(one, path, secrets.token_hex(8).encode()), None
    )
    expected = parse_always_denied_callers()["broker sockets", "not registered"]
    try:
        for kind in REQUESTS:
            assert (
                kind in (RegisterWorker, WorkerHeartbeat, Goodbye)
                or connection.code(kind) == expected
            ), kind
    finally:
        connection.close()


def test_revoked_worker_grant_is_denied_on_open_connection(remote_worker: RemoteWorker) -> None:
    other = RemoteWorker(remote_worker.mesh)
    connection = BrokerConnection(lambda one: other.socket(one, other.pair), Service.REMOTE_RENEWAL)
    other.mesh.send_admin_request("POST", f"/v1/remote-workers/{other.card.host}/revoke")
    expected = parse_always_denied_callers()["worker port", "revoked grant"]
    try:
        for kind in REQUESTS:
            assert kind is RegisterWorker or connection.code(kind) == expected, kind
    finally:
        connection.close()


@pytest.mark.long
def test_worker_port_rejects_missing_and_unknown_curve_keys(remote_worker: RemoteWorker) -> None:
    connectors = {
        "no key": remote_worker.open_socket_without_curve,
        "unknown key": lambda context: remote_worker.socket(context, generate_key_pair()),
    }
    assert parse_always_denied_callers().items() >= {
        (("worker port", who), "no connection") for who in connectors
    }
    for connect in connectors.values():
        connection = BrokerConnection(connect, None)
        assert_stays_true(
            lambda connection=connection: not connection.socket.poll(0, zmq.POLLOUT), for_s=0.3
        )  # type: ignore[misc]  # mypy cannot infer this lambda
        connection.close()


def test_process_cannot_register_as_service_of_another_user(home: Path) -> None:
    expected = parse_always_denied_callers()["broker sockets", "another service"]
    sockets = PeerCredentialHarness(home)
    for service in Service:
        other = NOBODY_UID if service is Service.GATEWAY else SERVICE_UID + 1
        with pytest.raises(ForbiddenError) as raised:
            sockets.send(make_worker_registration(service), WorkerRegistered, uid=other, pid=10)
        assert raised.value.code == expected, service


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_broker_disconnects_another_unix_user_even_if_file_permissions_allow_access(
    remote_worker: RemoteWorker,
) -> None:
    paths = remote_worker.mesh.atlas.paths
    for directory in (paths.home.parent, paths.home, paths.run):
        directory.chmod(0o711)
    assert parse_always_denied_callers()["broker sockets", "another user"] == "no connection"
    for path in (paths.control_socket, paths.requests_socket, paths.events_socket):
        path.chmod(0o777)
        assert _count_greeting_bytes_as_user(path, 0) == 10
        assert _count_greeting_bytes_as_user(path, NOBODY_UID) == 0


def _count_greeting_bytes_as_user(path: Path, uid: int) -> int:
    command = [sys.executable, "-c", READ_GREETING_SCRIPT, str(path), str(uid)]
    return int(subprocess.check_output(command, cwd="/"))
