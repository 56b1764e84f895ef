"""HTTPS sessions to other nodes, verified against the mesh root and the expected name.

Invariants:

- Only TLS 1.3 is used. Nothing is sent in cleartext and redirects are not followed.
- The only trust anchor is the pinned root, plus the other root during a CA rollover. The
  environment cannot change this.
- The server must present a node's certificate for the expected name, whatever its address.
- Responses are bounded in size and time, and every failure raises `MeshError`.

A host name can be reassigned while the old certificate is still valid. A member's certificate is
therefore rejected once a local CRL lists it, even on an existing connection.
"""

import hmac
import ssl
import threading
import warnings
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Self

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from urllib3.exceptions import InsecureRequestWarning

from broker.common.certfiles.x509_fields import PARSE_ERRORS, compute_sha256_fingerprint
from broker.common.errors import MalformedMessageError, PinMismatchError
from broker.common.host.remote_clock import NO_CHECK_TIME
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.wire.base import Body
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.routes import public_paths
from workers.shared.certificates.crl_lookup import (
    CRL_FILE,
    get_crl_file_inode_and_mtime,
    is_certificate_revoked,
)
from workers.shared.certificates.leaf_validation import is_issued_to_member, is_node_certificate
from workers.shared.certificates.root import load_pinned_root_der, load_trusted_roots
from workers.shared.certificates.store import CertificateStore
from workers.shared.peers.abortable_sockets import OpenSockets, PeerCheck
from workers.shared.peers.threaded_calls import ANSWER_BYTES_MAX, NoClientCertificateError
from workers.shared.peers.transport import (
    TIMEOUT_S,
    NoRedirectSession,
    OutboundRequest,
    RedirectToPrimaryError,
    build_https_urls,
    create_pinned_root_tls_context,
    create_unverified_tls_context,
    decode_json_response,
    open_https_session,
    send_to_first_reachable_url,
)

__all__ = [
    "TIMEOUT_S",
    "PeerSession",
    "PinnedSession",
    "RedirectToPrimaryError",
    "build_https_urls",
    "compute_sha256_fingerprint",
    "fetch_root_cert_matching_fingerprint",
    "fetch_unverified_root_certificate",
    "fetch_without_tls_verification",
    "load_pinned_root_der",
    "require_issued_to_member",
]


class PinnedSession:
    """An HTTPS session without a client certificate, for the enrollment port.

    Args:
        root_ders: The trusted root, plus the other root during a CA rollover.
        server_name: The name to verify. None accepts any certificate that chains to a root.
        timeout_s: Timeout for a whole call, across all addresses.
        check_peer: Called with the server's certificate before anything is sent, and may reject it.
        checks_dates: Whether to reject a certificate that has expired.
    """

    def __init__(
        self,
        *root_ders: bytes,
        server_name: str | None = None,
        timeout_s: float = TIMEOUT_S,
        check_peer: PeerCheck | None = None,
        checks_dates: bool = True,
    ) -> None:
        self._context = create_pinned_root_tls_context(*root_ders)
        self._context.check_hostname = server_name is not None
        if not checks_dates:
            self._context.verify_flags |= NO_CHECK_TIME
        self._name = server_name
        self._timeout_s = timeout_s

        def check(der: bytes) -> None:
            if check_peer is not None:
                check_peer(der)
            _load_node_certificate(der)

        self._sockets = OpenSockets(check)
        self._session = open_https_session(self._context, server_name, self._sockets)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def get[A: msgspec.Struct](
        self, urls: Sequence[str], kind: type[A], *, headers: Mapping[str, str] | None = None
    ) -> A:
        """GET from the first reachable URL and decode the JSON. Raises like `PeerSession.call`."""
        raw = send_to_first_reachable_url(
            self._session, urls, OutboundRequest("GET", None, self._timeout_s, headers or {})
        )
        return decode_json_response(raw, kind)

    def fetch(
        self, urls: Sequence[str], bytes_max: int = ANSWER_BYTES_MAX, body: Body | None = None
    ) -> bytes:
        """Return the raw response of the first reachable URL, like `PeerSession.fetch`."""
        content = None if body is None else msgspec.json.encode(body)
        method = "GET" if body is None else "POST"
        request = OutboundRequest(method, content, self._timeout_s, bytes_max=bytes_max)
        return send_to_first_reachable_url(self._session, urls, request)

    def post[A: msgspec.Struct](self, urls: Sequence[str], body: Body, kind: type[A]) -> A:
        """POST to the first reachable URL and decode the JSON. Raises like `PeerSession.call`."""
        content = msgspec.json.encode(body)
        return decode_json_response(
            send_to_first_reachable_url(
                self._session, urls, OutboundRequest("POST", content, self._timeout_s)
            ),
            kind,
        )

    def abort(self) -> None:
        """Abort another thread's call and all later ones. The session must then be closed."""
        self._sockets.abort()

    def close(self) -> None:
        self._session.close()


