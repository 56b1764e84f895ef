"""Builds the PEM files of one certificate version, in the layouts that services expect."""

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from workers.shared.certificates.listener_chain import LISTENER_CHAIN_FILE

CHAIN_FILE = "chain.pem"
VERSION_FILES = ("cert.pem", "key.pem", "privkey.pem", CHAIN_FILE, "fullchain.pem", "combined.pem")
"""The files in every version. Versions with a cross-signed certificate also have `door.pem`."""


def build_certificate_pem_files(
    key: bytes,
    leaf: x509.Certificate,
    chain: list[x509.Certificate],
    roots: list[x509.Certificate],
) -> dict[str, bytes]:
    """Return the contents of a version's files by name.

    nginx and curl use the separate files, HAProxy needs `combined.pem`, and certbot scripts expect
    `privkey.pem`. `chain.pem` holds the certificates to trust. A cross-signed certificate is only
    for services, because nodes rely on the pinned root to detect a rollover that they missed.
    The listeners for nodes therefore serve `door.pem`, which omits it.

    Args:
        key: The private key, in PEM.
        leaf: The certificate for that key.
        chain: The issuing certificate, followed by any cross-signed certificates.
        roots: The trusted roots, starting with the leaf's own.
    """
    cert = _to_pem(leaf)
    issuing = _to_pem(chain[0])
    fullchain = cert + b"".join(map(_to_pem, chain))
    files = {
        "cert.pem": cert,
        "key.pem": key,
        "privkey.pem": key,
        CHAIN_FILE: issuing + b"".join(map(_to_pem, roots)),
        "fullchain.pem": fullchain,
        "combined.pem": key + fullchain,
    }
    return files | ({LISTENER_CHAIN_FILE: cert + issuing} if len(chain) > 1 else {})


def _to_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)
