"""Verify that a server holds the CA key before a joining host sends it any secret."""

import ssl

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import CALockedError, MeshError, PeerUnreachableError
from broker.common.sentences import Command
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.node import NodeEndpoint
from broker.wire.reasons import Reason
from broker.wire.routes import enroll_routes
from workers.enroll import key_holders
from workers.shared.certificates.leaf_validation import parse_certificate
from workers.shared.peers.session import PinnedSession, build_https_urls

FIRST_FETCH_TIMEOUT_MS = 15_000
OTHER_HOLDERS_TIMEOUT_MS = 2_000
"""Total time for querying the other key holders, so that an offline one causes little delay."""


class KeyHolderVerifier:
    """Checks that a server is a CA key holder listed in the newest signed trust bundle.

    Args:
        root: The pinned root certificate as DER.
        urls: Where to fetch the bundle. That server need not hold the CA key.
        server_name: The expected server name, or None if it is not yet known.

    Raises:
        CALockedError: The server has no bundle yet.
        BundleRejectedError: The bundle was not signed by the pinned CA.
        MeshError: The request failed.
    """

    def __init__(self, root: bytes, urls: list[str], server_name: str | None) -> None:
        self._root = root
        self._rejected_names: list[str] = []
        raw, leaf = self._fetch_trust_bundle_and_server_cert(
            urls, server_name, FIRST_FETCH_TIMEOUT_MS
        )
        if not raw:
            raise CALockedError(
                "the server has no signed list of CA hosts yet, so no secret was sent",
                hint=t"unlock the CA ({Command('certmesh ca unlock', on='the CA')}), then join "
                t"again",
            )
        self._bundle_server = parse_certificate(leaf, "server certificate")
        self._body = self._fetch_newest_trust_bundle(
            key_holders.verify_trust_bundle(raw, root, wall_clock_s())
        )

    def get_verified_primary_endpoint(
        self, claimed: NodeEndpoint | None = None
    ) -> NodeEndpoint | None:
        """Return the primary's endpoint, with addresses taken from the verified trust bundle.

        `claimed` is the node that the server named as primary, which is not authenticated.
        """
        return key_holders.find_primary_endpoint(self._body, claimed)

    def verify_server_is_ca_key_holder(self, leaf: bytes) -> None:
        """Raise ssl.SSLCertVerificationError unless the DER certificate belongs to a key holder."""
        try:
            certificate = parse_certificate(leaf, "server certificate")
        except MeshError as error:
            raise ssl.SSLCertVerificationError(error.detail) from None
        if key_holders.find_by_certificate(self._body, certificate) is None:
            self._rejected_names.append(key_holders.get_certified_host(certificate))
            raise ssl.SSLCertVerificationError(
                "CERTIFICATE_VERIFY_FAILED: the server is not a CA host"
            )

    def explain_server_rejection(
        self, error: PeerUnreachableError, secret_name: str
    ) -> PeerUnreachableError:
        """Return a more specific error if the server was rejected as not a key holder."""
        names = self._rejected_names or self._guess_server_name_after_mismatch(error)
        if not names:
            return error
        primary = self.get_verified_primary_endpoint()
        primary_text = (
            "the CA" if primary is None else f"{primary.host} ({', '.join(primary.addresses)})"
        )
        return PeerUnreachableError(
            f"{', '.join(dict.fromkeys(names))} responded but is not a CA host, "
            f"so {secret_name} was not "
            f"sent ({error.detail})",
            hint=f"check that {primary_text} is running and reachable from this host, and join "
            "there",
        )

    def _guess_server_name_after_mismatch(self, error: PeerUnreachableError) -> list[str]:
        """Return the name of the server that probably caused a TLS host name mismatch.

        The list holds the server that sent the trust bundle if `error` is such a mismatch and that
        server is not a CA key holder. Otherwise it is empty.
        """
        if (
            error.reason != Reason.PEER_IDENTITY_MISMATCH
            or key_holders.find_by_certificate(self._body, self._bundle_server) is not None
        ):
            return []
        return [key_holders.get_certified_host(self._bundle_server)]

    def _fetch_newest_trust_bundle(self, body: TrustBundleContents) -> TrustBundleContents:
        """Ask the other CA nodes for a newer trust bundle than `body`, and return the newest.

        Failed or invalid replies are ignored.
        """
        source = key_holders.find_by_certificate(body, self._bundle_server)
        deadline_ms = boottime_ms() + OTHER_HOLDERS_TIMEOUT_MS
        for holder in body.key_holders:
            endpoint = holder.endpoint
            left_ms = deadline_ms - boottime_ms()
            if holder is source or left_ms <= 0:
                continue
            query = enroll_routes.BUNDLE.format_path(
                after=body.bundle_sequence, term=body.head.term
            )
            urls = build_https_urls(endpoint.addresses, endpoint.enroll_port, query)
            try:
                raw, _ = self._fetch_trust_bundle_and_server_cert(
                    urls, endpoint.server_name, left_ms
                )
                candidate = (
                    key_holders.verify_trust_bundle(raw, self._root, wall_clock_s())
                    if raw
                    else body
                )
            except MeshError:
                continue
            body = candidate if key_holders.is_newer_trust_bundle(candidate, body) else body
        return body

    def _fetch_trust_bundle_and_server_cert(
        self, urls: list[str], server_name: str | None, timeout_ms: int
    ) -> tuple[bytes, bytes]:
        """Return the raw bundle and the DER certificate of the server that sent it."""
        certificates: list[bytes] = []
        with PinnedSession(
            self._root,
            server_name=server_name,
            timeout_s=timeout_ms / 1000,
            check_peer=certificates.append,
        ) as session:
            return session.fetch(urls), certificates[-1]
