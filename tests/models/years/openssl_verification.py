"""Verify a node's certificate, chain and CRL files with `openssl verify` at a given time."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509

from tests.support.faults.real_node import RealNode


def get_live_certificate_dir(node: RealNode) -> Path:
    """Return the node's live certificate directory."""
    return node.home / "certs" / node.name / "live"


def read_certificate_expiry(node: RealNode) -> int:
    """Return the live certificate's expiry as a Unix time, or 0 if there is none."""
    try:
        found = x509.load_pem_x509_certificate(
            (get_live_certificate_dir(node) / "cert.pem").read_bytes()
        )
    except OSError, ValueError:
        return 0
    return int(found.not_valid_after_utc.timestamp())


def read_earliest_certificate_expiry(path: Path) -> int:
    """Return the earliest expiry of the certificates in a PEM file."""
    found = x509.load_pem_x509_certificates(path.read_bytes())
    return min(int(each.not_valid_after_utc.timestamp()) for each in found)


def iter_openssl_verify_errors(node: RealNode, at: int, browser: Path) -> Iterator[str]:
    """Verify the node's certificate as a mesh service would and as a browser would.

    Args:
        node: The node whose certificate is verified.
        at: The verification time, as a Unix time.
        browser: The browser's CA file. Once it has expired, the node's own CA file is used, as if
            the operator had replaced it.

    Yields:
        The error from openssl for each client, or an empty string on success.
    """
    trust = node.home / "trust"
    service = ("-CAfile", trust / "ca.pem", "-crl_check_all", "-CRLfile", trust / "crl.pem")
    browser_options = (
        ("-CAfile", browser) if at < read_earliest_certificate_expiry(browser) else service
    )
    for options in (service, browser_options):
        arguments = [
            "-x509_strict",
            "-attime",
            at,
            *options,
            "-untrusted",
            get_live_certificate_dir(node) / "fullchain.pem",
        ]
        done = subprocess.run(
            [
                "openssl",
                "verify",
                *map(str, arguments),
                str(get_live_certificate_dir(node) / "cert.pem"),
            ],
            capture_output=True,
            text=True,
            check=False,
            timeout=30,
        )
        yield "" if done.returncode == 0 else " ".join(done.stderr.split())
