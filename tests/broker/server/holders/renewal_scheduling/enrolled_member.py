"""Enroll a member for renewal tests."""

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


def enroll_member_by_invite(broker: InProcessBroker, host: str) -> IssuedCertificateChain:
    """Enroll a member by invite."""
    secret = secrets.token_urlsafe(8)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    wanted = CreateInvite(digest, host, (), 3600, "root")
    broker.ask(Service.CONSOLE, wanted, InviteView)
    request = make_join_request(host, make_csr(host), invite_secret=secret)
    return get_issued_certificate(broker.ask(Service.GATEWAY, request, JoinAnswer))
