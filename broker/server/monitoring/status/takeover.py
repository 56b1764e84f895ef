"""Predict how a ready standby would replace the primary, by `rules.failover_election`."""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from broker.common.display import standby_text
from broker.common.duration import format_duration_exact
from broker.common.settings import takeover
from broker.common.settings.sections import FailoverSettings
from broker.common.text import TEXT_LENGTH_MAX, abbreviate_list, truncate
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys import root_key
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence
from broker.server.ledger.backend import LOCAL
from broker.server.monitoring.status.state import StatusState
from broker.server.rules.failover_election.inputs import (
    SUSPECT_TICKS,
    ElectionTiming,
    LastPrimaryContact,
)
from broker.wire.cluster.failover import StandbyListEntry
from broker.wire.command_spans import pack
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import Succession, TakeoverMode, TakeoverOutlook


def predict(
    status: StatusState, lines: Sequence[StandbyListEntry], now: UnixSeconds
) -> TakeoverOutlook:
    """Return the outlook of a key holder, given its list of all key holders."""
    settings = status.node.settings
    rules = takeover.get_for_successor(settings.failover, lines)
    mode = _predict_mode(status.node, rules, lines, now)
    database_host = _find_database_host(status.node)
    return TakeoverOutlook(
        mode=mode,
        root_key=root_key.find_host(status.authority),
        root_key_sharing=root_key.get_sharing(status.authority),
        pauses_ocsp=mode == "caretaker" and settings.ocsp.enabled and bool(settings.listen.http),
        needs_database=status.node.ledger.is_shared,
        database_host=database_host,
        is_ocsp_used=status.roster.publishing.is_ocsp_used,
        succession=predict_succession(rules, lines, mode, database_host),
        obstacles=tuple(_iter_obstacles(status.node, lines)),
    )


def predict_succession(
    rules: FailoverSettings,
    lines: Sequence[StandbyListEntry],
    mode: TakeoverMode,
    database_host: str = "",
) -> Succession:
    """Name the successor and bound its takeover time. `rules` are that standby's settings."""
    standbys = standby_text.list_standbys(lines)
    ready = _find_ready(standbys)
    ahead = standbys[: standbys.index(ready)] if ready else standbys
    # An unreachable standby does not know that it is, so it takes its turn like a ready one.
    unreachable = next((line.host for line in ahead if line.state == "unreachable"), "")
    if ready is None:
        return Succession(unreachable=unreachable, detail="no standby is ready to take over")
    if any(line.role == "primary" and line.host == database_host for line in lines):
        return Succession(ready.host, unreachable, detail="the primary also runs the database")
    if cause := _explain_wait_for_operator(rules, mode):
        detail = f"{cause}, so an operator must promote a standby"
        return Succession(ready.host, unreachable, detail=detail)
    # The turn of an offline standby has to time out. A locked or lagging one declines its turn.
    offline = [line.host for line in ahead if line.state == "away"]
    timing = ElectionTiming(rules.tick.ms, rules.grace.ms, rules.stagger.ms)
    crash = LastPrimaryContact(Millis(0))
    timeout_ms = crash.compute_takeover_timeout_ms(ready.host, timing, len(offline))
    takeover_ms = timeout_ms + timing.suspect_primary_after_ms
    return Succession(ready.host, unreachable, takeover_ms, _explain_time(timing, offline))


def _find_ready(lines: Sequence[StandbyListEntry]) -> StandbyListEntry | None:
    return next((line for line in lines if line.state == "ready"), None)


def _explain_wait_for_operator(rules: FailoverSettings, mode: TakeoverMode) -> str:
    if mode == "unwitnessed":
        return "too few other hosts are online to confirm a failure"
    if mode == "manual":
        return "failover.mode is manual" if rules.mode == "manual" else "failover.lone_pair is wait"
    return ""


def _explain_time(timing: ElectionTiming, offline: Sequence[str]) -> str:
    parts = [f"grace {format_duration_exact(timing.grace_ms)}"]
    if offline:
        stagger = format_duration_exact(timing.stagger_ms)
        parts.append(f"stagger {stagger} for each of {abbreviate_list(offline)}")
    parts.append(f"{SUSPECT_TICKS} ticks of {format_duration_exact(timing.tick_ms)}")
    return truncate(" + ".join(parts), TEXT_LENGTH_MAX)


def _iter_obstacles(node: NodeState, lines: Sequence[StandbyListEntry]) -> Iterator[HealthProblem]:
    if node.election is not None and node.election.withheld:
        text = f"{node.host} is blocked from taking over: {node.election.withheld}"
        yield HealthProblem(
            ProblemCode.STANDBY_BLOCKED, **pack(text=truncate(text, TEXT_LENGTH_MAX))
        )
    for line in lines:
        if text := truncate(standby_text.describe_cut_off_members(line), TEXT_LENGTH_MAX):
            yield HealthProblem(
                ProblemCode.STANDBY_MISSED_BY_MEMBERS, subject=line.host, **pack(text=text)
            )


def _find_database_host(node: NodeState) -> str:
    if not (address := node.ledger.server_address):
        return ""
    if address == LOCAL or address in node.addresses:
        return node.host
    others = node.get_other_key_holder_endpoints()
    return next((host for host, endpoint in others.items() if address in endpoint.addresses), "")


def _predict_mode(
    node: NodeState, rules: FailoverSettings, lines: Sequence[StandbyListEntry], now: UnixSeconds
) -> TakeoverMode:
    if (election := node.election) is None:
        return "manual"
    config = replace(
        election.config, mode=rules.mode, witnesses=rules.witnesses, lone_pair=rules.lone_pair
    )
    holders = [
        row for row in node.ledger.list_ca_key_holders() if not presence.is_offline(node, row, now)
    ]
    standbys = [row.host for row in holders if row.role == "standby"]
    ready = _find_ready(lines)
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
