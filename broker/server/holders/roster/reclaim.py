"""Handle `certmesh ca reclaim`: check the kit, and list what the host must get back afterward."""

import shlex

from msgspec.structs import replace

from broker.common.errors import BusyError
from broker.server.authority.signing import unlock
from broker.server.authority.sites import lost_lists
from broker.server.cluster.failover import reclaim
from broker.server.cluster.failover.state import PendingReclaim
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services
from broker.server.holders.roster import replacement
from broker.server.holders.roster.state import RosterState
from broker.server.ledger.rows import MemberRow
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.server.rules.pki.seal import unlock_ca_keys_with_recovery_secret
from broker.wire.cluster.reclaim import ReclaimCA, ReclaimView
from broker.wire.hosts.replacement import ReplacementStep, ServiceSteps
from broker.wire.ids import Service


@handler(by=Service.CONSOLE, decision=True, forward=False)
def reclaim_ca(
    roster: RosterState, batch: Batch, caller: Caller, request: ReclaimCA
) -> ReclaimView | DeferredReply:
    """Take the role back, and reply once the hosts have been polled.

    The kit tells the owner from somebody who has found the machine. It also unlocks the CA key.
    """
    node = roster.node
    failover = roster.failover
    if caller.request_id in roster.core.waiting:
        roster.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
        return DEFERRED
    if failover.reclaim is not None:
        raise BusyError("another command is taking the role back", retry_after_ms=5_000)
    body = reclaim.require_possible(failover)
    vault = unlock.get_stored_ca_or_raise(roster.authority)
    opened = unlock_ca_keys_with_recovery_secret(vault.sealed, parse_recovery_secret(request.kit))
    assert node.membership is not None
    own = node.ledger.member(node.membership.member_id)
    assert own is not None
    services = _list_services(node, own)
    successor = next(one.endpoint for one in body.key_holders if one.endpoint.host == node.host)
    listed = tuple(one.service for one in lost_lists.list_at_stake(node.ledger, own.member_id))
    steps = [step for one in services for step in (one.grant, one.deploy)]
    if listed:
        note = "shows whom the lists admitted, and asks before it puts them back"
        steps.append(ReplacementStep("key-holder", lost_lists.COMMAND, note))
    view = ReclaimView(
        host=node.host,
        term=body.head.term,
        successor=next(iter(successor.addresses), ""),
        last_change_at=body.head.issued_at,
        services=tuple(one.service for one in services),
        steps=tuple(steps),
        lists=listed,
    )
    if request.dry_run:
        return view

    def on_resumed(batch: Batch, silent: tuple[str, ...]) -> ReclaimView:
        if roster.authority.keys.issuer is None:
            unlock.activate_unlocked_keys(
                roster.authority, batch, opened, by=opened.slot_id, operator=request.operator
            )
        batch.set_node_local_value(*replacement.encode_saved_steps(own, view.steps))
        return replace(view, term=node.ledger.term, silent=silent)

    pending = PendingReclaim(
        caller.request_id, request.operator, request.force, failover.restored, on_resumed
    )
    reclaim.start(failover, batch, pending, services, caller.now_ms, caller.now)
    roster.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


def _list_services(node: NodeState, own: MemberRow) -> tuple[ServiceSteps, ...]:
    """The host still has its services' files and options, so a renewal completes each grant."""
    duties = host_services.get(node, own.member_id)
    mesh = node.require_key_holder_role()
    host = replacement.LostHost(node.ledger, mesh, own, node.deployments, duties)
    return tuple(
        replace(steps, deploy=_build_renewal(steps.service))
        for steps in replacement.iter_services(host)
    )


def _build_renewal(service: str) -> ReplacementStep:
    return ReplacementStep("host", shlex.join(("certmesh", "cert", "renew", service)))
