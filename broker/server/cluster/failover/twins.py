"""Keep two machines that run as one key holder, from copies of one disk, from being two CAs.

Such twins find each other through `cluster.failover.twin_search`, and exchange reports over mutual
TLS. Invariants:

- Exactly one of them yields. It is then held: it signs nothing, and talks only to its twin.
- A held machine announces no name, and its sites admit only those whom its twin lists.
- Only an operator ends a hold. It outlasts restarts and the other machine's silence.
- Each adopts the revocations in the other's trust bundle, so either can be discarded.
- A node's own call, which may reach it at a second address or after a restart, is never a twin's.
"""

import hashlib
from contextlib import suppress

from msgspec.structs import replace

from broker.common.errors import (
    BundleRejectedError,
    CALockedError,
    MalformedMessageError,
    NotAMemberError,
    WithheldError,
)
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.authority.signing.trust import verify_trust_bundle_from_peer
from broker.server.cluster.failover import lost_revocations, twin_search
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.failover.takeover import apply_election_effects, promote_to_primary
from broker.server.cluster.failover.twin_state import Contact, Hold, Location
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.held_copy import HeldLists
from broker.server.engine.node.logic.revocations import RevocationEvidence
from broker.server.engine.peers import peer_auth
from broker.server.rules.failover_election import twin_precedence
from broker.server.rules.failover_election.phases import PromoteEffect
from broker.wire.base import Ack
from broker.wire.cluster import twins as wire
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.events import BundleChanged, RoleChanged
from broker.wire.hosts.roster import AuthenticatedPeer, TrustBundleContents
from broker.wire.ids import Service
from broker.wire.journal.records.failover import TWIN_CAUSE
from broker.wire.revocation.reports import PROOF_BYTES_MAX
from broker.wire.revocation.site_lists import SealedLists


def get_hold(failover: FailoverState) -> Hold | None:
    """Return this key holder's hold, if it has yielded to a twin."""
    node = failover.node
    record = failover.twins.record
    if record.hold is None or node.membership is None or node.role == "member":
        return None
    return record.hold if record.member_id == node.membership.member_id else None


def explain_hold(failover: FailoverState) -> str:
    """Return why this node must not act as a key holder, or ""."""
    hold = get_hold(failover)
    if hold is None:
        return ""
    return f"held, because the machine at {hold.location.address} runs as {failover.node.host} too"


def get_held_lists(failover: FailoverState, now_ms: Millis) -> HeldLists | None:
    """Return the lists that replace this node's own, or None if it is not held.

    Withdrawals would not be enough, because the twin cannot withdraw an entry that it never had.
    """
    if get_hold(failover) is None:
        return None
    for twin in reversed(failover.twins.list_running(now_ms)):
        if twin.lists is not None and not twin.is_silent and not twin.report.standing.is_held:
            return HeldLists(twin.adopted, twin.lists)
    return HeldLists()


def resume(failover: FailoverState, now_ms: Millis) -> None:
    """At broker start, before the first election step, start the search and apply a stored hold."""
    twin_search.load(failover)
    if failover.node.election is not None and (reason := explain_hold(failover)):
        failover.node.election.suspend(reason, now_ms)  # its last phase may not have been stored


def is_undecided(failover: FailoverState) -> bool:
    """Return whether this node is held, or may be once the outstanding calls are answered."""
    return bool(explain_hold(failover) or twin_search.explain_wait(failover))


def plan_search(failover: FailoverState, batch: Batch, caller: Caller) -> wire.TwinSearch | None:
    """Return the calls that the failover worker must make, if any."""
    endpoints = twin_search.list_due(failover, caller.now_ms)
    if not endpoints:
        return None
    readers = [contact.report for contact in failover.twins.list_running(caller.now_ms)]
    return wire.TwinSearch(endpoints, _build_report(failover, batch, caller, readers))


@handler(by=Service.GATEWAY)
def answer_twin_probe(
    failover: FailoverState, batch: Batch, caller: Caller, request: wire.TwinProbe
) -> wire.TwinAnswer:
    """Exchange reports with a machine that has this node's identity.

    Raises:
        NotAMemberError: The caller is another host, or this node is not a key holder.
        RevokedError: The caller's certificate was revoked.
    """
    node = failover.node
    peer = request.peer
    report = request.report
    peer_auth.reject_revoked_peer(node, batch, caller, peer)
    is_own_identity = node.membership is not None and peer.member_id == node.membership.member_id
    if not is_own_identity or not twin_search.is_enabled(failover):
        raise NotAMemberError(f"{peer.host} is not a copy of the key holder {node.host}")
    # A call that this node made before a restart cannot name its present instance.
    if failover.twins.instance in report.heard and not _could_be_forged(failover, peer):
        _record_report(failover, batch, caller, Location(peer.address, report.mesh_port), report)
    return wire.TwinAnswer(_build_report(failover, batch, caller, [report]))


