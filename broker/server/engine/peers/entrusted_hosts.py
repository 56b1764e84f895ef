"""The rules that the automatic choice of keepers and of reporters share.

Both get something that they can keep after a revocation: a backup, or the alert secrets. A host
that has an owner leaves with that person, so it is chosen only if the mesh would have no other.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from broker.common.units import DAY_S, HOUR_S, UnixSeconds
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence

ABSENCE_S_MAX = 6 * HOUR_S
"""A host that is off for longer gives way to one that has been on for `PROVEN_UPTIME_S`."""
PROVEN_UPTIME_S = DAY_S


class Role(NamedTuple):
    """The state of the keepers or of the reporters, by member ID.

    Attributes:
        limit: How many hosts have the role at most.
        incumbents: The suitable hosts that have it now.
        online_since: When each host that is online was first heard from, suitable or not.
        rank: Returns the suitable ones of the given hosts, the best first.
        is_supplied: Returns whether a host has the current backup or targets.
    """

    limit: int
    incumbents: Sequence[str]
    online_since: Mapping[str, int]
    rank: Callable[[Iterable[str]], list[str]]
    is_supplied: Callable[[str], bool]


def is_owned(node: NodeState, member_id: str) -> bool:
    return bool(node.ledger.get_person(member_id))


def is_long_absent(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    beat = node.presence.get(member_id)
    return beat is None or now - beat.seen_at > ABSENCE_S_MAX


def is_proven(online_since: int, now: UnixSeconds) -> bool:
    return now - online_since >= PROVEN_UPTIME_S


def add_owned_if_needed(
    node: NodeState, role: Role, unowned: Sequence[str], now: UnixSeconds
) -> list[str]:
    """Return the hosts that were chosen among the unowned, and at most one that has an owner.

    An owned host that has the role keeps it until another one has been supplied.
    """
    present = [key for key in unowned if not is_long_absent(node, key, now)]
    owned = [key for key in role.incumbents if is_owned(node, key)]
    owned.sort(key=lambda key: (key not in role.online_since, not role.is_supplied(key)))
    if not present and all(is_long_absent(node, key, now) for key in owned):
        owned = _rank_newcomers(node, role, now, replaces=bool(unowned or owned)) + owned
    if not owned or any(map(role.is_supplied, present)):
        return list(unowned)
    others = sorted(unowned, key=lambda key: key not in role.online_since)
    return [*others[: role.limit - 1], owned[0]]


def _rank_newcomers(node: NodeState, role: Role, now: UnixSeconds, *, replaces: bool) -> list[str]:
    """Return the owned hosts that may get the role. Being the first to call is not enough."""
    has_heard_all = len(role.online_since) + 1 >= node.get_roster_summary().members
    wait_s = 0 if has_heard_all else presence.compute_heartbeat_timeout_s(node)
    uptime_s_min = PROVEN_UPTIME_S if replaces else wait_s
    steady = (key for key, since in role.online_since.items() if now - since >= uptime_s_min)
    return role.rank(key for key in steady if is_owned(node, key))
