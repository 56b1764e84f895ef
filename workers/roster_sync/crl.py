"""Fetches CRLs from the primary, so that this node can serve them and write them to disk.

`trust/ca.pem` holds the root and issuing certificates, and `trust/crl.pem` holds their CRLs. They
suit nginx's `ssl_client_certificate` and `ssl_crl`, and PostgreSQL's `ssl_ca_file` and
`ssl_crl_file`. Each file is replaced atomically, and only if its content changed. The broker
verifies CRLs against the pinned root and never accepts a lower CRL number.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError
from broker.common.host.service_files import TRUST_FILES
from broker.common.runtime.files import (
    ensure_private_directory,
    remove_stale_temp_files,
    write_atomic,
)
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.wire.hosts import enrollment as wire
from broker.wire.node import NodeEndpoint, NodeView
from broker.wire.revocation.checks import (
    HOLDERS_FILE,
    NO_HOLDERS,
    GetRevokedHolders,
    RevokedHolders,
)
from broker.wire.routes import enroll_routes
from workers.roster_sync import peer_calls
from workers.roster_sync.polling import INVALID_RESPONSE, list_sync_source_nodes
from workers.shared.certificates.crl_assembly import CRLAssembler
from workers.shared.certificates.pem import encode_certificate_pem, encode_crl_pem
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.membership import load_membership
from workers.shared.peers.parallel_calls import PeerSessionProtocol

LOG_TOPIC = "revocation list"
PART_BYTES = 900_000
"""Maximum CRL bytes in one message to the broker."""
CHECK_INTERVAL_MS = 60_000
"""Check interval while the bundle is unchanged. CRLs are valid for days."""
CHANGED_INTERVAL_MS = 2_000
"""Minimum check interval while the bundle keeps changing."""
SHORT_CRL_INTERVAL_MS = 3_600_000
"""Minimum interval between requests for a CRL that outlasts this node's certificate.

