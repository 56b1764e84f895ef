"""The dashboard's permanent HTTPS listener, in front of a real in-process broker."""

import asyncio
import http.client
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.units import UnixSeconds
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import RenewalAnswer, RenewWithLease, ReportOwnCertificate
from broker.wire.ids import Scope, Service
from broker.wire.people.dashboard import DashboardAccess, GrantDashboardAccess
from broker.wire.processes.work import CompleteWork, InstallResult, LeaseWork, LeaseWorkReply
from tests.support.cli.real_console import running_console
from tests.support.mesh.guest_helpers import generate_key
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.ports import reserve_ports
from tests.support.workers.tls_server_test_ca import LeafAndKey, install_live_certificate
from workers.console.service import ConsoleService

TIMEOUT_S = 30


@dataclass
class PermanentDashboard:
    """A running listener and its broker."""

    broker: InProcessBroker
    console: ConsoleService
    port: int
    root_pem: str

    @property
    def origin(self) -> str:
        return f"https://127.0.0.1:{self.port}"

    def reload(self) -> None:
        """Run one iteration of the console's main loop."""

        async def run() -> None:
            self.console.reload_certificate_and_listeners()

        asyncio.run_coroutine_threadsafe(run(), self.console.server._loop).result(TIMEOUT_S)

    def grant(self, person: str, *scopes: Scope) -> Path:
        """Give a person a new certificate with these scopes, and return its PEM file."""
        key = generate_key()
        request = GrantDashboardAccess(person, scopes, make_csr(person, key=key), operator="ann")
        issued = self.broker.ask(Service.CONSOLE, request, DashboardAccess).issued
        assert issued is not None
        return self.save(issued, key)

    def save(self, issued: IssuedCertificateChain, key: ec.EllipticCurvePrivateKey) -> Path:
        """Write the key and only the leaf to SERIAL.pem."""
        file = self.broker.paths.home / f"{issued.serial}.pem"
        file.write_bytes(_encode_key(key) + der_to_pem(issued.leaf).encode())
        return file

    def connect(self, identity: Path | None) -> http.client.HTTPSConnection:
        """Return a keep-alive connection that verifies the server and presents `identity`."""
        context = ssl.create_default_context(cadata=self.root_pem)
        if identity is not None:
            context.load_cert_chain(identity)
        return http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=TIMEOUT_S, context=context
        )


@contextmanager
def run_permanent_dashboard(home: Path) -> Iterator[PermanentDashboard]:
    """Create a mesh in `home`, and serve its admin socket and its HTTPS dashboard."""
    port = reserve_ports(2)
    listen = {
        "dashboard_https": f"127.0.0.1:{port}",
        "enroll": "127.0.0.1:7642",
        "link_port": port + 1,
        "metrics": "",
    }
    broker = InProcessBroker.create_with_new_mesh(home, listen=listen)
    root_pem = der_to_pem(_install_own_certificate(broker).root)
    with running_console(broker) as console:
        dashboard = PermanentDashboard(broker, console, port, root_pem)
        dashboard.reload()
        yield dashboard


def _install_own_certificate(broker: InProcessBroker) -> IssuedCertificateChain:
    never, key = UnixSeconds(0), generate_key()
    broker.ask(Service.RENEWAL, ReportOwnCertificate(False, "", never, never, "unknown", ""), Ack)
    worker = broker.register_worker(Service.RENEWAL)
    lease = broker.send(worker, LeaseWork(), LeaseWorkReply).lease
    assert lease is not None
    request = RenewWithLease(lease.lease_id, make_csr("atlas", key=key))
    issued = broker.send(worker, request, RenewalAnswer).issued
    done = InstallResult(issued.serial, "installed", "", 0)
    broker.send(worker, CompleteWork(lease.lease_id, done), Ack)
    chain = (der_to_pem(issued.leaf) + der_to_pem(issued.issuing)).encode()
    fingerprint = compute_sha256_fingerprint(issued.leaf)
    install_live_certificate(
        broker.paths, LeafAndKey(chain, _encode_key(key), issued.serial, fingerprint)
    )
    (broker.paths.certificates / "atlas/live/cert.pem").write_text(der_to_pem(issued.leaf))
    return issued


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
