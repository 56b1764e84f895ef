"""Perform one http-01, dns-01 or tls-alpn-01 validation.

Response content is compared but never included in errors. Otherwise a client could use the
validator to read from hosts that only this machine can reach.
"""

import http.client
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache
from hashlib import sha256
from ipaddress import ip_address

from cryptography import x509
from cryptography.x509.oid import ObjectIdentifier

from broker.common.clock import boottime_ms
from broker.wire.certificates.challenges import WILDCARD_PREFIX
from broker.wire.certificates.key_authorization import encode_base64url
from broker.wire.processes.work import ChallengeValidationResult, ValidateChallenge
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.validator import address_rules
from workers.validator.resolver import NameResolver

VALIDATION_TIMEOUT_MS = 5_000
CONNECT_TIMEOUT_S = 1.5
"""Connect timeout for all but the last address, which leaves time to try the others."""
BODY_BYTES_MAX = 1_024
ADDRESSES_MAX = 4
WELL_KNOWN = "/.well-known/acme-challenge/"
ACME_TLS = "acme-tls/1"
ACME_IDENTIFIER = ObjectIdentifier("1.3.6.1.5.5.7.1.31")
DIGEST_HEADER = bytes((0x04, 0x20))
"""DER header of a 32-byte OCTET STRING (RFC 8737, section 3)."""
OK = 200
REDIRECTS = frozenset({301, 302, 303, 307, 308})


class SocketHandle:
    """Adapts a socket to the connection interface that `OpenSockets` tracks."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock

    def close(self) -> None:
        """Close the socket."""
        self.sock.close()


class ValidationAttempt:
    """One validation attempt. It stops after `VALIDATION_TIMEOUT_MS` or when its sockets abort."""

    def __init__(self, resolver: NameResolver, sockets: OpenSockets) -> None:
        self._resolver = resolver
        self._resolve_once = cache(resolver.addresses)  # redirects stay on the same name
        self._sockets = sockets
        self._deadline_ms = boottime_ms() + VALIDATION_TIMEOUT_MS

    def run(self, item: ValidateChallenge) -> ChallengeValidationResult:
        validators: dict[str, Callable[[ValidateChallenge], str]] = {
            "http-01": self._validate_http01_challenge,
            "dns-01": self._validate_dns01_challenge,
            "tls-alpn-01": self._validate_tls_alpn01_challenge,
        }
        try:
            return ChallengeValidationResult(address=validators[item.challenge](item))
        except address_rules.ChallengeError as error:
            return ChallengeValidationResult(error.problem, error.detail, final=error.final)

    def _validate_dns01_challenge(self, item: ValidateChallenge) -> str:
        name = f"_acme-challenge.{item.name.removeprefix(WILDCARD_PREFIX)}"
        expected = encode_base64url(sha256(item.expected.encode()).digest())
        records = self._resolver.resolve_txt_records(name)
        if not records:
            raise address_rules.ChallengeError("dns", f"no TXT record found at {name}")
        if expected not in records:
            raise address_rules.ChallengeError(
                "incorrectResponse", f"the TXT record at {name} has the wrong value"
            )
        return ""

    def _validate_http01_challenge(self, item: ValidateChallenge) -> str:
        hop = address_rules.RedirectHop("http", item.name, f"{WELL_KNOWN}{item.token}")
        while True:
            address, response = self._fetch_challenge_response(hop, item.networks)
            if response.status not in REDIRECTS:
                break
            hop = address_rules.resolve_allowed_redirect(hop, response.location)
        if response.status != OK:
            detail = (
                f"{address} returned HTTP {response.status} for "
                f"{hop.scheme}://{item.name}{WELL_KNOWN}..."
            )
            raise address_rules.ChallengeError("incorrectResponse", detail)
        if response.body.rstrip() != item.expected.encode():
            detail = f"the response from {address} does not match the key authorization"
            raise address_rules.ChallengeError("incorrectResponse", detail)
        return address

    def _fetch_challenge_response(
        self, hop: address_rules.RedirectHop, networks: Sequence[str]
    ) -> tuple[str, ChallengeResponse]:
        def read_response(sock: socket.socket, address: str) -> ChallengeResponse:
            if hop.scheme == "http":
                return self._http_get(sock, hop, address)
            with self._start_unverified_tls(sock, _get_sni_name(hop.host), ()) as tls_socket:
                return self._http_get(tls_socket, hop, address)

        return self._read_from_first_reachable_address(hop.host, hop.port, networks, read_response)

    def _http_get(
        self, sock: socket.socket, hop: address_rules.RedirectHop, address: str
    ) -> ChallengeResponse:
        sock.settimeout(self._get_remaining_time_s(address))
        connection = http.client.HTTPConnection(address, hop.port)
        connection.sock = sock
        # Include the port: Caddy does not recognize a bracketed IPv6 address without one.
        host = f"[{hop.host}]:{hop.port}" if ":" in hop.host else hop.host
        connection.putrequest("GET", hop.path, skip_host=True, skip_accept_encoding=True)
        for name, value in (("Host", host), ("User-Agent", "certmesh"), ("Connection", "close")):
            connection.putheader(name, value)
        connection.endheaders()
        with closing(connection.getresponse()) as response:
            body = response.read(BODY_BYTES_MAX)
            return ChallengeResponse(response.status, response.getheader("Location", ""), body)

    def _validate_tls_alpn01_challenge(self, item: ValidateChallenge) -> str:
        def read_certificate(sock: socket.socket, address: str) -> bytes:
            sock.settimeout(self._get_remaining_time_s(address))
            with self._start_unverified_tls(
                sock, _get_sni_name(item.name), (ACME_TLS,)
            ) as tls_socket:
                if tls_socket.selected_alpn_protocol() != ACME_TLS:
                    raise address_rules.ChallengeError(
                        "tls", f"{address} did not negotiate {ACME_TLS} on port 443"
                    )
                return tls_socket.getpeercert(binary_form=True) or b""

        address, der = self._read_from_first_reachable_address(
            item.name, 443, item.networks, read_certificate
        )
        _check_tls_alpn_certificate(der, item)
        return address

    def _start_unverified_tls(
        self, sock: socket.socket, name: str, protocols: Sequence[str]
    ) -> ssl.SSLSocket:
        """Start TLS without verification, since the server has no valid certificate yet."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if protocols:
            context.set_alpn_protocols(list(protocols))
        tls_socket = context.wrap_socket(sock, server_hostname=name)
        self._sockets.register(SocketHandle(tls_socket))
        return tls_socket

    def _read_from_first_reachable_address[S](
        self,
        name: str,
        port: int,
        networks: Sequence[str],
        read: Callable[[socket.socket, str], S],
    ) -> tuple[str, S]:
        """Try each allowed address and return the first that responds, with the result of `read`.

        Raises:
            ChallengeError: No address is allowed, or none responds.
        """
        last_error = ""
        addresses = address_rules.filter_allowed_addresses(
            name, self._resolve_once(name), networks
        )[:ADDRESSES_MAX]
        for address in addresses:
            left_s = self._get_remaining_time_s(address)
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with socket.socket(family, socket.SOCK_STREAM) as sock:
                try:
                    sock.settimeout(
                        left_s if address == addresses[-1] else min(left_s, CONNECT_TIMEOUT_S)
                    )
                    self._sockets.register(SocketHandle(sock))
                    sock.connect((address, port))
                    return address, read(sock, address)
                except (OSError, http.client.HTTPException, ValueError) as error:
                    last_error = f"{address} port {port}: {_describe_connection_error(error)}"
        raise address_rules.ChallengeError("connection", f"cannot connect to {name}: {last_error}")

    def _get_remaining_time_s(self, address: str) -> float:
        left_ms = self._deadline_ms - boottime_ms()
        if left_ms <= 0:
            raise address_rules.ChallengeError("connection", f"{address} timed out")
        return left_ms / 1000