A primary on an older release has none.
"""
RETRY_DELAY_MS = 15_000
"""Retry delay after a failure. Until then, local services accept newly revoked certificates."""
CA_FILE, CRL_FILE, OTHER_ROOT_FILE = TRUST_FILES

BundleVersion = tuple[int, int]
Port = Literal["enroll", "mesh"]


class CRLSyncTask:
    """Keeps this node's CRLs up to date. Its failures never block the other sync tasks."""

    def __init__(
        self, peers: peer_calls.PeerCaller, wall: Callable[[], UnixSeconds] = wall_clock_s
    ) -> None:
        self._peers = peers
        self._wall = wall
        self._checked_at_ms: Millis | None = None
        self._checked_version: BundleVersion | None = None
        self._fetched_version: BundleVersion | None = None
        self._longer_requested_at_ms: Millis | None = None
        self._broker_boot_id = ""
        self._failed = False
        self._port: Port = "enroll"
        self._retry_in_ms: int | None = None

    def run(self, ctx: WorkerContext) -> None:
        """Fetch newer CRLs and update the files. Failures are logged and retried later."""
        self._retry_in_ms = None
        try:
            node = ctx.node()
            if self._broker_boot_id != ctx.broker_boot_id():
                # A restarted broker may have a new, empty ledger.
                self._broker_boot_id = ctx.broker_boot_id()
                self._checked_at_ms = None
            if (
                node.mesh is None
                or ctx.stopping()
                or not self._is_crl_check_due(_get_trust_bundle_version(node))
            ):
                return
            self._sync_crls(ctx, node)
            self._failed = False
        except peer_calls.PeerCallError as error:
            self._peers.log_failure(LOG_TOPIC, error)
            self._failed = True
            self._retry_in_ms = RETRY_DELAY_MS
            # Try the other port next. The enrollment port may be closed on purpose, and the mesh
            # port requires a valid certificate.
            self._port = "mesh" if self._port == "enroll" else "enroll"
        except OSError as error:
            self._peers.log_failure(
                LOG_TOPIC,
                peer_calls.PeerCallError("trust", f"cannot write the trust files: {error}"),
            )
            self._failed = True
            self._retry_in_ms = RETRY_DELAY_MS
        except peer_calls.CallInterruptedError, MeshError:
            # Shutting down, or the local broker failed. The next iteration must check again.
            self._checked_at_ms = None

    def reschedule_for_crl_retry(self, result: IterationResult) -> IterationResult:
        """Move the next iteration earlier if a CRL check was postponed or has to be retried.

        Otherwise a revocation would reach the files and services a full period late.
        """
        if self._retry_in_ms is None:
            return result
        in_ms = self._retry_in_ms if result.next_in_ms is None else result.next_in_ms
        return replace(result, next_in_ms=min(in_ms, self._retry_in_ms))

    def _is_crl_check_due(self, version: BundleVersion) -> bool:
        now_ms = boottime_ms()
        changed = version != self._checked_version or self._peers.rejected_as_revoked
        interval_ms = CHANGED_INTERVAL_MS if changed else CHECK_INTERVAL_MS
        if self._failed:
            interval_ms = RETRY_DELAY_MS
        if self._checked_at_ms is not None and now_ms - self._checked_at_ms < interval_ms:
            soon = changed or self._failed
            self._retry_in_ms = self._checked_at_ms + interval_ms - now_ms if soon else None
            return False
        self._checked_at_ms = now_ms
        self._checked_version = version
        return True

    def _sync_crls(self, ctx: WorkerContext, node: NodeView) -> None:
        trust = _fetch_from_broker(ctx)
        with suppress(MeshError):  # the CRL matters more
            _write_revoked_holders(ctx)
        changed = (
            self._fetched_version != _get_trust_bundle_version(node)
            or self._peers.rejected_as_revoked
        )
        self._peers.rejected_as_revoked = False
        needs_fetch = (
            changed
            or crl_needs_refresh(trust, self._wall())
            or self._does_crl_expire_before_own_cert(trust, node)
        )
        # A primary that has lost its database may have been replaced without knowing it.
        signs_own = node.role == "primary" and not (node.storage and node.phase == "pending")
        if needs_fetch and not signs_own:
            try:
                trust = self._fetch_crls_from_any_source(ctx, node, trust)
            finally:
                # Write the current CRLs even if the fetch failed.
                write_ca_and_crl_pem_files(
                    ctx.paths.trust, trust, _load_other_trusted_root_pems(ctx)
                )
            self._fetched_version = _get_trust_bundle_version(node)
        write_ca_and_crl_pem_files(ctx.paths.trust, trust, _load_other_trusted_root_pems(ctx))

    def _does_crl_expire_before_own_cert(
        self, trust: wire.CACertificatesAndCRLsReply, node: NodeView
    ) -> bool:
        """Return whether to fetch a new CRL because the stored one expires too early.

        That is the case if it expires before this node's certificate, which happens after the
        certificate lifetime was increased. Requests are rate limited.
        """
        if trust.next_update is None or node.expires_at is None:
            return False
        now_ms = boottime_ms()
        requested_recently = (
            self._longer_requested_at_ms is not None
            and now_ms - self._longer_requested_at_ms < SHORT_CRL_INTERVAL_MS
        )
        if requested_recently or trust.next_update >= node.expires_at:
            return False
        self._longer_requested_at_ms = now_ms
        return True

    def _fetch_crls_from_any_source(
        self, ctx: WorkerContext, node: NodeView, current: wire.CACertificatesAndCRLsReply
    ) -> wire.CACertificatesAndCRLsReply:
        """Fetch CRLs from the first CA node that answers; return the CA certificates and CRLs.

        The primary is tried first.
        """
        primary = node.mesh.primary if node.mesh else None
        use_mesh_port = self._port == "mesh"
        candidates = [
            source
            for source in list_sync_source_nodes(node, primary)
            if use_mesh_port or source.enroll_port
        ]
        first_error: peer_calls.PeerCallError | None = None
        for source in candidates:
            try:
                return self._fetch_and_install_crls(ctx, source, current)
            except peer_calls.PeerCallError as error:
                first_error = first_error or error
        raise first_error or peer_calls.PeerCallError(
            "primary", "no key holder has a known enrollment port"
        )

    def _fetch_and_install_crls(
        self, ctx: WorkerContext, source: NodeEndpoint, current: wire.CACertificatesAndCRLsReply
    ) -> wire.CACertificatesAndCRLsReply:
        data = self._peers.call(ctx, source, partial(_fetch_crls, source, self._port))
        if not 0 < len(data) <= wire.CRLS_BYTES_MAX:
            raise peer_calls.PeerCallError(
                source.host, f"{INVALID_RESPONSE}: unexpected CRL size of {len(data)} bytes"
            )
        answer = _install_crls(ctx, source, data)
        self._peers.log_recovery(LOG_TOPIC, source.host)
        if not answer.changed:
            return current
        log(EventName.CRL_PUBLISHED, source=source.host, number=answer.crl_number)
        return _fetch_from_broker(ctx)


