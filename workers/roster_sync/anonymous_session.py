"""HTTPS without a client certificate, for querying members after a restore from backup.

It is separate from `post_restore` because importing HTTP and TLS costs an idle process 12 MB.
"""

import msgspec
from cryptography import x509

from broker.common.errors import PeerUnreachableError
from broker.wire.base import Body
from broker.wire.node import Membership, NodeEndpoint
from workers.roster_sync.peer_calls import SHORT_TIMEOUT_MS
from workers.shared.certificates.root import load_trusted_roots
from workers.shared.peers.session import PinnedSession, build_https_urls, require_issued_to_member
from workers.shared.peers.threaded_calls import ANSWER_BYTES_MAX


class SessionWithoutClientCertificate:
    """Fetches from enrollment ports, verifying each peer's name against the pinned roots.

    With a `server_id`, the peer must have that member ID.
    """

    def __init__(
        self, membership: Membership, server_id: str = "", *, checks_dates: bool = True
    ) -> None:
        self._roots = load_trusted_roots(membership)
        self._server_id = server_id
        self._checks_dates = checks_dates

    def fetch(
        self,
        endpoint: NodeEndpoint,
        path: str,
        body: Body | None = None,
        *,
        port: str = "enroll",
        timeout_s: float | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> bytes:
        """Return the response body for `path`. Raises the same errors as `PeerSession.fetch`."""
        assert port == "enroll", "a node without a certificate can only use the enrollment port"
        effective_timeout_s = timeout_s or SHORT_TIMEOUT_MS / 1000
        with PinnedSession(
            *self._roots,
            server_name=endpoint.server_name,
            timeout_s=effective_timeout_s,
            check_peer=self._check_owner,
            checks_dates=self._checks_dates,
        ) as session:
            urls = build_https_urls(endpoint.addresses, endpoint.enroll_port, path)
            return session.fetch(urls, bytes_max, body)

    def _check_owner(self, der: bytes) -> None:
        if self._server_id:
            require_issued_to_member(x509.load_der_x509_certificate(der), self._server_id)

    def call[A: msgspec.Struct](
        self,
        endpoint: NodeEndpoint,
        method: str,
        path: str,
        body: Body | None,
        kind: type[A],
        *,
        timeout_s: float | None = None,
    ) -> A:
        """Always raise `PeerUnreachableError`, because API calls require a client certificate."""
        del method, path, body, kind, timeout_s
        raise PeerUnreachableError(f"cannot call {endpoint.host} without a client certificate")

    def get_last_address(self, endpoint: NodeEndpoint) -> str:
        """Return "", because no connection outlasts its request."""
        del endpoint
        return ""

    def abort(self) -> None:
        """Do nothing. The request runs until its own timeout."""

    def close(self) -> None:
        """Do nothing. No connection stays open between requests."""
