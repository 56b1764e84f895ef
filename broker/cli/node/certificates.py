"""Inspect the certificate that a port serves and the certificate versions on disk."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from broker.common.errors import FileRejectedError, MalformedMessageError, PeerUnreachableError
from broker.common.settings.probe_target import TLSProbeTarget
from broker.wire.json_files import decode_json

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_VERSION = re.compile(r"v([0-9]{4,})")


class LeafSummary(msgspec.Struct, frozen=True):
    """The serial number, validity period and SANs of a certificate."""

    serial: str
    not_before: int
    not_after: int
    names: tuple[str, ...]

    def estimate_renewal_time(self, fraction: float, lifetime_s: int) -> int:
        """Return the time at which `fraction` of the certificate's lifetime has elapsed.

        The time is computed back from the expiry, with the lifetime capped at the policy's
        `lifetime_s`. Certificates are backdated to allow for clock skew, so their own dates would
        make a short-lived one due too early.
        """
        effective_lifetime_s = min(lifetime_s, self.not_after - self.not_before + 1)
        return self.not_after - int(effective_lifetime_s * (1 - fraction))


def summarize_certificate(certificate: Certificate) -> LeafSummary:
    return LeafSummary(
        serial=f"{certificate.serial_number:x}",
        not_before=int(certificate.not_valid_before_utc.timestamp()),
        not_after=int(certificate.not_valid_after_utc.timestamp()),
        names=_get_subject_alt_names(certificate),
    )


def filter_names_permitted_by_chain(path: Path, names: Iterable[str]) -> list[str]:
    """Return the names that meet the name constraints of every CA in one of the node's PEM files.

    Raises:
        FileNotFoundError: The file does not exist.
        MalformedMessageError: The file contains no valid certificate.
    """
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.chain_check import is_name_permitted  # noqa: PLC0415 (slow import)
    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415 (slow import)

    try:
        chain = x509.load_pem_x509_certificates(path.read_bytes())
        return [name for name in names if all(is_name_permitted(ca, name) for ca in chain)]
    except PARSE_ERRORS as error:
        raise MalformedMessageError(f"{path} contains no valid certificate: {error}") from None


def read_leaf_summary(path: Path) -> LeafSummary:
    """Summarize the first certificate in one of the node's own PEM files.

    Raises:
        FileNotFoundError: The file does not exist.
        MalformedMessageError: The file contains no valid certificate.
    """
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415 (slow import)

    try:
        return summarize_certificate(x509.load_pem_x509_certificate(path.read_bytes()))
    except PARSE_ERRORS as error:
        raise MalformedMessageError(f"{path} contains no valid certificate: {error}") from None


def summarize_file(content: bytes, name: str) -> LeafSummary:
    """Summarize the first leaf in a file of any format, or else its first CA certificate.

    Raises:
        FileRejectedError: The file is damaged, or has no unencrypted certificate.
    """
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles import contents, loader  # noqa: PLC0415 (slow import)

    found = loader.load_pki_file(content, name).certificates
    if not found:
        raise FileRejectedError(f"{name} contains no unencrypted certificate")
    leaf = next((der for der in found if not contents.is_ca_certificate(der)), found[0])
    return summarize_certificate(x509.load_der_x509_certificate(leaf))


def fetch_served_leaf(address: str, port: int, server_name: str, timeout_s: float) -> LeafSummary:
    """Fetch the certificate that a TLS port presents, without verifying it.

    No application data is sent. An expired or untrusted certificate is returned like any other.

    Raises:
        PeerUnreachableError: The connection or handshake failed, or there was no certificate.
    """
    return fetch_leaf_from_probe_target(
        TLSProbeTarget("tcp", address, port), server_name, timeout_s
    )


def fetch_leaf_from_probe_target(
    target: TLSProbeTarget, server_name: str, timeout_s: float
) -> LeafSummary:
    """Fetch the certificate that a `[renewal] probe` target presents, without verifying it."""
    chain = fetch_chain(target, server_name, timeout_s)
    return parse_peer_leaf(chain[0], f"{target.host}:{target.port}")


def fetch_chain(target: TLSProbeTarget, server_name: str, timeout_s: float) -> tuple[bytes, ...]:
    """Fetch the DER certificates that a target presents, or raise `PeerUnreachableError`."""
    import ssl  # noqa: PLC0415 (slow import)

    from broker.common.host.tls_probe import fetch_certificate_chain  # noqa: PLC0415 (slow import)

    endpoint = f"{target.host}:{target.port}"
    try:
        return fetch_certificate_chain(target, server_name, timeout_s)
    except ssl.SSLError as error:
        raise PeerUnreachableError(
            f"TLS handshake with {endpoint} failed: {error.reason or error}"
        ) from None
    except OSError as error:
        raise PeerUnreachableError(
            f"cannot connect to {endpoint}: {error.strerror or error}",
            hint="check that the service is running and that the port is correct",
        ) from None


def parse_peer_leaf(der: bytes, endpoint: str) -> LeafSummary:
    """Summarize an untrusted DER certificate received from `endpoint`.

    Raises:
        PeerUnreachableError: The certificate cannot be parsed.
    """
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415 (slow import)

    try:
        return summarize_certificate(x509.load_der_x509_certificate(der))
    except PARSE_ERRORS:
        raise PeerUnreachableError(
            f"cannot parse the certificate presented by {endpoint}"
        ) from None


def _get_subject_alt_names(certificate: Certificate) -> tuple[str, ...]:
    from cryptography import x509  # noqa: PLC0415 (slow import)

    from broker.common.certfiles.x509_fields import PARSE_ERRORS  # noqa: PLC0415 (slow import)

    try:
        sans = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except PARSE_ERRORS:
        return ()
    return (
        *sans.get_values_for_type(x509.DNSName),
        *map(str, sans.get_values_for_type(x509.IPAddress)),
    )


class Delivery(msgspec.Struct, frozen=True):
    """The result of the last deployment, which the renewal worker stores in `delivery.json`."""

    serial: str = ""
    state: str = "unknown"
    detail: str = ""
    is_final: bool = False
    is_partial: bool = False
    is_unverified: bool = False


class Version(msgspec.Struct, frozen=True):
    """One numbered copy of this host's certificate on disk.

    `held` means that it is newer than the certificate in use, and replaces it once the failing
    hooks are fixed.
    """

    name: str
    serial: str
    not_after: int
    live: bool
    held: bool


def list_certificate_versions(directory: Path) -> tuple[Version, ...]:
    """Return the readable certificate versions in a host's directory, newest first."""
    live = _read_live_symlink_target(directory)
    versions = []
    for path in sorted(directory.glob("v*"), key=_parse_version_number, reverse=True):
        try:
            leaf = read_leaf_summary(path / "cert.pem")
        except OSError, MalformedMessageError:
            continue
        held = bool(live) and _parse_version_number(path) > int(live[1:])
        versions.append(Version(path.name, leaf.serial, leaf.not_after, path.name == live, held))
    return tuple(versions)


def read_last_deployment_result(directory: Path) -> Delivery:
    """Return the result of the last deployment; its state is `unknown` if none was recorded."""
    try:
        return decode_json((directory / "delivery.json").read_bytes(), Delivery)
    except OSError, MalformedMessageError:
        return Delivery()


def _read_live_symlink_target(directory: Path) -> str:
    try:
        name = (directory / "live").readlink().name
    except OSError:
        return ""
    return name if _VERSION.fullmatch(name) else ""


def _parse_version_number(path: Path) -> int:
    match = _VERSION.fullmatch(path.name)
    return int(match[1]) if match else -1


def read_leaf_use(file: Path) -> str:
    """Return whether a certificate is for a `server` or a `client`, or "" if it is unreadable."""
    from cryptography import x509  # noqa: PLC0415 (slow import)

    try:
        leaf = x509.load_pem_x509_certificate(file.read_bytes())
        usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except OSError, ValueError, x509.ExtensionNotFound:
        return ""
    return "server" if x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in usages else "client"
