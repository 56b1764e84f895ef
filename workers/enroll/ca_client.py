"""Client for the CA's enrollment endpoint, authenticated by the pinned root.

Every member has a certificate from that root, so the pin alone does not identify the CA. TOTP
codes, invites and tickets are sent only to nodes that hold the CA key; see
`workers.enroll.ca_verifier`.
"""

import contextlib
import http.client
import socket
from collections.abc import Callable

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.common.errors import MeshError, PeerUnreachableError, PinMismatchError
from broker.common.host.remote_clock import RemoteTime, fetch_remote_time
from broker.common.sentences import Command
from broker.wire.hosts.enrollment import JoinAnswer, PublicMeshInfoReply
from broker.wire.mesh_api import JoinBody
from broker.wire.node import NodeEndpoint
from broker.wire.routes import enroll_routes
from workers.enroll.ca_verifier import KeyHolderVerifier
from workers.enroll.join_rules import MESH_PORT, JoinTarget
from workers.shared.peers.session import (
    PinnedSession,
    RedirectToPrimaryError,
    build_https_urls,
    compute_sha256_fingerprint,
    fetch_root_cert_matching_fingerprint,
)

PROBE_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 15.0


class CAClient(msgspec.Struct):
    """Client for a CA whose root certificate matches the pin.

    Attributes:
        target: The CA's addresses and this host's credentials.
        root: The root certificate as DER.
        verifier: Decides which servers may receive secrets. Set by `fetch_mesh`.
        primary: The primary's endpoint and expected server name, once known.
    """

    target: JoinTarget
    root: bytes
    verifier: KeyHolderVerifier | None = None
    primary: NodeEndpoint | None = None

    def fetch_server_time(self) -> RemoteTime | None:
        """Return the server's time, or None if it is unreachable or not certified by this CA."""
        target = self.target
        root = x509.load_der_x509_certificate(self.root)
        roots = (root.public_bytes(Encoding.PEM).decode(),)
        with contextlib.suppress(OSError, http.client.HTTPException, TypeError, ValueError):
            return fetch_remote_time(target.addresses[0], target.port, roots, target.server_name)
        return None

    def fetch_mesh_info(self) -> PublicMeshInfoReply:
        """Fetch the public mesh information, and discover the key holders and the primary.

        Raises:
            PinMismatchError: The response names a root other than the pinned one.
            PeerUnreachableError: No address responded with a certificate from this CA.
            MeshError: No validly signed list of key holders is available.
        """
        answer = self._fetch_mesh_info(self.target.server_name)
        verifier = self.verifier = KeyHolderVerifier(
            self.root, self._list_candidate_urls(enroll_routes.BUNDLE.path), self.target.server_name
        )
        if self.target.server_name is not None and not self.target.pattern:
            return answer
        self.primary = verifier.get_verified_primary_endpoint(answer.primary)
        if self.target.pattern:
            return answer
        if answer.open or self.primary is None:
            return answer
        try:
            # Only the primary knows if enrollment is open.
            return self._fetch_mesh_info(self.primary.server_name)
        except PeerUnreachableError as error:
            raise verifier.explain_server_rejection(error, "the TOTP code") from None

    def join(self, body: JoinBody) -> JoinAnswer:
        """Send a join request, following at most one redirect to the primary."""
        try:
            return self._post_join_request(body)
        except RedirectToPrimaryError as error:
            if error.primary is None or error.primary == self.primary:
                raise
            self.primary = error.primary
            return self._post_join_request(body)

    def poll(self, ticket_id: str, secret: str) -> JoinAnswer:
        """Return the current status of a pending join request."""
        headers = {"Authorization": f"Bearer {secret}"}
        urls = self._list_candidate_urls(enroll_routes.POLL_JOIN.format_path(ticket=ticket_id))
        return self._send_request_to_verified_key_holder(
            "the ticket",
            lambda session: session.get(urls, enroll_routes.POLL_JOIN.reply, headers=headers),
        )

    def get_primary_endpoint(self) -> NodeEndpoint:
        """Return the primary's endpoint, or the target's addresses if the primary is unknown."""
        return self.primary or NodeEndpoint(
            host=self.target.server_name or self.target.addresses[0],
            addresses=self.target.addresses,
            enroll_port=self.target.port,
            mesh_port=MESH_PORT,
            server_name=self.target.server_name or self.target.addresses[0],
        )

    def _fetch_mesh_info(self, server_name: str | None) -> PublicMeshInfoReply:
        """Fetch `/v1/mesh` and check that it names the pinned root."""
        with PinnedSession(self.root, server_name=server_name, timeout_s=CALL_TIMEOUT_S) as session:
            route = enroll_routes.MESH_INFO
            answer = session.get(self._list_candidate_urls(route.path), route.reply)
        if (
            answer.pin != self.target.pin
            or compute_sha256_fingerprint(answer.root) != self.target.pin
        ):
            raise PinMismatchError(
                "the CA's response names a different root certificate than its TLS chain"
            )
        return answer

    def _post_join_request(self, body: JoinBody) -> JoinAnswer:
        secret_name = f"the {'invite' if body.invite_secret else 'TOTP code'}"
        urls = self._list_candidate_urls(enroll_routes.JOIN.path)
        return self._send_request_to_verified_key_holder(
            secret_name, lambda session: session.post(urls, body, enroll_routes.JOIN.reply)
        )

    def _send_request_to_verified_key_holder(
        self, secret_name: str, send: Callable[[PinnedSession], JoinAnswer]
    ) -> JoinAnswer:
        """Send a request that contains a secret, but only to a verified key holder.

        Raises:
            PeerUnreachableError: No key holder responded.
            MeshError: The CA rejected the request.
        """
        verifier = self.verifier
        assert verifier is not None, "fetch_mesh() must be called before sending a secret"
        name = self.primary.server_name if self.primary else self.target.server_name
        with PinnedSession(
            self.root,
            server_name=name,
            timeout_s=CALL_TIMEOUT_S,
            check_peer=verifier.verify_server_is_ca_key_holder,
        ) as session:
            try:
                return send(session)
            except PeerUnreachableError as error:
                raise verifier.explain_server_rejection(error, secret_name) from None

    def _list_candidate_urls(self, path: str) -> list[str]:
        """Return the URLs to try: the user-supplied addresses first, then the primary's."""
        urls = build_https_urls(self.target.addresses, self.target.port, path)
        if self.primary is not None:
            urls += build_https_urls(self.primary.addresses, self.primary.enroll_port, path)
        return list(dict.fromkeys(urls))


