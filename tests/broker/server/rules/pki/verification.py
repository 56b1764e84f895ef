"""Helpers for the tests of this directory."""

import ipaddress

from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from broker.server.rules.pki.chain import convert_to_utc_datetime
from tests.support.pki.factories import (
    NOW,
)


def verify_server_certificate(der: bytes, name: str, *, root: bytes, issuing: bytes) -> None:
    store = Store([x509.load_der_x509_certificate(root)])
    builder = PolicyBuilder().store(store).time(convert_to_utc_datetime(NOW))
    subject: x509.verification.Subject
    try:
        subject = x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        subject = x509.DNSName(name)
    verifier = builder.build_server_verifier(subject)
    verifier.verify(x509.load_der_x509_certificate(der), [x509.load_der_x509_certificate(issuing)])
