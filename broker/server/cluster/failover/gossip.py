"""Sign, verify and relay leader heartbeats and journal heads.

A statement is trusted because of its signature, regardless of which node delivered it. An invalid
one is dropped without affecting the rest of the message, and is logged at most once a minute per
sender.
"""

from broker.common.clock import boottime_ms
from broker.common.errors import ClaimRejectedError, MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.signing.trust import list_trusted_issuing_certs
from broker.server.cluster.failover.state import FailoverState, GossipState
from broker.server.rules.failover_election.inputs import JournalTermAndSequence, PeerObservation
from broker.server.rules.pki.signed_statements import StatementVerifier, sign_leader_heartbeat
from broker.server.rules.pki.signed_statements import sign_journal_head as sign_head
from broker.wire.cluster import signed_statements as wire

REJECTION_LOG_INTERVAL_MS = 60_000


def verify_peer_heartbeats_and_journal_head(
    failover: FailoverState,
    now_ms: Millis,
    sender: str,
    gossip: wire.SignedStatementGossip,
    claim: wire.KeyHolderRoleReport | None = None,
) -> PeerObservation:
    """Verify the signed heartbeats and journal head in a peer's message, for the election.

    A journal head that is newer than the known one is stored for relaying.
    """
    verifier = _get_ca_statement_verifier(failover)
    if verifier is None:
        return PeerObservation(sender, claim=claim)
    beats = []
    for signed in gossip.beats:
        try:
            beats.append(verifier.verify_leader_heartbeat(signed))
        except ClaimRejectedError as error:
            _log_rejected_signed_statement(failover, sender, now_ms, error)
    head = _verify_and_store_peer_journal_head(failover, verifier, gossip.head, sender, now_ms)
    return PeerObservation(sender, tuple(beats), head, claim)


def verify_journal_head(
    failover: FailoverState, signed: wire.SignedJournalHead
) -> wire.JournalHeadPosition:
    """Verify a signed journal head, or raise `ClaimRejectedError`."""
    verifier = _get_ca_statement_verifier(failover)
    if verifier is None:
        raise ClaimRejectedError(
            "cannot verify the journal head: this host has no issuing certificate"
        )
    return verifier.verify_journal_head(signed).head


def verify_signed_member_name(
    failover: FailoverState, signed: wire.SignedMemberName
) -> wire.MemberNameStatement:
    """Verify a signed statement of a member's name, or raise `ClaimRejectedError`."""
    verifier = _get_ca_statement_verifier(failover)
    if verifier is None:
        raise ClaimRejectedError(
            "cannot verify the signed name: this host has no issuing certificate"
        )
    return verifier.verify_host_name_statement(signed)


def verify_signed_renewal_authorization(
    failover: FailoverState, signed: wire.SignedRenewalAuthorization
) -> wire.RenewalAuthorization:
    """Verify the CA's signature on a renewal authorization, or raise `ClaimRejectedError`.

    Expiry is not checked.
    """
    verifier = _get_ca_statement_verifier(failover)
    if verifier is None:
        raise ClaimRejectedError("cannot verify the mandate: this host has no issuing certificate")
    return verifier.verify_renewal_authorization(signed)


def store_signed_heartbeats(failover: FailoverState, gossip: wire.SignedStatementGossip) -> None:
    """Store the signed form of the heartbeats that the election accepted, for relaying."""
    verifier = failover.gossip.verifier
    election = failover.node.election
    state = failover.gossip
    if verifier is None or election is None:
        return
    for signed in gossip.beats:
        try:
            beat = verifier.verify_leader_heartbeat(signed)
        except ClaimRejectedError:
            continue
        if election.beats.get(beat.primary) == beat:
            state.signed[beat.primary] = signed
    for host in [host for host in state.signed if host not in election.beats]:
        del state.signed[host]


def build_outgoing_gossip(
    failover: FailoverState, now_ms: Millis, now: UnixSeconds
) -> wire.SignedStatementGossip:
    """Return the newest signed heartbeats and journal head to send to another node."""
    if failover.node.is_active_primary and failover.authority.keys.issuer is not None:
        sign_newest_replicated_journal_head(failover, now_ms, now)
    return wire.SignedStatementGossip(
        beats=_list_signed_heartbeats_to_relay(failover), head=failover.gossip.head
    )


def _list_signed_heartbeats_to_relay(
    failover: FailoverState,
) -> tuple[wire.SignedPrimaryHeartbeat, ...]:
    """Return this node's own leader heartbeat, then other primaries', newest term first."""
    election = failover.node.election
    signed = failover.gossip.signed
    if election is None:
        return ()

    def relay_priority(host: str) -> tuple[bool, int]:
        beat = election.beats.get(host)
        return host == failover.node.host, beat.term if beat is not None else 0

    chosen = sorted(signed, key=relay_priority, reverse=True)[: wire.GOSSIP_BEATS_MAX]
    return tuple(signed[host] for host in chosen)


