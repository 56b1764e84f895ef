"""Check that every address behind the CRL URL in this node's certificate serves the CRL."""

import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.crl_url import find_crl_download_problem
from broker.common.sentences import Command
from broker.common.text import abbreviate_list

NAME = "crl-url"
ADDRESSES_MAX = 8


def check_crl_distribution_point(node: DoctorContext) -> Iterator[Finding]:
    """Download the CRL from each address, because some clients try only one of them."""
    from cryptography import x509  # noqa: PLC0415 (slow import)
    from cryptography.hazmat.primitives.serialization import Encoding  # noqa: PLC0415

    from broker.common.certfiles.ca_certificate import get_crl_url  # noqa: PLC0415

    if node.live_certificate_dir is None:
        return
    try:
        chain = (node.live_certificate_dir / "fullchain.pem").read_bytes()
        leaf, issuing, *_ = x509.load_pem_x509_certificates(chain)
    except OSError, ValueError:
        return  # the certificate check reports this
    if not (url := get_crl_url(leaf)):
        return
    host = urlsplit(url).hostname
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        detail = f"cannot resolve {host}, the host of the CRL URL: {error.strerror}"
        yield Finding(NAME, "warn", detail, "add a DNS record that points to the trust page")
        return
    addresses = list(dict.fromkeys(str(answer[4][0]) for answer in answers))[:ADDRESSES_MAX]
    issuing_der = issuing.public_bytes(Encoding.DER)
    findings = [
        Finding(
            NAME,
            "warn",
            f"{address}: {problem}",
            Command("certmesh trust page --enable", on="that host"),
        )
        for address in addresses
        if (problem := find_crl_download_problem(url, issuing_der, address))
    ]
    yield from findings or [Finding(NAME, "ok", f"{url} answers on {abbreviate_list(addresses)}")]
