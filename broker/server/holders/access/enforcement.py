"""Which hosts enforce the revocations of members, guests, people and SSH users."""

from broker.common.display import revocation_report
from broker.server.cluster.failover import clone_detection
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.access import lookup as access
from broker.server.holders.revocation_publishing import proxy_checks
from broker.server.holders.roster import members
from broker.server.holders.roster.state import RosterState
from broker.server.holders.ssh import enforcement as ssh_enforcement
from broker.wire.ids import Service
from broker.wire.revocation import enforcement as wire
from broker.wire.revocation.checks import ListCheckingNodes


@handler(by=Service.CONSOLE, forward=True)
def get_revocation_report(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.GetRevocationReport
) -> wire.RevocationReport:
    search = wire.ListAccess(request.name)
    return revocation_report.build(
        get_enforcement(roster, batch, caller, wire.GetEnforcement()),
        proxy_checks.list_checking_nodes(roster.publishing, batch, caller, ListCheckingNodes()),
        access.list_access(roster, batch, caller, search) if request.name else None,
    )


@handler(by=Service.CONSOLE, forward=True)
def get_enforcement(
    roster: RosterState, _batch: Batch, caller: Caller, _request: wire.GetEnforcement
) -> wire.EnforcementView:
    node = roster.node
    node.require_active_primary_role()
    version = (node.ledger.term, node.get_last_bundle_change_sequence())
    own = frozenset([node.membership.member_id] if node.membership else ())
    nodes = members.get_revocation_propagation(roster, version, caller.now, own)
    return wire.EnforcementView(
        wire.Reach(nodes.enforcing + 1, nodes.lacking, nodes.away),
        _check_key_holders(roster, caller),
        wire.Reach(*ssh_enforcement.summarize(node, version, caller.now)),
        wire.Reach(*ssh_enforcement.summarize(node, version, caller.now, "host")),
        ssh_enforcement.list_former_hosts(node),
        tuple(clone_detection.find_cloned_key_holders(roster.failover, caller.now_ms)),
    )


def _check_key_holders(roster: RosterState, caller: Caller) -> wire.Reach:
    ledger = roster.ledger
    followers = roster.node.followers
    hosts = [row.host for row in ledger.list_ca_key_holders() if row.host != roster.node.host]
    lacking = []
    away = []
    for host in () if ledger.is_shared else hosts:
        live, current = (
            followers.count_live_and_caught_up_standbys(ledger.head.sequence, caller.now_ms, [host])
            if followers
            else (0, 0)
        )
        if not live:
            away.append(host)
        elif not current:
            lacking.append(host)
    return wire.Reach(1 + len(hosts) - len(lacking) - len(away), tuple(lacking), tuple(away))