def find_ca_with_pinned_root(target: JoinTarget) -> CAClient:
    """Return a client for the first address that presents the pinned root. Sends no secrets.

    Raises:
        PinMismatchError: Servers responded, but none presented the pinned root.
        PeerUnreachableError: No server responded.
    """
    failures: list[MeshError] = []
    for url in build_https_urls(target.addresses, target.port, ""):
        try:
            return CAClient(
                _move_address_to_front(target, url),
                fetch_root_cert_matching_fingerprint(url, target.pin, PROBE_TIMEOUT_S),
            )
        except MeshError as error:
            failures.append(error)
    for failure in failures:
        if isinstance(failure, PinMismatchError):
            raise failure
    tried = "; ".join(item.detail for item in failures)
    raise PeerUnreachableError(
        f"cannot reach the CA at any of its addresses: {tried or 'the invite lists none'}",
        hint=t"check that the CA is running ({Command('certmesh status', on='the CA')}), that its "
        t"firewall allows port {target.port}, and that this host is on the same network",
    )


def find_local_source_address(target: JoinTarget) -> str:
    """Return the local address that this host uses to reach the CA, without sending packets."""
    for address in target.addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((address, target.port))
                return str(probe.getsockname()[0])
        except OSError:
            continue
    return ""


def _move_address_to_front(target: JoinTarget, url: str) -> JoinTarget:
    """Return `target` with the address behind `url` moved to the front."""
    urls = build_https_urls(target.addresses, target.port, "")
    first = target.addresses[urls.index(url)]
    others = tuple(address for address in target.addresses if address != first)
    return replace(target, addresses=(first, *others))
