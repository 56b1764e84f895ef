"""Grant a member a domain, and ask for service names as that member does."""

import pytest
from cryptography import x509

from broker.common.certfiles.x509_fields import get_sans
from broker.common.errors import ApprovalPendingError
from broker.wire.certificates.guests import IssueServiceCertificate
from broker.wire.hosts.renewal import RenewalAnswer
from broker.wire.hosts.roster import ChangeMemberDomains, GetMember, MemberDomains, MemberView
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import make_csr


def grant(node, host, *domains):
    return node.ask(Service.CONSOLE, ChangeMemberDomains(host, domains, (), "ann"), MemberDomains)


def withdraw(node, host, *domains):
    return node.ask(Service.CONSOLE, ChangeMemberDomains(host, (), domains, "ann"), MemberDomains)


def list_domains(node, host):
    return [one.domain for one in node.ask(Service.CONSOLE, GetMember(host), MemberView).below]


def take(mesh, host, *names, label="wiki", use=None):
    """Request a certificate as the host's renewal worker does, and return its names."""
    request = IssueServiceCertificate(
        label=label, csr=make_csr("service"), peer=mesh[host].peer, names=names, use=use
    )
    answer = mesh.primary().ask(Service.GATEWAY, request, RenewalAnswer)
    return set(get_sans(x509.load_der_x509_certificate(answer.issued.leaf)))


def queue(mesh, host, *names, **options):
    """Make a request that must wait for an approval, and return the error."""
    with pytest.raises(ApprovalPendingError) as waiting:
        take(mesh, host, *names, **options)
    return waiting.value
