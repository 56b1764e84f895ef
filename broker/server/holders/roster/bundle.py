"""Serve, verify and install the trust bundle, which the primary signs and all nodes store."""

from broker.common.errors import BundleRejectedError, BusyError, NoMeshError
from broker.common.sentences import Command
from broker.server.authority.keys.rollover_phases import TrustAnchors
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import bundle, trust
from broker.server.cluster.failover import address_search, fencing, member_queries, replacement_poll
from broker.server.cluster.failover.restore_poll import POLL_RETRY_MS
from broker.server.cluster.failover.takeover import feed_peer_message_to_election
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.endpoints import get_primary_endpoint
from broker.server.engine.node.logic.revocations import RememberedRevocations, is_member_revoked
from broker.server.engine.peers import silent_key_holders
from broker.server.engine.peers.peer_auth import authorize_bundle_reader, reject_revoked_peer
from broker.server.holders.roster.state import RosterState
from broker.server.rules.failover_election.inputs import PeerObservation
from broker.server.rules.pki.authority import compute_sha256_fingerprint, pem_to_der
from broker.server.rules.pki.chain import is_newer_certificate
from broker.wire.cluster.backup import OfferTrustBundle
from broker.wire.cluster.signed_statements import SignedStatementGossip
from broker.wire.events import BundleChanged, RoleChanged
from broker.wire.hosts import enrollment
from broker.wire.hosts import roster as wire
from broker.wire.ids import Service


@handler(by=Service.GATEWAY)
def get_trust_bundle_if_newer(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.GetTrustBundle
) -> wire.TrustBundleReply:
    """Return the newest bundle if it is newer than the caller's.

    A retiring CA's final bundle is served without authentication. It is signed, and a node that
    needs it cannot verify a connection to this node.
    """
    node = roster.node
    if request.handover:
        # Build the bundle first, in case it has not been requested since the CA switch.
        bundle.get_or_sign_trust_bundle(roster.authority, batch, caller.now)
        handover = bundle.load_retiring_ca_last_bundle(roster.authority)
        if handover is None:
            return wire.TrustBundleReply(b"", 0, node.term)
        return wire.TrustBundleReply(
            handover[0], handover[1].bundle_sequence, handover[1].head.term
        )
    if request.peer is not None and node.is_active_primary:
        member = authorize_bundle_reader(node, batch, caller, request.peer)
        version = (request.after_term, request.after)
        member_queries.require_bundle_fetched(roster.failover, batch, member, version, caller.now)
    elif request.peer is not None:
        reject_revoked_peer(node, batch, caller, request.peer)
        if reason := node.hold_reason():
            raise BusyError(f"{node.host} was {reason}", retry_after_ms=POLL_RETRY_MS)
    raw, body = fencing.get_bundle_to_serve(roster.failover, batch, caller.now)
    if body is None:
        return wire.TrustBundleReply(b"", 0, node.term)
    newer = (body.head.term, body.bundle_sequence) > (request.after_term, request.after)
    return wire.TrustBundleReply(raw if newer else b"", body.bundle_sequence, body.head.term)


@handler(by=Service.GATEWAY)
def exchange_trust_bundles(
    roster: RosterState, batch: Batch, caller: Caller, request: OfferTrustBundle
) -> wire.TrustBundleReply:
    """Take another machine's signed bundle, and return this node's; see `replacement_poll`."""
    if replacement_poll.record_offer(roster.failover, batch, caller, request):
        install = wire.InstallTrustBundle(request.bundle, roster.node.host)
        verify_and_install_trust_bundle(roster, batch, caller, install)
    return get_trust_bundle_if_newer(roster, batch, caller, wire.GetTrustBundle())


@handler(by=Service.ROSTER_SYNC)
def verify_and_install_trust_bundle(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.InstallTrustBundle
) -> wire.TrustBundleInstalled:
    """Verify a fetched bundle against the pin and install it if it is newer.

    Raises:
        BundleRejectedError: The bundle has a bad signature, belongs to another mesh or a retired
            CA, is older than the installed one, or has different content under the same version.
    """
    node = roster.node
    membership = node.membership
    if membership is None:
        raise NoMeshError("this host belongs to no mesh")
    body = trust.verify_trust_bundle_from_peer(roster.authority, request.bundle, caller.now)
    if node.role == "member":
        _reject_bundle_from_retired_ca(body, trust.read_from_membership(membership))
    installed = batch.installing or node.mesh_view.bundle
    if installed is not None and not _check_offered_bundle_is_newer(
        installed, body, request.source
    ):
        return wire.TrustBundleInstalled(
            installed.bundle_sequence, installed.head.term, changed=False
        )
    batch.installing = body
    node.mesh_view.keep_unstored_bundle(body)
    # Record the bundle's term: this node may have to take over without ever getting its rows.
    if not roster.ledger.is_offline:
        observation = PeerObservation(request.source, term=body.head.term, is_reply=True)
        feed_peer_message_to_election(
            roster.failover, batch, observation, SignedStatementGossip(), caller.now_ms
        )
    if installed is not None:
        replaced = (roster.ledger.get_local_value(bundle.LOCAL_BUNDLE) or b"", installed)
        revocation_memory.keep_dropped_by_bundle(node, batch, replaced, body, caller.now)
    batch.set_node_local_value(bundle.LOCAL_BUNDLE, request.bundle)
    bundle.store_retiring_ca_last_bundle(roster.authority, batch, body)
    batch.after_commit.append(lambda: activate_trust_bundle(roster, request.bundle, body))
    batch.after_commit.append(
        lambda: trust.sync_trusted_roots_and_notify_workers(
            roster.authority, batch, caller.now_ms, caller.now
        )
    )
    batch.publish(BundleChanged(body.bundle_sequence))
    batch.publish(RoleChanged(node.role, max(node.term, body.head.term)))
    return wire.TrustBundleInstalled(body.bundle_sequence, body.head.term, changed=True)