@handler(by=Service.FAILOVER)
def record_twin_answer(
    failover: FailoverState, batch: Batch, caller: Caller, request: wire.ReportTwinAnswer
) -> Ack:
    """Process the result of one call of a `TwinSearch`."""
    if request.instance != failover.twins.instance:
        return Ack()  # the answer may be this node's own, from before a restart
    location = Location(request.address, request.mesh_port)
    for instance, contact in failover.twins.contacts.items():
        if contact.location == location:  # until its next report, which may be this answer
            failover.twins.contacts[instance] = contact._replace(is_silent=True)
    if request.report is not None and twin_search.is_enabled(failover):
        _record_report(failover, batch, caller, location, request.report)
    twin_search.record_call(failover, location, caller.now_ms)
    return Ack()


def release(
    failover: FailoverState, batch: Batch, caller: Caller, request: PromoteNode
) -> PromotionAnswer:
    """End the hold at an operator's word. The twin yields when it next hears from this machine.

    Raises:
        WithheldError: The request is not forced.
        CALockedError: The CA key is locked.
    """
    node = failover.node
    record = failover.twins.record
    hold = get_hold(failover)
    assert hold is not None
    lost = f"what the machine at {hold.location.address} has recorded, except its revocations"
    if not request.force:
        raise WithheldError(
            f"{node.host} is {explain_hold(failover)}",
            hint=t"to use this machine instead, and lose {lost}: "
            t"{Command('certmesh standby promote --force')}",
        )
    if not node.is_ca_unlocked():
        raise CALockedError.on_host(node.host)
    detail = f"this machine replaces the one at {hold.location.address} as {node.host}"
    if request.dry_run:
        return PromotionAnswer("would", max(node.term, hold.term) + 1, detail)
    former = tuple(dict.fromkeys((hold.location, *record.former)))[: twin_search.LOCATIONS_MAX]
    choices = max(record.choices, hold.choices) + 1
    batch.on_rollback.append(lambda: twin_search.save(failover, record))
    twin_search.save(failover, replace(record, hold=None, former=former, choices=choices))
    if hold.is_primary and _may_start_term(failover):
        evidence = f"{detail}, as requested by {request.operator}"
        _start_term(failover, batch, hold.term, evidence, caller.now_ms)
    batch.publish(RoleChanged(node.role, node.term))
    return PromotionAnswer("promoted" if node.is_active_primary else "released", node.term, detail)


def has_adopted_own_bundle(failover: FailoverState, twin: wire.TwinReport) -> bool:
    """Return whether a twin has all the revocations in this node's trust bundle."""
    raw = failover.node.mesh_view.bundle_bytes
    return not raw or _hash(raw) in twin.adopted


def _build_report(
    failover: FailoverState, batch: Batch, caller: Caller, readers: list[wire.TwinReport]
) -> wire.TwinReport:
    node = failover.node
    head = failover.ledger.head
    assert node.membership is not None
    contacts = failover.twins.list_running(caller.now_ms)
    bundle = node.mesh_view.bundle_bytes
    if readers:
        bundle, _ = get_or_sign_trust_bundle(failover.authority, batch, caller.now)
    is_wanted = any(_hash(bundle) not in reader.adopted for reader in readers)
    return wire.TwinReport(
        member_id=node.membership.member_id,
        standing=_get_standing(failover, caller.now_ms),
        role=node.role,
        mesh_port=twin_search.get_mesh_port(node),
        term=head.term,
        sequence=head.sequence,
        hash=head.hash,
        has_served=failover.gossip.number > 0,
        heard=tuple(contact.report.standing.instance for contact in contacts),
        adopted=tuple(contact.adopted for contact in contacts if contact.adopted),
        bundle=bundle if is_wanted and len(bundle) <= PROOF_BYTES_MAX else b"",
    )


def _get_standing(failover: FailoverState, now_ms: Millis) -> wire.TwinStanding:
    twins = failover.twins
    since_ms = now_ms - failover.settings.failover.grace.ms
    return wire.TwinStanding(
        instance=twins.instance,
        is_held=get_hold(failover) is not None,
        choices=twins.record.choices,
        has_members=any(at_ms > since_ms for at_ms in failover.member_contacts.callers.values()),
        moves=twins.record.moves,
        moved_s=(now_ms - twins.moved_ms) // 1000 if twins.record.moves else 0,
        running_s=(now_ms - failover.core.started_ms) // 1000,
    )


