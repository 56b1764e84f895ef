"""A node with real listeners: a broker subprocess, and an in-process gateway and console."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from broker.client import BrokerClient
from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from broker.wire.processes.work import CompleteWork, LeaseWork, LeaseWorkReply, WorkFailed
from tests.support.polling import PATIENCE_S
from tests.support.workers.server_harness import EventLoopThread, get_listening_port
from tests.support.workers.tls_server_test_ca import LeafAndKey, install_live_certificate
from workers.console.service import ConsoleService
from workers.gateway.service import Gateway
from workers.shared.httpserver.connection import ConnectionOrigin
from workers.shared.httpserver.limits import HTTPServerLimits

LIMITS = HTTPServerLimits(per_source=512)
POLL_INTERVAL_S = 0.02
SETTINGS = """
[node]
name = "{host}"
[listen]
enroll = "127.0.0.1:0"
mesh = "127.0.0.1:0"
metrics = "127.0.0.1:0"
dashboard = "127.0.0.1:0"
dashboard_https = "127.0.0.1:0"
workers = "127.0.0.1:0"
[failover]
grace = "20m"
[heartbeat]
interval = "5m"
[backup]
every = "0s"
[renewal]
attempt_every = "0s"
[ca]
kdf_memory = 8388608
kdf_passes = 1
[discovery]
mdns = false
"""
"""The long timeouts keep the primary from becoming isolated, since no heartbeat worker runs."""


class Node:
    """A test node.

    Attributes:
        caller: The peer credentials that the console sees on the local socket.
    """

    def __init__(self, home: Path, host: str) -> None:
        home.mkdir(exist_ok=True)
        (home / "certmesh.toml").write_text(SETTINGS.format(host=host))
        self.host = host
        self.settings = load_settings(home / "certmesh.toml")
        self.paths = resolve_node_paths(home / "certmesh.toml", self.settings)
        self.caller = ConnectionOrigin(source="uid:0", uid=0)
        self.own: IssuedCertificateChain | None = None
        self.enroll = self.mesh = self.dashboard = self.dashboard_https = self.metrics = 0

    def install_certificate(
        self, issued: IssuedCertificateChain, key: ec.EllipticCurvePrivateKey
    ) -> None:
        """Install the node's own certificate for its gateway."""
        self.own = issued
        chain = (der_to_pem(issued.leaf) + der_to_pem(issued.issuing)).encode()
        pair = LeafAndKey(
            chain,
            encode_private_key_pem(key),
            issued.serial,
            compute_sha256_fingerprint(issued.leaf),
        )
        install_live_certificate(self.paths, pair, host=self.host)
        live = self.paths.certificates / self.host / "live"
        (live / "cert.pem").write_text(der_to_pem(issued.leaf))

    @contextmanager
    def running(self) -> Iterator[Node]:
        """Run the broker, gateway and console for the duration of the context."""
        for directory in (self.paths.run, self.paths.log):
            directory.mkdir(mode=0o700, exist_ok=True)
        with ExitStack() as stack:
            stack.enter_context(_run_broker_process(self.paths.settings))
            stack.enter_context(self._stub_renewal_worker())
            harness = stack.enter_context(EventLoopThread(self.paths, Service.GATEWAY))
            gateway = harness.create_listeners(
                lambda asker: Gateway(self.settings, self.paths, asker, LIMITS)
            )
            harness.open_or_reload_listeners(gateway)
            self.enroll, self.mesh = (
                get_listening_port(gateway.enroll),
                get_listening_port(gateway.mesh),
            )
            harness = stack.enter_context(EventLoopThread(self.paths, Service.CONSOLE))
            console = harness.create_listeners(
                lambda asker: ConsoleService(
                    self.settings, self.paths, asker, LIMITS, lambda _peer: self.caller
                )
            )
            harness.open_or_reload_listeners(console)
            self.dashboard, self.metrics = (
                get_listening_port(console.dashboard),
                get_listening_port(console.metrics.server),
            )
            self.dashboard_https = get_listening_port(console._https._dashboard.server)
            yield self

    @contextmanager
    def _stub_renewal_worker(self) -> Iterator[None]:
        """Act as a renewal worker that reports the live certificate and fails every job."""
        assert self.own is not None
        live = ReportOwnCertificate(
            True, self.own.serial, wall_clock_s(), self.own.not_after, "installed", ""
        )
        stop = threading.Event()
        with BrokerClient(self.paths, Service.RENEWAL, "renewal-0") as client:
            client.ask(GetNode(), NodeView, timeout_ms=30_000)
            client.ask(live, Ack)
            thread = threading.Thread(target=_fail_all_jobs, args=(client, stop), daemon=True)
            thread.start()
            try:
                yield
            finally:
                stop.set()
                thread.join(PATIENCE_S)


def encode_private_key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _fail_all_jobs(client: BrokerClient, stop: threading.Event) -> None:
    while not stop.wait(POLL_INTERVAL_S):
        with suppress(MeshError):
            lease = client.ask(LeaseWork(), LeaseWorkReply).lease
            if lease is not None:
                client.ask(CompleteWork(lease.lease_id, WorkFailed("not now")), Ack)


@contextmanager
def _run_broker_process(settings: Path) -> Iterator[subprocess.Popen[Any]]:
    command = [sys.executable, "-m", "broker", str(settings), "--foreground"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()
