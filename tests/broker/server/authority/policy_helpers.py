"""Enroll hosts and count journal events in policy tests."""

import hashlib
import secrets

from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_csr,
    make_join_request,
)

DAY_S = 86_400


def create_invite(broker: InProcessBroker, host: str, *sans: str) -> str:
    """Create an invite and return its secret."""
    secret = secrets.token_urlsafe(16)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    broker.ask(Service.CONSOLE, CreateInvite(digest, host, sans, 3600, "ann"), InviteView)
    return secret


def enroll_host_by_invite(
    broker: InProcessBroker, host: str, *sans: str, source: str = "127.0.0.9"
) -> IssuedCertificateChain:
    """Enroll a host by invite with these additional SANs."""
    secret = create_invite(broker, host, *sans)
    request = make_join_request(
        host, make_csr(host), invite_secret=secret, source=source, addresses=(source,)
    )
    return get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer))


def count_journal_events(broker: InProcessBroker, event: str) -> int:
    """Count the journal entries with this event name."""
    return sum(1 for row in broker.ledger.list_audit_rows(0, 1000) if row.event == event)
