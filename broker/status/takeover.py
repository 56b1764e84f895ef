"""Predict how a ready standby would replace the primary, by the rules of `broker.election`."""

from collections.abc import Iterable, Iterator
from itertools import islice

from broker.authority import root_key
from broker.ledger.backend import LOCAL
from broker.node import presence
from broker.node.state import NodeState
from broker.settings import takeover
from broker.settings.sections import FailoverSettings
from broker.status.state import StatusState
from broker.units import UnixSeconds
from broker.wire.failover import StandbyListEntry
from broker.wire.node import TakeoverMode, TakeoverOutlook


def predict(
    status: StatusState, lines: Iterable[StandbyListEntry], now: UnixSeconds
) -> TakeoverOutlook:
    """Return the outlook of a key holder, given its list of all key holders."""
    settings = status.node.settings
    mode = _predict_mode(status.node, takeover.get_for_successor(settings.failover, lines), now)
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


def _predict_mode(node: NodeState, settings: FailoverSettings, now: UnixSeconds) -> TakeoverMode:
    if node.ledger.is_shared:  # the database's lease decides, without witnesses
        return "manual" if settings.mode == "manual" else "automatic"
    is_pair = node.get_election_inputs().others <= 1
    if settings.mode == "manual" or (is_pair and settings.lone_pair == "wait"):
        return "manual"
    if is_pair:
        return "caretaker" if settings.lone_pair == "caretaker" else "automatic"
    witnesses = len(list(islice(_iter_online_members(node, now), settings.witnesses)))
    if settings.mode == "witnessed":
        return "automatic" if witnesses == settings.witnesses else "unwitnessed"
    standbys = sum(
        row.role == "standby" and (row.host == node.host or not presence.is_offline(node, row, now))
        for row in node.ledger.list_ca_key_holders()
    )
    return "automatic" if witnesses or standbys > 1 else "unwitnessed"


def _iter_online_members(node: NodeState, now: UnixSeconds) -> Iterator[str]:
    """Yield the plain members that could confirm a failure. One on a timer cannot."""
    for member_id in node.presence.ids():
        row = None if member_id in node.presence.timer_ids else node.ledger.member(member_id)
        is_member = row is not None and row.state == "active" and row.role == "member"
        if is_member and not presence.is_offline(node, row, now):
            yield member_id