def _reject_bundle_from_retired_ca(body: wire.TrustBundleContents, anchors: TrustAnchors) -> None:
    """Reject a bundle from a retired CA, even while that CA's certificates are still trusted.

    An attacker with the old key could choose a version so high that it blocks every bundle of the
    current CA, including the one that distrusts the old root. Key holders skip this check and
    follow their journal, whose primary may not know of the switch yet.
    """
    by_pin = {compute_sha256_fingerprint(root): root for root in anchors.others}
    other = by_pin.get(body.pin)
    if other is not None and not is_newer_certificate(other, anchors.pinned):
        raise BundleRejectedError(
            "the bundle is signed by a CA that this host has already replaced",
            hint=t"the primary missed the CA switch; "
            t"{Command('certmesh ca rollover status', on='the primary')}",
        )


def activate_trust_bundle(roster: RosterState, raw: bytes, body: wire.TrustBundleContents) -> None:
    """Make a verified trust bundle the active one, and take the term and primary from it."""
    node = roster.node
    newer_term = body.head.term >= node.term
    is_rebuilt = _revokes_former_signer(body, node.mesh_view.bundle)
    node.mesh_view.bundle = body
    node.mesh_view.bundle_bytes = raw
    if node.mesh_view.newest_bundle is body:
        node.mesh_view.unstored_bundle = None
    node.mesh_view.term = max(node.mesh_view.term, body.head.term)
    if newer_term and (listed := bundle.find_primary_endpoint(body)):
        known = None if is_rebuilt else node.mesh_view.primary
        node.mesh_view.primary = address_search.keep_known_addresses(listed, known)


def _revokes_former_signer(
    body: wire.TrustBundleContents, before: wire.TrustBundleContents | None
) -> bool:
    """Return whether the known addresses are those of a machine that a restore has replaced."""
    holders = before.key_holders if before else ()
    signers = (holder.member_id for holder in holders if holder.role == "primary")
    return any(is_member_revoked(one, body, RememberedRevocations()) for one in signers)


@handler(by=Service.GATEWAY)
def get_public_mesh_info(
    roster: RosterState, _batch: Batch, caller: Caller, _request: enrollment.GetPublicMeshInfo
) -> enrollment.PublicMeshInfoReply:
    """Return the mesh's public information for enrollment."""
    node = roster.node
    membership = node.membership
    if membership is None:
        raise NoMeshError("this host belongs to no mesh")
    mesh = node.get_mesh_row()
    return enrollment.PublicMeshInfoReply(
        mesh_id=membership.mesh_id,
        pin=membership.pin,
        term=node.term,
        open=bool(mesh is not None and node.is_active_primary and mesh.enrollment_open),
        root=pem_to_der(membership.root_pem),
        primary=get_primary_endpoint(node) or membership.primary,
        primary_contact=silent_key_holders.describe_primary_contact(node, caller.now_ms),
        is_stopped=node.is_proven_revoked,
    )


def _check_offered_bundle_is_newer(
    installed: wire.TrustBundleContents, offered: wire.TrustBundleContents, source: str
) -> bool:
    """Return whether the offered trust bundle is newer than the installed one.

    Raises:
        BundleRejectedError: It is older, or has different content under the same version.
    """
    old = wire.get_bundle_version(installed)
    new = wire.get_bundle_version(offered)
    if new < old:
        raise BundleRejectedError(
            f"{source} offered bundle {new}, but this host already has {old}",
            hint="an old copy is being replayed, or the primary was restored from a backup",
        )
    if new == old and _get_comparable_bundle_fields(installed) != _get_comparable_bundle_fields(
        offered
    ):
        raise BundleRejectedError(
            f"{source} offered bundle {new} with different content than the installed one",
            hint=t"two primaries may have signed in the same term; "
            t"{Command('certmesh status', on='each CA host')}",
        )
    return new > old


def _get_comparable_bundle_fields(body: wire.TrustBundleContents) -> tuple[object, ...]:
    return (body.key_holders, body.revoked_serials, body.revoked_members, body.pin, body.roots)
