"""Client certificates, the headers in which proxies forward them, and OCSP requests."""

import base64
import ssl
from urllib.parse import quote

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import ocsp

from broker.wire.certificates.guests import GuestCertificateIssued, GuestUse, IssueGuestCertificate
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr

PROXIES = ("caddy", "traefik", "nginx")


def issue(broker: InProcessBroker, label: str, use: GuestUse = "client") -> IssuedCertificateChain:
    """Issue a certificate to a guest."""
    names = (f"{label}.home.arpa",)
    request = IssueGuestCertificate(label, make_csr(label), names, use, 0, "csr", "ann")
    return broker.ask(Service.CONSOLE, request, GuestCertificateIssued).issued


def encode_header(proxy: str, leaf: bytes, issuing: bytes = b"") -> str:
    """Return the header value that a proxy sends for a DER certificate."""
    if proxy == "nginx":
        return quote(ssl.DER_cert_to_PEM_cert(leaf), safe="")
    chain = (leaf, issuing) if proxy == "traefik" and issuing else (leaf,)
    return ",".join(base64.b64encode(der).decode() for der in chain)


def build_ocsp_request(leaf: bytes, issuing: bytes, nonce: bytes = b"") -> bytes:
    """Return a DER OCSP request for a DER certificate."""
    pair = map(x509.load_der_x509_certificate, (leaf, issuing))
    builder = ocsp.OCSPRequestBuilder().add_certificate(*pair, hashes.SHA256())
    if nonce:
        builder = builder.add_extension(x509.OCSPNonce(nonce), critical=False)
    return builder.build().public_bytes(Encoding.DER)