class ChallengeResponse:
    """The parts of an HTTP response that validation needs."""

    def __init__(self, status: int, location: str, body: bytes) -> None:
        self.status = status
        self.location = location
        self.body = body


def _describe_connection_error(error: Exception) -> str:
    """Describe a connection error without quoting any data from the server."""
    if isinstance(error, http.client.RemoteDisconnected):
        return "connection closed without a response"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ssl.SSLError):
        return "TLS error"
    if isinstance(error, OSError):
        return (error.strerror or "connection failed").lower()
    return "invalid HTTP response"


def _get_sni_name(name: str) -> str:
    """Return the SNI name, which is the reverse DNS name for an IP address (RFC 8738, 6)."""
    try:
        return ip_address(name).reverse_pointer
    except ValueError:
        return name


def _check_tls_alpn_certificate(der: bytes, item: ValidateChallenge) -> None:
    """Raise ChallengeError unless the certificate satisfies tls-alpn-01 (RFC 8737, 3)."""
    try:
        extensions = x509.load_der_x509_certificate(der).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        extension = extensions.get_extension_for_oid(ACME_IDENTIFIER)
    except ValueError, x509.ExtensionNotFound, x509.DuplicateExtension:
        raise address_rules.ChallengeError(
            "tls", "the certificate on port 443 is not a tls-alpn-01 challenge certificate"
        ) from None
    sans = [str(name.value).lower() for name in names]
    if sans != [item.name]:
        raise address_rules.ChallengeError(
            "incorrectResponse", f"the challenge certificate must have {item.name} as its only SAN"
        )
    digest = DIGEST_HEADER + sha256(item.expected.encode()).digest()
    actual = (
        extension.value.value if isinstance(extension.value, x509.UnrecognizedExtension) else b""
    )
    if not extension.critical or actual != digest:
        raise address_rules.ChallengeError(
            "incorrectResponse", "the challenge certificate does not contain the key authorization"
        )