def _fetch_from_broker(ctx: WorkerContext) -> wire.CACertificatesAndCRLsReply:
    """Get the CA certificates and CRLs from the broker, fetching large CRLs in chunks."""
    assembler = CRLAssembler(
        ctx.ask(wire.GetCACertificatesAndCRLs(), wire.CACertificatesAndCRLsReply)
    )
    while (request := assembler.next_chunk_request) is not None:
        assembler.add_chunk(ctx.ask(request, wire.CRLChunk))
    return assembler.build_reply_with_reassembled_crls()


def _write_revoked_holders(ctx: WorkerContext) -> None:
    """Call this before writing the CRL, whose change makes TLS clients verify servers again."""
    holders = ctx.ask(GetRevokedHolders(), RevokedHolders)
    file = ctx.paths.trust / HOLDERS_FILE
    if holders != NO_HOLDERS or path_checks.exists(file):
        _write_if_changed(file, msgspec.json.encode(holders).decode())


def _install_crls(ctx: WorkerContext, source: NodeEndpoint, data: bytes) -> wire.CRLInstalled:
    """Send CRLs to the broker, in chunks if needed. Raises like `submit_peer_data_to_broker`."""
    offset = 0
    while True:
        part = data[offset : offset + PART_BYTES]
        more = len(data) > offset + PART_BYTES
        request = wire.InstallCRL(part, source.host, offset, more)
        answer = peer_calls.submit_peer_data_to_broker(
            ctx, source, request, wire.CRLInstalled, peer_calls.SHORT_TIMEOUT_MS
        )
        if not more:
            return answer
        offset += PART_BYTES


def crl_needs_refresh(trust: wire.CACertificatesAndCRLsReply, now: UnixSeconds) -> bool:
    """Return whether the CRL is missing or past half of its validity period."""
    if trust.this_update is None or trust.next_update is None:
        return True
    return now >= (trust.this_update + trust.next_update) // 2


def write_ca_and_crl_pem_files(
    directory: Path, trust: wire.CACertificatesAndCRLsReply, other_roots: tuple[str, ...] = ()
) -> bool:
    """Update the trust files where they differ. Return whether the CRLs changed.

    Caddy 2.6 reads only the first certificate of a file, so `other-root.pem` repeats the other CA's
    root during a rollover. It has this CA's root otherwise, so that a configuration can always
    name it.

    The files have mode 0600 in a private directory. Other users get a copy with `certmesh ca
    export`.

    Args:
        directory: Created if it does not exist.
        trust: The certificates and CRLs that the broker has verified.
        other_roots: Additional PEM roots to trust during a CA rollover.

    Raises:
        OSError: Writing failed. The old files are unchanged.
    """
    if not trust.issuing:
        return False
    root = encode_certificate_pem(trust.root)
    chain = encode_certificate_pem(trust.issuing) + root
    _write_if_changed(directory / OTHER_ROOT_FILE, other_roots[0] if other_roots else root)
    # A client may present its certificate without the intermediate.
    retiring = encode_certificate_pem(trust.retiring_issuing) if trust.retiring_issuing else ""
    _write_if_changed(directory / CA_FILE, chain + "".join(other_roots) + retiring)
    if not trust.crl:
        return False
    crls = (trust.crl, trust.root_crl, *trust.other_lists)
    return _write_if_changed(
        directory / CRL_FILE, "".join(encode_crl_pem(der) for der in crls if der)
    )


def _write_if_changed(path: Path, text: str) -> bool:
    content = text.encode("ascii")
    try:
        if path.read_bytes() == content:
            return False
    except FileNotFoundError:
        pass
    # Not on every check: setting the mode rewrites the inode even if it stays the same.
    remove_stale_temp_files(ensure_private_directory(path.parent))
    write_atomic(path, content)
    return True


def _load_other_trusted_root_pems(ctx: WorkerContext) -> tuple[str, ...]:
    membership = load_membership(ctx.paths)
    return membership.other_roots if membership is not None else ()


def _get_trust_bundle_version(node: NodeView) -> BundleVersion:
    return (node.bundle_term, node.bundle_sequence)


def _fetch_crls(source: NodeEndpoint, port: Port, session: PeerSessionProtocol) -> bytes:
    return session.fetch(
        source, enroll_routes.CRL_PEM.path, port=port, bytes_max=wire.CRLS_BYTES_MAX
    )