def _record_report(
    failover: FailoverState,
    batch: Batch,
    caller: Caller,
    location: Location,
    report: wire.TwinReport,
) -> None:
    node = failover.node
    twins = failover.twins
    instance = report.standing.instance
    if instance == twins.instance or report.member_id != twins.record.member_id:
        return
    if not twins.list_running(caller.now_ms):
        log(EventName.MEMBER_DOUBLED, host=node.host, addresses=(location.address,))
    twin_search.record_meeting(failover, location)
    known = twins.contacts.get(instance)
    contact = Contact(location, replace(report, bundle=b""), caller.now_ms)
    if known is None:
        batch.publish(RoleChanged(node.role, node.term))  # call again at once, so that it knows too
    else:
        contact = contact._replace(adopted=known.adopted, lists=known.lists)
    # A twin that has restarted has another instance ID, and one with two addresses has only one.
    others = [
        (key, one)
        for key, one in twins.contacts.items()
        if key != instance and one.location != location
    ]
    twins.contacts = dict([*others, (instance, contact)][-wire.TWINS_MAX :])
    if not twin_precedence.must_yield(_get_standing(failover, caller.now_ms), report.standing):
        _supersede(failover, batch, contact, caller.now_ms)
    elif not report.standing.is_held:
        _hold(failover, batch, contact, caller.now_ms)
    if not report.bundle:
        return
    twins.contacts[instance] = contact._replace(lists=None)
    if body := _adopt_revocations(failover, batch, caller, location, report.bundle):
        lists = body.site_lists or SealedLists()
        adopted = contact._replace(adopted=_hash(report.bundle), lists=lists)
        batch.after_commit.append(lambda: twins.contacts.update({instance: adopted}))


def _hold(failover: FailoverState, batch: Batch, twin: Contact, now_ms: Millis) -> None:
    election = failover.node.election
    report = twin.report
    assert election is not None
    if election.is_serving_as_primary:  # the last bundle must have all that was revoked here
        get_or_sign_trust_bundle(failover.authority, batch, batch.now)
    hold = Hold(twin.location, report.standing.choices, report.term, report.role == "primary")
    twin_search.save(failover, replace(failover.twins.record, hold=hold))
    if election.is_serving_as_primary:
        effects = election.suspend(explain_hold(failover), now_ms)
        apply_election_effects(failover, batch, effects, now_ms)


def _supersede(failover: FailoverState, batch: Batch, twin: Contact, now_ms: Millis) -> None:
    """Start a term after the twin's, if it has signed anything that hosts may take as newer.

    They would otherwise ignore this primary, or show it rows that look like proof of a rollback.
    """
    node = failover.node
    ledger = failover.ledger
    report = twin.report
    if report.role != "primary" or report.term < ledger.term or not _may_start_term(failover):
        return
    if not node.is_active_primary and node.get_other_key_holder_endpoints():
        return  # a standby may have taken over from both
    has_own_rows = not ledger.has_journal_entry_including_merged(report.sequence, report.hash)
    if report.has_served or has_own_rows:
        evidence = f"the machine at {twin.location.address} has also run as {node.host}"
        _start_term(failover, batch, report.term, evidence, now_ms)


def _may_start_term(failover: FailoverState) -> bool:
    """With a shared ledger, the twins have one journal, and the lease decides."""
    node = failover.node
    is_ready = node.is_ca_unlocked() and not node.hold_reason() and node.handover is None
    return node.role == "primary" and is_ready and not failover.ledger.is_shared


def _start_term(
    failover: FailoverState, batch: Batch, after: int, evidence: str, now_ms: Millis
) -> None:
    election = failover.node.election
    assert election is not None
    term = max(election.highest_term, after) + 1
    promotion = PromoteEffect(term, TWIN_CAUSE, evidence, election.persisted_state.alone)
    promote_to_primary(failover, batch, promotion, now_ms)


def _adopt_revocations(
    failover: FailoverState, batch: Batch, caller: Caller, source: Location, raw: bytes
) -> TrustBundleContents | None:
    """Adopt the revocations in a twin's trust bundle, and return it if that was possible.

    A standby passes them on to the primary, and a held node applies them when it is promoted.
    """
    node = failover.node
    body = None
    with suppress(BundleRejectedError, MalformedMessageError):  # as after a rollover on one twin
        body = verify_trust_bundle_from_peer(failover.authority, raw, caller.now)
    if body is None:
        return None
    if node.is_active_primary:
        evidence = RevocationEvidence()
        evidence.add_bundle(body)
        twin = f"the machine at {source.address}"
        lost_revocations.apply_missing(failover, batch, caller.now, twin, evidence, will_merge=True)
        batch.publish(BundleChanged(node.get_last_bundle_change_sequence()))
        return body
    own = node.mesh_view.bundle
    if own is None or (node.role == "primary" and get_hold(failover) is None):
        return None
    revocation_memory.keep_dropped_by_bundle(node, batch, (raw, body), own, caller.now)
    return body


def _could_be_forged(failover: FailoverState, peer: AuthenticatedPeer) -> bool:
    """Return whether a thief may have issued the caller's certificate with a trusted CA's key."""
    thefts = failover.ledger.list_open_thefts()
    is_key_suspect = failover.node.rollover() is not None or any(not row.step for row in thefts)
    return is_key_suspect and failover.ledger.certificate(peer.serial) is None


def _hash(bundle: bytes) -> str:
    return hashlib.sha256(bundle).hexdigest()
