"""Fetches the signed trust bundle from the primary, falling back to other key holders."""

from functools import partial

from broker.common.errors import MalformedMessageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.hosts.roster import InstallTrustBundle, TrustBundleInstalled
from broker.wire.node import NodeEndpoint, NodeView
from broker.wire.routes import enroll_routes
from workers.roster_sync import peer_calls, polling
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol

LOG_TOPIC = "bundle"
NO_SOURCE = "the primary's address is not known"


class BundleSyncTask:
    """Fetches a newer trust bundle and passes it to the broker."""

    def __init__(self, peers: peer_calls.PeerCaller) -> None:
        self._peers = peers

    def run(
        self, ctx: WorkerContext, node: NodeView, first: NodeEndpoint | None
    ) -> IterationResult:
        """Try the primary, then the other key holders, until one succeeds.

        Raises:
            PeerCallError: No key holder has a known address.
            CallInterruptedError: The process is shutting down.
        """
        candidates = polling.list_sync_source_nodes(node, first)
        if not candidates:
            raise peer_calls.PeerCallError("primary", NO_SOURCE)
        self._peers.close_connections_except(candidates)
        first_error = ""
        for source in candidates:
            try:
                self.sync_trust_bundle_from_peer(ctx, node, source)
            except peer_calls.PeerCallError as error:
                self._peers.log_failure(LOG_TOPIC, error)
                first_error = first_error or str(error)
            else:
                # Keep reporting the primary's failure even if another key holder responded.
                return IterationResult(error=first_error, state=f"synced from {source.host}")
        return IterationResult(error=first_error, state=polling.NOT_IN_SYNC)

    def sync_trust_bundle_from_peer(
        self, ctx: WorkerContext, node: NodeView, source: NodeEndpoint
    ) -> None:
        """Install the bundle of `source` if it is newer.

        Raises:
            PeerCallError: The peer did not respond, or the broker rejected its bundle.
            CallInterruptedError: The process is shutting down.
        """
        try:
            data = self._peers.call(
                ctx,
                source,
                partial(_fetch_trust_bundle, source, polling.build_bundle_request_path(node)),
            )
        except peer_calls.PeerCallError as error:
            if not error.is_identity_mismatch:
                raise
            # The peer's certificate did not verify. The CA may have been rolled over.
            data = self._peers.call(ctx, source, partial(_fetch_last_of_old_ca, source))
            if not data:
                raise
        if data:
            try:
                polling.check_trust_bundle_format(data)
            except MalformedMessageError as error:
                raise peer_calls.PeerCallError(
                    source.host, polling.describe_sync_error(error)
                ) from None
            self._install_trust_bundle(ctx, source, data)
        self._peers.log_recovery(LOG_TOPIC, source.host)

    def _install_trust_bundle(self, ctx: WorkerContext, source: NodeEndpoint, data: bytes) -> None:
        request = InstallTrustBundle(bundle=data, source=source.host)
        installed = peer_calls.submit_peer_data_to_broker(
            ctx, source, request, TrustBundleInstalled, peer_calls.SHORT_TIMEOUT_MS
        )
        if installed.changed:
            log(
                EventName.ROSTER_SYNCED,
                term=installed.term,
                source=source.host,
                bundle_sequence=installed.bundle_sequence,
            )


def _fetch_trust_bundle(source: NodeEndpoint, path: str, session: PeerSessionProtocol) -> bytes:
    return session.fetch(source, path)


def _fetch_last_of_old_ca(source: NodeEndpoint, _session: PeerSessionProtocol) -> bytes:
    """Fetch the old CA's last trust bundle, for a node that missed a CA rollover.

    The TLS connection is not verified. The broker checks the bundle's signature instead.
    """
    from workers.shared.peers.session import fetch_without_tls_verification  # noqa: PLC0415 (costs 12 MB; see `workers.shared.peers.session_factory`)

    return fetch_without_tls_verification(
        source, enroll_routes.HANDOVER.path, peer_calls.SHORT_TIMEOUT_MS / 1000
    )
