"""Helpers for testing the renewal of certificates that have already expired."""

import hashlib
import secrets
from dataclasses import dataclass, field
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.clock import boottime_ms, wall_clock_s
from broker.server.periodic import PeriodicTasks
from broker.wire.hosts import renewal_proofs
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
)
from broker.wire.hosts.renewal import RenewalAnswer, RenewCallerCertificate, RenewExpiredCertificate
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
    peer_from_certificate,
)
from tests.support.mesh.in_process_mesh import FakeClock

LIFETIME_S = 3600
GRACE_S = 86_400
SOURCE = "127.0.0.9"
GRACE_PERIOD_SETTINGS: dict[str, Any] = {
    "policy": {"leaf_lifetime": "1h", "expired_grace": "1d", "outage_budget": "0s"},
    "renewal": {"attempt_every": "1m"},
}


@dataclass
class SuspendSimulator:
    """Advances the fake clock as if the broker's machine had been suspended."""

    broker: InProcessBroker
    clock: FakeClock

    def sleep(self, seconds: int) -> None:
        """Advance the clock, then run periodic tasks so the broker resumes as primary."""
        self.clock.advance(seconds * 1000)
        ticks = PeriodicTasks(self.broker.subsystems)
        for _ in range(2):
            batch = self.broker.dispatcher.start_request_batch()
            ticks.run(batch, boottime_ms(), wall_clock_s())
            self.broker.events.extend(self.broker.dispatcher.finish(batch, []))
        assert self.broker.subsystems.node.is_active_primary

    def suspend_until(self, moment: int) -> None:
        """Advance the clock to the Unix time `moment`."""
        self.sleep(moment - wall_clock_s())


def generate_p256_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


@dataclass
class EnrolledHost:
    """A member with its certificate, its private key and the key for its next certificate."""

    host: str
    member_id: str
    key: ec.EllipticCurvePrivateKey
    issued: IssuedCertificateChain
    mesh_id: str
    pending_key: ec.EllipticCurvePrivateKey = field(default_factory=generate_p256_key)

    def request(
        self,
        csr: bytes | None = None,
        *,
        signer: ec.EllipticCurvePrivateKey | None = None,
        mesh_id: str = "",
        source: str = SOURCE,
    ) -> RenewExpiredCertificate:
        """Build a signed `RenewExpiredCertificate` request. The arguments override parts of it."""
        csr = make_csr(self.host, key=self.pending_key) if csr is None else csr
        statement = renewal_proofs.build_expired_cert_statement(
            mesh_id or self.mesh_id, self.issued.leaf, csr
        )
        signature = (signer or self.key).sign(statement, ec.ECDSA(hashes.SHA256()))
        return RenewExpiredCertificate(self.issued.leaf, csr, signature, source=source)

    def install_certificate(self, issued: IssuedCertificateChain) -> None:
        """Install a certificate issued for the pending key and generate a new pending key."""
        self.issued, self.key, self.pending_key = issued, self.pending_key, generate_p256_key()


def enroll_host(
    broker: InProcessBroker, host: str = "nas", *, rejoin: bool = False
) -> EnrolledHost:
    """Enroll a host by invite."""
    secret, key = secrets.token_urlsafe(8), generate_p256_key()
    digest = hashlib.sha256(secret.encode()).hexdigest()
    invite = CreateInvite(digest, host, (), 3600, "ann", rejoin)
    broker.ask(Service.CONSOLE, invite, InviteView)
    request = make_join_request(host, make_csr(host, key=key), invite_secret=secret)
    answer = broker.ask(Service.GATEWAY, request, JoinAnswer)
    return EnrolledHost(host, answer.member_id, key, get_issued_certificate(answer), answer.mesh_id)


def renew_expired_certificate(
    broker: InProcessBroker, request: RenewExpiredCertificate
) -> IssuedCertificateChain:
    """Send a `RenewExpiredCertificate` request through the gateway and return the result."""
    return broker.ask(Service.GATEWAY, request, RenewalAnswer).issued


def renew_over_mutual_tls(broker: InProcessBroker, member: EnrolledHost) -> IssuedCertificateChain:
    """Renew a certificate that is still valid, as a member does over mutual TLS."""
    csr = make_csr(member.host, key=member.pending_key)
    request = RenewCallerCertificate(
        peer=peer_from_certificate(member.issued, member.host), csr=csr
    )
    return broker.ask(Service.GATEWAY, request, RenewalAnswer).issued
