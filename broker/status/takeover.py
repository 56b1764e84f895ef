"""Predict how a ready standby would replace the primary, by the rules of `broker.election`."""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from broker.authority import root_key
from broker.ledger.backend import LOCAL
from broker.node import presence
from broker.node.state import NodeState
from broker.settings import takeover
from broker.status.state import StatusState
from broker.units import UnixSeconds
from broker.wire.failover import StandbyListEntry
from broker.wire.node import TakeoverMode, TakeoverOutlook


def predict(
    status: StatusState, lines: Sequence[StandbyListEntry], now: UnixSeconds
) -> TakeoverOutlook:
    """Return the outlook of a key holder, given its list of all key holders."""
    settings = status.node.settings
    mode = _predict_mode(status.node, lines, now)
    return TakeoverOutlook(
        mode=mode,
        root_key=root_key.find_host(status.authority),
        root_key_sharing=root_key.get_sharing(status.authority),
        pauses_ocsp=mode == "caretaker" and settings.ocsp.enabled and bool(settings.listen.http),
        needs_database=status.node.ledger.is_shared,
        database_host=_find_database_host(status.node),
    )


def _find_database_host(node: NodeState) -> str:
    if not (address := node.ledger.server_address):
        return ""
    if address == LOCAL or address in node.addresses:
        return node.host
    others = node.get_other_key_holder_endpoints()
    return next((host for host, endpoint in others.items() if address in endpoint.addresses), "")


def _predict_mode(
    node: NodeState, lines: Sequence[StandbyListEntry], now: UnixSeconds
) -> TakeoverMode:
    if (election := node.election) is None:
        return "manual"
    rules = takeover.get_for_successor(node.settings.failover, lines)
    config = replace(
        election.config, mode=rules.mode, witnesses=rules.witnesses, lone_pair=rules.lone_pair
    )
    holders = [
        row for row in node.ledger.list_ca_key_holders() if not presence.is_offline(node, row, now)
    ]
    standbys = [row.host for row in holders if row.role == "standby"]
    ready = next((line for line in lines if line.state == "ready"), None)
    successor = ready.host if ready else min(standbys, default="")
    cut_off = ready.missed_by if ready else ()
    members = (host for host in _iter_online_members(node, now) if host not in cut_off)
    online = (*standbys, *islice(members, rules.witnesses))
    return election.forecast(config, node.get_election_inputs(), successor, online)


def _iter_online_members(node: NodeState, now: UnixSeconds) -> Iterator[str]:
    """Yield the plain members that could confirm a failure. One on a timer cannot."""
    for member_id in node.presence.ids():
        row = None if member_id in node.presence.timer_ids else node.ledger.member(member_id)
        if row is None or (row.state, row.role) != ("active", "member"):
            continue
        if not presence.is_offline(node, row, now):
            yield row.host
