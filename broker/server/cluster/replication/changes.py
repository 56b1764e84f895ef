"""Judge whether an operator's change would survive the loss of the primary.

One standby is enough, because a standby that lags behind it does not take over.
"""

from broker.common.text import abbreviate_list
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.wire.cluster.forwarding import CheckReplication, ReplicationVerdict
from broker.wire.ids import Service


@handler(by=Service.CONSOLE)
def check_replication(
    replication: ReplicationState, _batch: Batch, caller: Caller, request: CheckReplication
) -> ReplicationVerdict:
    node = replication.node
    ledger = replication.ledger
    if ledger.is_shared:
        return ReplicationVerdict()
    if ledger.head.sequence < request.forwarded_sequence:
        return ReplicationVerdict(
            f"{node.host} has not received the change from the primary yet; if the primary fails "
            "before a standby has stored it, repeat it on the new primary"
        )
    sequence = replication.core.changes.get(request.change_id)
    followers = node.followers
    if sequence is None or followers is None or node.election is None:
        return ReplicationVerdict()
    hosts = [row.host for row in ledger.list_ca_key_holders() if row.host != node.host]
    if not hosts or any(followers.get_durable_sequence(host) >= sequence for host in hosts):
        return ReplicationVerdict()
    running = set(hosts).difference(node.election.attendance.stopped)
    return ReplicationVerdict(
        f"no standby ({abbreviate_list(hosts)}) has stored the change yet; if the primary fails "
        "before one has caught up, repeat it on the new primary",
        should_wait=any(followers.may_catch_up(host, caller.now_ms) for host in running),
    )