class ClientCredentials:
    """Caches this node's client TLS context, and rebuilds it when the live certificate changes.

    Building a context costs as much as a request, so sessions in any thread may share one instance.
    `crl_file` lists the server certificates to reject.
    """

    def __init__(self, paths: Paths, membership: Membership) -> None:
        self._roots = load_trusted_roots(membership)
        self._store = CertificateStore(paths.certificates, membership.host)
        self.crl_file = paths.trust / CRL_FILE
        self._lock = threading.Lock()
        self._live_version = ""
        self._context: ssl.SSLContext | None = None

    def get_current_tls_context(self) -> tuple[str, ssl.SSLContext]:
        """Return the current context, with a key that changes with the certificate or the CRLs.

        Raises:
            NoClientCertificateError: This node has no usable certificate.
        """
        with self._lock:
            try:
                link = str(self._store.live_symlink_path.readlink())
            except OSError:
                link = ""
            if self._context is None or not link or link != self._live_version:
                self._context = self._build_client_tls_context()
                self._live_version = link
            return (
                f"{self._live_version} {get_crl_file_inode_and_mtime(self.crl_file)}",
                self._context,
            )

    def _build_client_tls_context(self) -> ssl.SSLContext:
        live = self._store.load_live_certificate()
        if live is None:
            raise NoClientCertificateError(
                "this host has no usable certificate",
                hint=t"run `{Command('certmesh status')}` for details",
            )
        context = create_pinned_root_tls_context(*self._roots)
        context.load_cert_chain(live.tls_listener_chain_path, live.key)
        return context