def sign_next_leader_heartbeat(
    failover: FailoverState, *, left: bool = False, successor: str = ""
) -> wire.PrimaryHeartbeat:
    """Sign and store this primary's next leader heartbeat."""
    node = failover.node
    issuer = failover.authority.keys.issuer
    election = node.election
    membership = node.membership
    assert issuer is not None
    assert election is not None
    assert membership is not None
    failover.gossip.number += 1
    beat = wire.PrimaryHeartbeat(
        mesh_id=membership.mesh_id,
        primary=node.host,
        term=election.term,
        number=(failover.core.boot << wire.BOOT_BITS) + failover.gossip.number,
        left=left,
        successor=successor,
        lasted_ms=max(0, boottime_ms() - failover.core.started_ms),
    )
    failover.gossip.signed[node.host] = sign_leader_heartbeat(issuer, beat)
    election.record_own_heartbeat(beat)
    return beat


def sign_newest_replicated_journal_head(
    failover: FailoverState, now_ms: Millis, now: UnixSeconds
) -> None:
    """Sign the position of the newest safely stored journal entry, if not yet announced.

    While standbys are replicating, only a head that is durable on one of them is published.
    Otherwise the loss of this disk would block every standby from taking over.
    """
    sequence = get_newest_replicated_sequence(failover, now_ms)
    published = (sequence, failover.ledger.committed_head.hash)
    if not sequence or published == failover.gossip.published:
        return
    failover.gossip.published = published
    sequence = failover.ledger.skip_backup_rows(sequence)
    position = failover.ledger.get_position_at_sequence(sequence)
    rows = failover.ledger.list_audit_rows(sequence - 1, 1)
    version = JournalTermAndSequence(rows[0].term, position.sequence)
    if version <= failover.gossip.head_version and failover.gossip.head is not None:
        return
    failover.gossip.head = sign_journal_head(
        failover,
        wire.JournalHeadPosition(
            version.term, position.sequence, position.hash, failover.node.host, now
        ),
    )
    failover.gossip.head_version = version


def sign_journal_head(
    failover: FailoverState, head: wire.JournalHeadPosition
) -> wire.SignedJournalHead:
    """Sign a statement that this journal contains the entry identified by `head`."""
    assert failover.authority.keys.issuer is not None
    assert failover.node.membership is not None
    return sign_head(
        failover.authority.keys.issuer,
        wire.JournalHeadStatement(failover.node.membership.mesh_id, head),
    )


def get_newest_replicated_sequence(failover: FailoverState, now_ms: Millis) -> int:
    """Return the newest journal sequence number durable on a live standby, else the local one."""
    node = failover.node
    local_sequence = failover.ledger.committed_head.sequence
    followers = node.followers
    if followers is None or failover.ledger.is_shared:
        return local_sequence
    since_ms = Millis(now_ms - failover.settings.failover.grace.ms)
    assert node.election is not None
    contacts = node.election.contacts
    standbys = node.get_other_key_holder_endpoints()
    expected = any(contacts.has_contact_since(host, since_ms) for host in standbys)
    return min(
        local_sequence,
        followers.get_highest_publishable_sequence(
            local_sequence, now_ms, standbys, expected=expected
        ),
    )


def _get_ca_statement_verifier(failover: FailoverState) -> StatementVerifier | None:
    """Return a cached verifier for statements signed by the mesh's issuing CAs.

    Their certificates come from the CA key directory, the journal and the trust bundle.
    """
    state = failover.gossip
    membership = failover.node.membership
    if membership is None:
        return None
    issuing = list_trusted_issuing_certs(failover.authority)
    if not issuing:
        return None
    if state.verifier is None or issuing != state.issuing:
        statements = StatementVerifier(issuing[0], membership.mesh_id, *issuing[1:])
        state.verifier = statements
        state.issuing = issuing
        _drop_signed_by_retired_keys(state, statements)
    return state.verifier


def _drop_signed_by_retired_keys(state: GossipState, verifier: StatementVerifier) -> None:
    """Stop relaying statements that no longer verify, which every other node would reject."""
    for host, signed in list(state.signed.items()):
        try:
            verifier.verify_leader_heartbeat(signed)
        except ClaimRejectedError:
            del state.signed[host]
    try:
        if state.head is not None:
            verifier.verify_journal_head(state.head)
    except ClaimRejectedError:
        state.head = None
        state.published = (0, "")


def _verify_and_store_peer_journal_head(
    failover: FailoverState,
    verifier: StatementVerifier,
    signed: wire.SignedJournalHead | None,
    sender: str,
    now_ms: Millis,
) -> JournalTermAndSequence | None:
    if signed is None:
        return None
    try:
        head = verifier.verify_journal_head(signed).head
    except ClaimRejectedError as error:
        _log_rejected_signed_statement(failover, sender, now_ms, error)
        return None
    version = JournalTermAndSequence(head.term, head.sequence)
    state = failover.gossip
    if version > state.head_version and not failover.node.is_active_primary:
        state.head = signed
        state.head_version = version
    return version


def _log_rejected_signed_statement(
    failover: FailoverState, sender: str, now_ms: Millis, error: MeshError
) -> None:
    if failover.core.error_throttle.allow(("claim", sender), now_ms, REJECTION_LOG_INTERVAL_MS):
        log(EventName.CLAIM_REJECTED, sender=sender, detail=error.detail)
