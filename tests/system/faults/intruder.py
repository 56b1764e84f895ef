"""Probes what a Unix user can do to a node; run it as that user.

`python -m tests.system.faults.intruder SETTINGS read PATH...`, `... write PATH...`, `... connect
PATH...` or `... be SERVICE [IDENTITY]` prints a JSON object with the outcome of each attempt.
"""

import json
import os
import secrets
import socket
import sys
from pathlib import Path
from typing import Any

import zmq

from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.sockets import connect_dealer
from broker.common.settings.loading import load_settings
from broker.wire.authority.ca import LockAuthority
from broker.wire.base import ErrorReply, Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import (
    Goodbye,
    RegisterWorker,
    WorkerHeartbeat,
    WorkerHeartbeatReply,
)

TIMEOUT_MS = 5_000
"""Reply timeout; a socket that rejects the user never replies."""
SILENCE = "silence"


def read(path: str) -> str:
    """Try to read a file or list a directory; return `read` or the exception name."""
    try:
        if Path(path).is_dir():
            list(Path(path).iterdir())
        else:
            Path(path).read_bytes()
    except OSError as error:
        return type(error).__name__
    return "read"


def write(path: str) -> str:
    """Try to create a file in a directory or open a file for writing, leaving no changes."""
    target = Path(path)
    try:
        if target.is_dir():
            made = target / f"intruder-{secrets.token_hex(4)}"
            made.touch()
            made.unlink()
        else:
            os.close(os.open(target, os.O_WRONLY))
    except OSError as error:
        return type(error).__name__
    return "written"


def connect(path: str) -> str:
    """Try to connect to a socket file."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as caller:
        try:
            caller.connect(path)
        except OSError as error:
            return type(error).__name__
        return "connected"


def impersonate_service(paths: Paths, service: str, identity: str = "") -> dict[str, str]:
    """Send requests with `identity` before and after registering as `service`."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    name = identity or f"{service}/intruder/{secrets.token_hex(4)}"
    connection = connect_dealer(context, paths.control_socket, name.encode())
    ready = RegisterWorker(Service(service), service, "intruder", 1, WIRE_VERSION)
    acts: dict[str, Request] = {
        "beat": WorkerHeartbeat(progress=1, within_ms=1000),
        "goodbye": Goodbye("intruder"),
        "before": LockAuthority(operator="eve"),
        "ready": ready,
        "after": LockAuthority(operator="eve"),
    }
    found = {}
    try:
        for act, request in acts.items():
            found[act] = _send_request(connection, request)
            if found[act] == SILENCE:
                break
        return found
    finally:
        context.destroy(linger=0)


def _send_request(connection: zmq.Socket[bytes], request: Request) -> str:
    call: Any = RequestEnvelope(secrets.token_bytes(16), TIMEOUT_MS, request)  # type: ignore[arg-type]  # any request type
    if not connection.poll(TIMEOUT_MS, zmq.POLLOUT):
        return SILENCE
    try:
        connection.send_multipart(encode(call), zmq.NOBLOCK)
    except zmq.Again:
        return SILENCE
    if not connection.poll(TIMEOUT_MS, zmq.POLLIN):
        return SILENCE
    reply = decode_reply_envelope(connection.recv_multipart()).reply
    if isinstance(reply, ErrorReply):
        return reply.code
    if isinstance(reply, WorkerHeartbeatReply):
        return "known" if reply.registered else "unknown"
    tag = reply.__struct_config__.tag
    return str(tag)


def main(settings: str, act: str, *args: str) -> None:
    """Run one probe and print its results as JSON."""
    path = Path(settings)
    if act == "be":
        found = impersonate_service(resolve_node_paths(path, load_settings(path)), *args)
    else:
        probe = {"read": read, "write": write, "connect": connect}[act]
        found = {arg: probe(arg) for arg in args}
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
