"""Find out whether this key holder was replaced by a restored CA, and tell the one it replaced.

The old machine and the restored one have the same name and no journal in common, so they do not
probe each other. They meet in two ways, both on the enrollment port:

- A key holder asks the members that do not call it for their trust bundles, because they may
  follow a restored CA. A primary that was away does so before it serves again.
- The two machines exchange their bundles. This also works if every member still follows the old
  machine, or if there is none. The restored CA introduces itself to a standby in the same way,
  and a successor that a reclaim has displaced hands over its revocations.

`cluster.failover.fencing` has what the old machine does then, and
`cluster.failover.replaced_machines` what the restored CA does.
"""

from collections.abc import Iterable
from itertools import islice

from broker.common.errors import ThrottledError
from broker.common.units import Millis
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.authority.signing.trust import verify_trust_bundle_from_peer
from broker.server.cluster.failover import displaced, fencing, lost_revocations, replaced_machines
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.lockout import get_source_lockout_key
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.engine.node.state import NodeState
from broker.server.rules.failover_election.phases import Phase
from broker.wire.cluster.backup import (
    OFFER_BYTES_MAX,
    OfferTrustBundle,
    PostRestoreBundleQueryPlan,
    PostRestoreMemberToQuery,
    SubmitBundleFetchedAfterRestore,
)
from broker.wire.events import RosterSyncRequested
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.node import NodeEndpoint

FAST_PERIOD_MS = 10_000
SLOW_PERIOD_MS = 60_000
BOOTING_MS = 300_000
"""After a power cut, the other hosts take up to this long to start."""
POLLED_MAX = 4
POLLED_AT_START_MAX = 16
CANDIDATES_MAX = 200
START_WAIT_GRACE_DIVISOR = 3
"""The wait for the first answers must end well before a standby takes over."""
SOURCE_OFFER_QUOTA = RateQuota(4, 2_000)
OFFER_QUOTA = RateQuota(32, 100)


def hold_until_first_answers(failover: FailoverState) -> None:
    """At broker start, keep a primary that was away from serving until it has asked its members."""
    node = failover.node
    is_pending = node.election is not None and node.election.phase is Phase.PENDING
    if is_pending and not node.ledger.is_shared and not node.hold_reason():
        node.set_asking_members(is_asking=bool(_list_silent_members(node, frozenset())))


