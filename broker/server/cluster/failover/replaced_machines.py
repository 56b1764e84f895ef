"""On a restored CA, watch for the machines that its restores replaced.

The primary offers its trust bundle, which revokes them, at every address where one may be. Only an
answer with that machine's certificate counts as a sighting. The watch ends with a rollover, after
which the old machine's key is worthless.
"""

from collections.abc import Iterator

from broker.common.clock import wall_clock_s
from broker.common.units import Millis
from broker.server.cluster.failover import displaced
from broker.server.cluster.failover.state import FailoverState, OldMachineContact
from broker.server.engine.node import endpoints
from broker.server.engine.node.logic.revocations import RememberedRevocations, is_member_revoked
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import former_primaries
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MemberRow
from broker.server.rules.policy.rules import ADDRESSES_MAX
from broker.wire.cluster.backup import PostRestoreMemberToQuery, SubmitBundleFetchedAfterRestore
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.journal.records.failover import RESTORE_CAUSE
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)
from broker.wire.node import NodeEndpoint

MACHINES_MAX = 4
MEMBERS_SCANNED_MAX = 200
SIGHTING_LASTS_MS = 150_000
"""Two slow rounds of the poll, and some slack."""


def list_replaced(node: NodeState) -> dict[str, NodeEndpoint]:
    """Return the replaced machines whose CA is still trusted, by member ID."""
    machines = {holder.member_id: holder.endpoint for holder in displaced.list_trusted(node)}
    return machines | {row.member_id: row.endpoint for row in _list_given_up(node.ledger)}


def _list_given_up(ledger: Ledger) -> list[MemberRow]:
    """Return the identities that restores gave up and whose CA is still trusted, latest first."""
    mesh = ledger.mesh()
    running = ledger.rollover()
    assert mesh is not None
    origin = ledger.find_rollover_by_new_root_pin(running.retiring_pin if running else mesh.pin)
    created = origin.sequence if origin else 0
    restores = (
        one.fact.member_id
        for one in reversed(former_primaries.list_successions(ledger))
        if one.fact.cause == RESTORE_CAUSE and one.stamp.sequence > created
    )
    rows = filter(None, map(ledger.member, dict.fromkeys(restores)))
    return [row for row in rows if row.state != "active"][:MACHINES_MAX]


def list_queries(failover: FailoverState) -> list[PostRestoreMemberToQuery]:
    """On the primary, return one query for each address at which a replaced machine may be."""
    node = failover.node
    if not node.is_active_primary or node.restored_at() is None:
        return []
    own = endpoints.get_primary_endpoint(node)
    assert own is not None
    queries = []
    for member_id, old in list_replaced(node).items():
        sighting = failover.sightings.get(member_id)
        seen = (sighting.address,) if sighting else ()
        leads = failover.replaced_leads.get(member_id, ())
        queries += [
            PostRestoreMemberToQuery(
                old.host, (address,), old.enroll_port, old.server_name, member_id
            )
            for address in dict.fromkeys((*seen, *leads, *old.addresses))
            if address not in own.addresses or old.enroll_port != own.enroll_port
        ]
    return queries


def record_leads(failover: FailoverState, body: TrustBundleContents, sender: str = "") -> None:
    """If a verified bundle is from before a restore, look for the old machine where it points."""
    if not failover.node.is_active_primary or failover.node.restored_at() is None:
        return
    replaced = list_replaced(failover.node)
    for holder in body.key_holders:
        if holder.member_id not in replaced:
            continue
        known = failover.replaced_leads.get(holder.member_id, ())
        found = filter(None, (sender, *holder.endpoint.addresses))
        leads = tuple(dict.fromkeys((*found, *known)))[: ADDRESSES_MAX + 1]
        failover.replaced_leads[holder.member_id] = leads
        if not set(leads) <= set(known) or holder.member_id not in failover.sightings:
            poll = failover.replacement_poll
            poll.next_ms = min(poll.next_ms, poll.earliest_ms)


def record_answer(
    failover: FailoverState,
    answer: SubmitBundleFetchedAfterRestore,
    body: TrustBundleContents | None,
    now_ms: Millis,
) -> None:
    """Record whether a replaced machine is running, and whether its bundle shows it stopped."""
    if body is None:
        seen = failover.sightings.get(answer.member_id)
        if seen is not None and seen.address == answer.address:
            del failover.sightings[answer.member_id]
        return
    if answer.member_id not in list_replaced(failover.node):
        return
    has_stopped = is_member_revoked(answer.member_id, body, RememberedRevocations())
    failover.sightings[answer.member_id] = OldMachineContact(
        answer.host, answer.address, now_ms, has_stopped
    )


def _has_joined_again(failover: FailoverState, sighting: OldMachineContact, now_ms: Millis) -> bool:
    """Return whether a host has enrolled with that address since the sighting."""
    seen_at = wall_clock_s() - (now_ms - sighting.at_ms) // 1000
    page = failover.ledger.list_active_members_page("", MEMBERS_SCANNED_MAX)
    rows = filter(None, (failover.ledger.member(member_id) for member_id, _ in page))
    return any(r.joined_at >= seen_at and sighting.address in r.endpoint.addresses for r in rows)


def iter_problems(failover: FailoverState, now_ms: Millis) -> Iterator[Problem]:
    """Yield a problem for each replaced machine that has answered recently."""
    for sighting in failover.sightings.values():
        if now_ms - sighting.at_ms > SIGHTING_LASTS_MS:
            continue
        if _has_joined_again(failover, sighting, now_ms):
            continue  # the advice to erase it would now lead to the wrong machine
        state = "has stopped signing, but still has the CA key"
        if not sighting.has_stopped:
            state = "may still be signing, and nobody would learn of its revocations"
        yield build_problem(
            ProblemCode.RESTORE_OLD_MACHINE,
            f"a former {sighting.host}, which this CA has replaced, is running at "
            f"{sighting.address}; it {state}",
            build_action(
                "certmesh ca destroy",
                sighting.address,
                "switch it off, or erase its keys there, and not here",
            ),
            sighting.address,
        )
