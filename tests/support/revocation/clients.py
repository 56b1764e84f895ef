"""Client certificates, and the headers in which proxies forward them."""

import base64
import ssl
from urllib.parse import quote

from broker.wire.enrollment import IssuedCertificateChain
from broker.wire.guests import GuestCertificateIssued, GuestUse, IssueGuestCertificate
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