def plan(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Choose the hosts to ask, if a round is due."""
    node = failover.node
    poll = failover.replacement_poll
    wait_ms = failover.settings.failover.grace.ms // START_WAIT_GRACE_DIVISOR
    if now_ms - failover.core.started_ms >= wait_ms:
        node.set_asking_members(is_asking=False)
    if _list_rejecting_standbys(node):  # it might still follow the machine that was replaced
        poll.next_ms = min(poll.next_ms, poll.earliest_ms)
    if node.election is None or node.role == "member" or now_ms < poll.next_ms:
        return
    poll.next_ms = poll.earliest_ms = Millis(now_ms + FAST_PERIOD_MS)
    poll.due = ()
    contacts = node.election.contacts.list_recently_contacted_hosts(now_ms)
    if node.hold_reason() or failover.overruled or _follows_key_holder(node, contacts):
        return
    machines = [
        *_list_successors(node),
        *replaced_machines.list_queries(failover),
        *_list_rejecting_standbys(node),
    ]
    members = _list_silent_members(node, contacts)
    if _is_routine(failover, contacts, now_ms, has_machines=bool(machines)):
        poll.next_ms = Millis(now_ms + SLOW_PERIOD_MS)
    count = POLLED_AT_START_MAX if node.is_asking_members else POLLED_MAX
    first = poll.members_asked % max(1, len(members))
    poll.members_asked += count
    poll.due = (*(members[first:] + members[:first])[:count], *machines)
    if poll.due:
        batch.publish(RosterSyncRequested())


def _follows_key_holder(node: NodeState, contacts: frozenset[str]) -> bool:
    """Return whether this is a standby that another key holder would tell of its revocation."""
    has_contact = not contacts.isdisjoint(node.get_other_key_holder_endpoints())
    return node.role == "standby" and has_contact and not node.fenced_by


def _is_routine(
    failover: FailoverState, contacts: frozenset[str], now_ms: Millis, *, has_machines: bool
) -> bool:
    """Return whether nothing suggests a second CA but that some member is switched off."""
    node = failover.node
    if not node.is_active_primary:
        return False
    if contacts:
        return True
    is_booting = now_ms - failover.core.started_ms < BOOTING_MS
    return not (is_booting or has_machines or node.get_other_key_holder_endpoints())


def _list_silent_members(
    node: NodeState, contacts: frozenset[str]
) -> list[PostRestoreMemberToQuery]:
    known: Iterable[str] = node.presence.ids()
    if node.restored_at() is not None:  # the backup may predate a member's first heartbeat
        known = dict(node.ledger.list_active_members_page("", CANDIDATES_MAX))
    listening = (one for one in known if one not in node.presence.timer_ids)
    rows = filter(None, map(node.ledger.member, islice(listening, CANDIDATES_MAX)))
    return [
        _build_query(row.endpoint)
        for row in rows
        if (row.state, row.role) == ("active", "member")
        and row.host not in contacts
        and row.endpoint.addresses
        and row.endpoint.enroll_port
    ]


def _list_successors(node: NodeState) -> list[PostRestoreMemberToQuery]:
    """On a replaced machine, return the key holders of the mesh that went on without it."""
    body = fencing.read_bundle(node)
    holders = body.key_holders[:POLLED_MAX] if body else ()
    return [_build_query(holder.endpoint, holder.member_id) for holder in holders]


def _list_rejecting_standbys(node: NodeState) -> list[PostRestoreMemberToQuery]:
    """On a restored CA, return the standbys that turn it away, as they do not know its identity."""
    rejecting = {probe.host for probe in node.mesh_view.probe_results if probe.refusal}
    if not rejecting or not node.is_active_primary or node.restored_at() is None:
        return []
    holders = (h for h in node.list_other_ca_key_holders() if h.endpoint.host in rejecting)
    return [_build_query(holder.endpoint, holder.member_id) for holder in holders]


def _build_query(endpoint: NodeEndpoint, member_id: str = "") -> PostRestoreMemberToQuery:
    return PostRestoreMemberToQuery(
        endpoint.host, endpoint.addresses, endpoint.enroll_port, endpoint.server_name, member_id
    )


def take_round(failover: FailoverState, batch: Batch, caller: Caller) -> PostRestoreBundleQueryPlan:
    """Hand the planned round to the worker."""
    poll = failover.replacement_poll
    due = poll.due
    poll.due = ()
    poll.asked = frozenset(query.host for query in due if not query.member_id)
    offer = b""
    if any(query.member_id for query in due):
        offer, _ = get_or_sign_trust_bundle(failover.authority, batch, caller.now)
    return PostRestoreBundleQueryPlan(
        due,
        offer if len(offer) <= OFFER_BYTES_MAX else b"",
        is_routine=not failover.node.is_asking_members,
        expects_silence=True,
    )


def record_answer(
    failover: FailoverState,
    batch: Batch,
    answer: SubmitBundleFetchedAfterRestore,
    body: TrustBundleContents | None,
    caller: Caller,
) -> bool:
    """Process a host's verified bundle, or its silence. Return whether this poll asked for it."""
    node = failover.node
    poll = failover.replacement_poll
    if not answer.member_id and answer.host not in poll.asked:
        return False
    if answer.member_id and not node.fenced_by:
        replaced_machines.record_answer(failover, answer, body, caller.now_ms)
        return True
    if answer.member_id:
        fencing.record_successor_answer(failover, answer, body, caller.now_ms)
    if body is not None:
        fencing.record_bundle(failover, batch, answer.host, (answer.bundle, body), caller.now_ms)
        replaced_machines.record_leads(failover, body)
    if not answer.member_id:
        poll.asked -= {answer.host}
        if not poll.asked:
            node.set_asking_members(is_asking=False)
    return True


def record_offer(
    failover: FailoverState, batch: Batch, caller: Caller, request: OfferTrustBundle
) -> bool:
    """Take note of another machine's trust bundle, and return whether to install it.

    Raises:
        BundleRejectedError: The bundle is not signed by this mesh's CA.
        ThrottledError: Too many bundles were offered.
    """
    node = failover.node
    if node.role not in {"primary", "standby"} or node.hold_reason():
        return False
    _take_from_quota(failover, caller, request.source)
    body = verify_trust_bundle_from_peer(failover.authority, request.bundle, caller.now)
    replaced_machines.record_leads(failover, body, request.source)
    if _could_be_forged(node):
        return False
    if node.is_active_primary and displaced.has_signed(node, body):
        lost_revocations.apply_bundle(failover, batch, caller.now, body.head.primary, body)
        return False
    fencing.record_bundle(failover, batch, body.head.primary, (request.bundle, body), caller.now_ms)
    return _introduces_restored_primary(node, body)


def _introduces_restored_primary(node: NodeState, body: TrustBundleContents) -> bool:
    """Return whether a later bundle keeps this node as a key holder, beside an unknown one."""
    assert node.membership is not None
    own_id = node.membership.member_id
    installed = node.mesh_view.bundle
    if node.ledger.is_shared or body.head.term <= (installed.head.term if installed else 0):
        return False
    is_listed = any(holder.member_id == own_id for holder in body.key_holders)
    return is_listed and any(node.ledger.member(h.member_id) is None for h in body.key_holders)


def _take_from_quota(failover: FailoverState, caller: Caller, source: str) -> None:
    quotas = ((get_source_lockout_key(source), SOURCE_OFFER_QUOTA), ("", OFFER_QUOTA))
    for key, quota in quotas:
        if not failover.core.write_limiter.try_acquire(("offer", key), caller.now_ms, quota):
            raise ThrottledError("too many bundles were offered", retry_after_ms=quota.every_ms)


def _could_be_forged(node: NodeState) -> bool:
    """Return whether a thief may have the key of a trusted CA, and could use it to stop this one.

    Anyone can offer a bundle. The members' bundles still count, because TLS proves their source.
    """
    thefts = node.ledger.list_open_thefts()
    return node.rollover() is not None or any(not row.step for row in thefts)
