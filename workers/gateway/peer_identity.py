"""Identify the peer of a mesh connection from its TLS-verified client certificate."""

import hashlib
import ssl
from collections.abc import Callable
from typing import Any

from broker.common.errors import NotAMemberError, UnavailableError
from broker.common.units import UnixSeconds
from broker.wire.hostname import COMMON_NAME_LENGTH_MAX, HOST_LENGTH_MAX
from broker.wire.hosts.roster import AuthenticatedPeer
from workers.shared.httpserver.connection import Connection


def identify_peer(connection: Connection) -> AuthenticatedPeer:
    """Return the peer's identity, parsed once and cached on the connection.

    Caching is safe because a TLS session's client certificate never changes. The broker still
    checks membership on every request.

    Raises:
        NotAMemberError: The certificate does not identify a host.
        UnavailableError: The connection is closed.
    """
    if connection.peer is None:
        der, decoded = _get_client_certificate(connection)
        connection.peer = read_from_certificate(der, decoded, connection.origin.source)
    return connection.peer


def read_from_certificate(der: bytes, decoded: dict[str, Any], address: str) -> AuthenticatedPeer:
    """Build the peer identity from a client certificate.

    Args:
        der: The DER-encoded certificate.
        decoded: The result of `ssl.SSLObject.getpeercert`. Using it avoids loading an X.509 parser,
            which would add 9 MB to this process.
        address: The peer's IP address.

    Raises:
        NotAMemberError: The certificate is invalid or does not identify exactly one host.
    """
    host = _get_certificate_host_name(decoded)
    try:
        serial = int(decoded["serialNumber"], 16)
        not_after = decoded["notAfter"]
        until = UnixSeconds(ssl.cert_time_to_seconds(not_after))
    except KeyError, ValueError:
        raise NotAMemberError("cannot parse the client certificate") from None
    if serial <= 0:
        raise NotAMemberError("the client certificate's serial number is not positive")
    fingerprint = hashlib.sha256(der).hexdigest()
    member_ids = [
        value for kind, value in _list_subject_attributes(decoded) if kind == "serialNumber"
    ]
    member_id = member_ids[0] if len(member_ids) == 1 else ""
    return AuthenticatedPeer(f"{serial:x}", host, fingerprint, until, address, member_id)


def decode_peer_certificate(read: Callable[[], dict[str, Any] | None]) -> dict[str, Any]:
    """Return the client certificate as decoded by the `ssl` module.

    Args:
        read: `ssl.SSLObject.getpeercert`, which fails on any name that is not valid UTF-8, even in
            a correctly signed certificate.

    Raises:
        NotAMemberError: The certificate is missing or cannot be decoded.
    """
    try:
        decoded = read()
    except ValueError:
        raise NotAMemberError("cannot parse the client certificate") from None
    if not decoded:
        raise NotAMemberError("this port requires a client certificate")
    return decoded


def _list_subject_attributes(decoded: dict[str, Any]) -> list[tuple[str, str]]:
    return [part for name in decoded.get("subject", ()) for part in name]


def _get_certificate_host_name(decoded: dict[str, Any]) -> str:
    """Return the common name, or the first DNS SAN if the host name is too long for a CN."""
    names = [value for kind, value in _list_subject_attributes(decoded) if kind == "commonName"]
    if not names:
        dns = [value for kind, value in decoded.get("subjectAltName", ()) if kind == "DNS"]
        names = [name for name in dns[:1] if len(name) > COMMON_NAME_LENGTH_MAX]
    if len(names) != 1 or not 0 < len(names[0]) <= HOST_LENGTH_MAX:
        raise NotAMemberError("the client certificate does not identify exactly one host")
    return str(names[0])


def _get_client_certificate(connection: Connection) -> tuple[bytes, dict[str, Any]]:
    transport = connection.transport
    session = transport.get_extra_info("ssl_object") if transport else None
    if not isinstance(session, ssl.SSLObject):
        raise UnavailableError("the connection is closed")
    decoded = decode_peer_certificate(session.getpeercert)
    return session.getpeercert(binary_form=True) or b"", decoded
