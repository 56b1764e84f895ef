"""A standalone broker process in a temporary home directory, and a raw client for it."""

import hashlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec
import zmq
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.sockets import connect_dealer
from broker.common.settings.loading import load_settings
from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.wire.base import Request
from broker.wire.codec import WIRE_VERSION, decode_reply_envelope, encode
from broker.wire.ids import Service
from broker.wire.journal.facts import CertificateIssued, MemberJoined
from broker.wire.messages import AnyReply, RequestEnvelope
from broker.wire.node import NodeEndpoint
from broker.wire.processes.liveness import RegisterWorker
from tests.support.mesh.mesh_params import create_mesh_params

SETTINGS = """
[node]
name = "atlas"
addresses = ["127.0.0.1"]
[listen]
enroll = "127.0.0.1:17642"
mesh = "127.0.0.1:17643"
[ca]
kdf_memory = 8388608
kdf_passes = 1
[discovery]
mdns = false
[log]
level = "warning"
[renewal]
attempt_every = "0s"
[broker]
worker_dead_after = "120s"
"""


class RawBrokerClient:
    """A broker client on a plain DEALER socket, without retries."""

    def __init__(self, paths: Paths, service: Service, timeout_ms: int = 10_000) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        identity = f"{service}/bench/{os.getpid()}/{secrets.token_hex(4)}".encode()
        self.socket = connect_dealer(self._context, paths.requests_socket, identity)
        self._control = connect_dealer(self._context, paths.control_socket, identity)
        ready = RegisterWorker(service, secrets.token_hex(4), "bench", os.getpid(), WIRE_VERSION)
        self._control.send_multipart(encode(RequestEnvelope(secrets.token_bytes(16), 5000, ready)))
        if not self._control.poll(timeout_ms):
            self.close()
            raise RuntimeError("the broker did not reply to READY")
        self._control.recv_multipart()

    def send(self, request: Request) -> None:
        """Send a request with a new ID."""
        call = RequestEnvelope(secrets.token_bytes(16), 60_000, request)
        self.socket.send_multipart(encode(call))

    def receive_reply(self) -> AnyReply:
        return decode_reply_envelope(self.socket.recv_multipart()).reply

    def ask(self, request: Request) -> AnyReply:
        """Send a request and return its reply."""
        self.send(request)
        return self.receive_reply()

    def close(self) -> None:
        self._context.destroy(linger=0)


def make_csr(host: str) -> bytes:
    """Return a DER CSR for a new key. The subject is empty if `host` is."""
    names = [x509.NameAttribute(NameOID.COMMON_NAME, host)] if host else []
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(names))
    csr = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return csr.public_bytes(serialization.Encoding.DER)


@contextmanager
def temporary_mesh_home(members: int = 0) -> Iterator[Paths]:
    """Create a mesh with `members` enrolled hosts and no running process."""
    home = Path(tempfile.mkdtemp(prefix="cmb-", dir="/tmp"))
    settings_file = home / "certmesh.toml"
    settings_file.write_text(SETTINGS)
    params = create_mesh_params(
        "home", "correct horse battery staple", settings=load_settings(settings_file)
    )
    subprocess.run(
        [sys.executable, "-m", "broker", "create", str(settings_file)],
        input=msgspec.json.encode(params),
        stdout=subprocess.DEVNULL,
        check=True,
    )
    paths = resolve_node_paths(settings_file, load_settings(settings_file))
    try:
        append_members_to_ledger(paths, members)
        yield paths
    finally:
        shutil.rmtree(home, ignore_errors=True)


@contextmanager
def run_broker_process(paths: Paths) -> Iterator[subprocess.Popen[bytes]]:
    """Run the broker without supervisord."""
    command = [sys.executable, "-m", "broker", str(paths.settings), "--foreground"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(10)


def append_members_to_ledger(paths: Paths, count: int) -> None:
    """Append `count` members directly to the ledger, in batches."""
    ledger = Ledger.open(paths.ledger, node="atlas")
    now = wall_clock_s()
    for group in _split_into_batches(range(count), 500):
        ledger.begin()
        for number in group:
            _append_enrolled_member(ledger, number, now)
        ledger.commit()
    ledger.close()


def _append_enrolled_member(ledger: Ledger, number: int, now: UnixSeconds) -> None:
    host = f"m{number:07d}"
    member_id = hashlib.sha256(host.encode()).hexdigest()[:32]
    name = f"{host}.home.internal"
    endpoint = NodeEndpoint(host, ("127.0.0.1",), 7642, 7643, name)
    joined = MemberJoined(member_id, host, (name, f"{host}.local"), "member", endpoint, "bench")
    ledger.append(joined, actor="bench", now=now)
    ledger.append(
        CertificateIssued(
            member_id=member_id,
            serial=f"{number + (1 << 126):x}",
            key_hash=hashlib.sha256(member_id.encode()).hexdigest(),
            not_before=now,
            not_after=UnixSeconds(now + 30 * 86_400),
            renew_at=UnixSeconds(now + 20 * 86_400),
            certificate=b"\x30\x00" + os.urandom(600),
        ),
        actor="bench",
        now=now,
    )


def _split_into_batches(numbers: range, size: int) -> Iterator[Sequence[int]]:
    for start in range(0, len(numbers), size):
        yield numbers[start : start + size]
