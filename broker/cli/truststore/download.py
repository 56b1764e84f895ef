"""Download a root certificate for a machine that runs no node.

The connection is not authenticated. The fingerprint, which the user got another way, is the only
reason to trust the result.
"""

import hashlib
import http.client
import re
import ssl
from urllib.parse import SplitResult, urlsplit

import click
from cryptography import x509

from broker.cli.terminal.usage_error import UsageError
from broker.cli.truststore.anchor import TrustAnchor
from broker.common.certfiles.contents import is_ca_certificate
from broker.common.certfiles.describe import get_common_name
from broker.common.certfiles.loader import load_pki_file
from broker.common.clock import boottime_ms
from broker.common.display.formatting import group_digits
from broker.common.errors import FileRejectedError, PinMismatchError, UnavailableError
from broker.common.host.trust_page import DEFAULT_TRUST_PAGE_PORT
from broker.common.sentences import Command
from broker.common.text import remove_whitespace
from broker.wire.routes import public_paths

DOWNLOAD_BYTES_MAX = 65_536
_PAGE_PATHS = ("/root.crt", "/next/root.crt", "/previous/root.crt")
_PATHS: dict[str, tuple[str, ...]] = {
    "http": _PAGE_PATHS,
    "https": (public_paths.ROOT_PEM, *_PAGE_PATHS),
}
"""Where to look if the URL names no file: on the enrollment port, or on a trust page."""


def download_trust_anchor(url: str, pin: str, timeout_ms: int) -> TrustAnchor:
    """Return the root at `url` whose SHA-256 fingerprint is `pin`.

    Raises:
        click.UsageError: The URL or the fingerprint is malformed.
        UnavailableError: The server is unreachable or has no certificate.
        PinMismatchError: It has only other certificates.
    """
    pin = parse_pin(pin)
    address = _parse_url(url)
    deadline_ms = boottime_ms() + timeout_ms
    is_mismatch = False
    for path in _PATHS[address.scheme] if address.path in ("", "/") else (address.path,):
        for der in _download_certificates(address, path, deadline_ms):
            if hashlib.sha256(der).hexdigest() == pin:
                return _make_trust_anchor(der, pin)
            is_mismatch = True
    if is_mismatch:
        # Do not print the fingerprint that was found: pasting it would defeat the check.
        raise PinMismatchError(
            f"no certificate at {url} has the fingerprint {group_digits(pin)}; nothing was changed",
            hint=t"check the URL and the fingerprint; to see both, "
            t"{Command('certmesh trust page', on='a host of the mesh')}",
        )
    raise UnavailableError(
        f"{url} offers no root certificate",
        hint=t"use the URL that `{Command('certmesh trust page')}` prints",
    )


def parse_pin(text: str) -> str:
    """Accept a fingerprint as certmesh, OpenSSL and browsers print it."""
    digits = remove_whitespace(text).lower().rpartition("=")[2].replace(":", "")
    pin = digits.removeprefix("sha256").removeprefix("sha-256")
    if not re.fullmatch(r"[0-9a-f]{64}", pin):
        raise UsageError(
            t"--pin must be the root's SHA-256 fingerprint (64 hex digits); to see it, "
            t"{Command('certmesh trust page', on='a host of the mesh')}"
        )
    return pin


def _parse_url(url: str) -> SplitResult:
    error = click.UsageError(f"--url must look like http://HOST:{DEFAULT_TRUST_PAGE_PORT}")
    try:
        address = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
        if address.port is None and "://" not in url:
            address = address._replace(netloc=f"{address.netloc}:{DEFAULT_TRUST_PAGE_PORT}")
    except ValueError:
        raise error from None
    if address.scheme not in _PATHS or not address.hostname:
        raise error
    return address


def _download_certificates(address: SplitResult, path: str, deadline_ms: int) -> tuple[bytes, ...]:
    try:
        return load_pki_file(_get(address, path, deadline_ms), path).certificates
    except FileRejectedError:
        return ()
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise UnavailableError(
            f"cannot download from {address.geturl()}: {reason}",
            hint=t"check the URL; to start the page, "
            t"{Command('certmesh trust page --enable', on='that host')}",
        ) from None


def _get(address: SplitResult, path: str, deadline_ms: int) -> bytes:
    """Return the start of the body, or nothing unless the status is 200. Uses no proxy."""
    host = str(address.hostname)
    timeout_s = max(deadline_ms - boottime_ms(), 1) / 1000
    if address.scheme == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(
            host, address.port or http.client.HTTPS_PORT, timeout=timeout_s, context=context
        )
    else:
        port = address.port or http.client.HTTP_PORT
        connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request("GET", path)
        with connection.getresponse() as response:
            body = b""
            while response.status == http.client.OK and len(body) < DOWNLOAD_BYTES_MAX:
                if boottime_ms() > deadline_ms:
                    raise TimeoutError("timed out")
                if not (chunk := response.read1(DOWNLOAD_BYTES_MAX)):
                    break
                body += chunk
            return body
    finally:
        connection.close()


def _make_trust_anchor(der: bytes, pin: str) -> TrustAnchor:
    certificate = x509.load_der_x509_certificate(der)
    if not is_ca_certificate(der) or certificate.issuer != certificate.subject:
        raise FileRejectedError(
            "the certificate with that fingerprint is not a root certificate",
            hint=t"to see the right fingerprint, "
            t"{Command('certmesh trust page', on='a host of the mesh')}",
        )
    return TrustAnchor(_read_mesh_name(certificate), pin, ssl.DER_cert_to_PEM_cert(der))


def _read_mesh_name(root: x509.Certificate) -> str:
    """Return the mesh's name, so that the root gets the same name in a store as on a node."""
    return get_common_name(root.subject).rpartition(" root ")[0] or "root"