class PeerSession:
    """An HTTPS session to other members, using mutual TLS.

    Each call uses the current live certificate. All connections are closed when that certificate or
    the CRLs change, because an open connection would keep using the old state.

    Args:
        timeout_s: Timeout for a whole call, across all addresses.
        credentials: A TLS context cache to share with other sessions.
        server_id: The member ID that the server must have. If empty, only its name is verified.
    """

    def __init__(
        self,
        paths: Paths,
        membership: Membership,
        *,
        timeout_s: float = TIMEOUT_S,
        credentials: ClientCredentials | None = None,
        server_id: str = "",
    ) -> None:
        self._credentials = credentials or ClientCredentials(paths, membership)
        self._timeout_s = timeout_s
        self._sessions: dict[str, NoRedirectSession] = {}
        self._version = ""
        self._server_id = server_id
        self._sockets = OpenSockets(self._check_server_certificate)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def call[A: msgspec.Struct](
        self,
        endpoint: NodeEndpoint,
        method: str,
        path: str,
        body: Body | None,
        kind: type[A],
        *,
        port: str = "mesh",
        timeout_s: float | None = None,
    ) -> A:
        """Send a JSON request to `endpoint` and decode the response as `kind`.

        The endpoint's addresses are tried in order, and its `server_name` is verified. `port` is
        "mesh" or "enroll". `timeout_s` overrides the session's timeout.

        Raises:
            PeerUnreachableError: No address responded with this endpoint's certificate.
            NotAMemberError: The peer rejected this node's certificate.
            MeshError: The peer returned an error.
        """
        content = None if body is None else msgspec.json.encode(body)
        request = OutboundRequest(
            method, content, timeout_s or self._timeout_s, {}, uses_client_certificate=True
        )
        return decode_json_response(self._send_to_endpoint(endpoint, path, port, request), kind)

    def fetch(
        self,
        endpoint: NodeEndpoint,
        path: str,
        body: Body | None = None,
        *,
        port: str = "mesh",
        timeout_s: float | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> bytes:
        """Return the raw response body, empty if not modified. Uses POST if `body` is given.

        The arguments and errors are those of `call`. A response larger than `bytes_max` is
        rejected.
        """
        content = None if body is None else msgspec.json.encode(body)
        method = "GET" if body is None else "POST"
        wait_s = timeout_s or self._timeout_s
        request = OutboundRequest(
            method, content, wait_s, uses_client_certificate=True, bytes_max=bytes_max
        )
        return self._send_to_endpoint(endpoint, path, port, request)

    def get_last_address(self, endpoint: NodeEndpoint) -> str:
        """Return the address at which `endpoint` last responded, or ""."""
        session = self._sessions.get(endpoint.server_name)
        return split_host_and_port(session.last_address)[0] if session is not None else ""

    def abort(self) -> None:
        """Abort another thread's call and all later ones. The session must then be closed."""
        self._sockets.abort()

    def close(self) -> None:
        """Close all connections. The next call reconnects with the live certificate."""
        for session in self._sessions.values():
            session.close()
        self._sessions.clear()

    def _send_to_endpoint(
        self, endpoint: NodeEndpoint, path: str, port: str, request: OutboundRequest
    ) -> bytes:
        port_number = endpoint.mesh_port if port == "mesh" else endpoint.enroll_port
        session = self._get_session_for_server(endpoint.server_name)
        return send_to_first_reachable_url(
            session, build_https_urls(endpoint.addresses, port_number, path), request
        )

    def _check_server_certificate(self, der: bytes) -> None:
        """Raise `ssl.SSLError` if the server's certificate is revoked or is another member's."""
        leaf = _load_node_certificate(der)
        if is_certificate_revoked(self._credentials.crl_file, leaf):
            raise ssl.SSLCertVerificationError("CERTIFICATE_VERIFY_FAILED: revoked")
        if self._server_id:
            require_issued_to_member(leaf, self._server_id)

    def _get_session_for_server(self, server_name: str) -> NoRedirectSession:
        version, context = self._credentials.get_current_tls_context()
        if version != self._version:
            self.close()
            self._version = version
        if server_name not in self._sessions:
            self._sessions[server_name] = open_https_session(context, server_name, self._sockets)
        return self._sessions[server_name]


def require_issued_to_member(leaf: x509.Certificate, member_id: str) -> None:
    """Raise `ssl.SSLError` for a certificate with another member ID, even if its name matches."""
    if not is_issued_to_member(leaf, member_id):
        raise ssl.SSLCertVerificationError("CERTIFICATE_VERIFY_FAILED: issued to another member")


def _load_node_certificate(der: bytes) -> x509.Certificate:
    """Raise `ssl.SSLError` for a service's certificate, which may have its host's name."""
    leaf = x509.load_der_x509_certificate(der)
    if not is_node_certificate(leaf):
        raise ssl.SSLCertVerificationError("CERTIFICATE_VERIFY_FAILED: not issued to a host")
    return leaf


def fetch_root_cert_matching_fingerprint(url: str, pin: str, timeout_s: float = TIMEOUT_S) -> bytes:
    """Download a node's root certificate, and return it in DER if it matches the pin.

    The connection is unverified, so nothing secret is sent.

    Args:
        url: `https://ADDRESS:PORT`.
        pin: The hex SHA-256 of the root's DER encoding.
        timeout_s: Timeout for the whole call.

    Raises:
        PinMismatchError: The node belongs to a different CA.
        PeerUnreachableError: The node did not respond.
    """
    root = fetch_unverified_root_certificate(url, timeout_s)
    actual = compute_sha256_fingerprint(root)
    if not hmac.compare_digest(actual, pin.lower()):
        raise PinMismatchError(
            f"the CA at {url} has fingerprint sha256:{actual[:16]}, expected sha256:{pin[:16]}; "
            "nothing was sent",
            hint="check that the invite is for this mesh; if it is, the connection may "
            "be intercepted",
        )
    return root


def fetch_without_tls_verification(
    endpoint: NodeEndpoint, path: str, timeout_s: float = TIMEOUT_S
) -> bytes:
    """Fetch `path` from the enrollment port without verifying the server.

    Nothing secret is sent. The caller must verify the returned data.

    Raises:
        PeerUnreachableError: The node did not respond.
        MeshError: The node returned an error.
    """
    urls = build_https_urls(endpoint.addresses, endpoint.enroll_port, path)
    with (
        warnings.catch_warnings(),
        open_https_session(create_unverified_tls_context(), None) as session,
    ):
        warnings.simplefilter("ignore", InsecureRequestWarning)  # the response is signed
        return send_to_first_reachable_url(session, urls, OutboundRequest("GET", None, timeout_s))


def fetch_unverified_root_certificate(url: str, timeout_s: float = TIMEOUT_S) -> bytes:
    """Download a node's root certificate in DER, without verifying it."""
    context = create_unverified_tls_context()
    with warnings.catch_warnings(), open_https_session(context, None) as session:
        warnings.simplefilter("ignore", InsecureRequestWarning)  # the caller checks the pin
        urls = [f"{url.rstrip('/')}{public_paths.ROOT_PEM}"]
        raw = send_to_first_reachable_url(session, urls, OutboundRequest("GET", None, timeout_s))
    try:
        return x509.load_pem_x509_certificate(raw).public_bytes(Encoding.DER)
    except PARSE_ERRORS:
        raise MalformedMessageError(
            f"{url} did not return a CA certificate",
            hint="check that this is the enrollment port (7642) of a certmesh node",
        ) from None
