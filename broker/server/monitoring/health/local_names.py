"""Keep what this host's announcer reports, and find the names that a stranger has taken."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

import msgspec

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence
from broker.server.engine.peers.deployments import record_own_reports
from broker.server.engine.processes.state import ProcessRegistry
from broker.wire.certificates import local_names as wire
from broker.wire.ids import Service
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

SILENCE_MS = 15_000
REPORT_BYTES_MAX = 8192
"""The share of the names in a heartbeat. The state of any further ones is unknown."""
PROBLEMS_MAX = 64


@handler(by=Service.ANNOUNCER)
def record_local_names(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.ReportLocalNames
) -> wire.AnnouncePermission:
    node = processes.node
    processes.set_announced(request.names, caller.now_ms)
    if node.membership is not None:
        host = node.deployments.get_host(node.membership.member_id)
        if (names := list_own(processes, caller.now_ms)) != host.local_names:
            record_own_reports(node, batch, host=msgspec.structs.replace(host, local_names=names))
    is_held = node.get_held_lists(caller.now_ms) is not None
    return wire.AnnouncePermission(node.is_revoked, is_held)


def list_own(processes: ProcessRegistry, now_ms: Millis) -> tuple[wire.AnnouncedName, ...]:
    """Return this host's names for its report. Good news expires, and bad news comes first."""
    if processes.local_names is not None and not processes.needs_announcer:
        return ()
    is_fresh = now_ms - processes.announced_ms < SILENCE_MS
    names = [one for one in processes.announced if is_fresh or one.state == "taken"]
    names.sort(key=lambda one: one.state != "taken")
    while len(msgspec.json.encode(names)) > REPORT_BYTES_MAX:
        names.pop()
    return tuple(names)


def iter_problems(
    node: NodeState, now: UnixSeconds, clones: Mapping[str, Sequence[str]]
) -> Iterator[Problem]:
    """On the primary, yield one problem for each name that no host of the mesh has.

    `clones` are the hosts that run on two machines, with their addresses.
    """
    taken: dict[str, tuple[str, wire.AnnouncedName]] = {}
    held = set()
    for member_id, row in node.deployments.items():
        reported = row.host.local_names if row.host else ()
        names = [one for one in reported if wire.is_announceable(one.name)]
        member = node.ledger.member(member_id) if names else None
        if member is None or member.state != "active":
            continue
        is_online = member.host == node.host or not presence.is_offline(node, member, now)
        held |= {one.name for one in names if is_online and one.state != "taken"}
        taken |= {one.name: (member.host, one) for one in names if one.state == "taken"}
    for name in islice(sorted(taken.keys() - held), PROBLEMS_MAX):
        host, one = taken[name]
        addresses = clones.get(host)
        is_copy = addresses is not None and (one.address in addresses or not one.is_stranger)
        yield _describe_copy(host, one) if is_copy else _describe_conflict(host, one)


def iter_own_problems(node: NodeState) -> Iterator[Problem]:
    """On a plain member, which knows no other host's names, yield those that a stranger has."""
    member_id = node.membership.member_id if node.membership else ""
    names = node.deployments.get_host(member_id).local_names
    for one in {one.name: one for one in names if one.is_stranger}.values():
        yield _describe_conflict(node.host, one)


def _describe_copy(host: str, one: wire.AnnouncedName) -> Problem:
    return build_problem(
        ProblemCode.NAME_CONFLICT,
        f"{one.address}, which also runs as {host}, answers for {one.name}, so clients reach its "
        f"{one.service}, and what they save there is not on the other machine",
        build_action("certmesh status", host, "to see which machine to switch off"),
        one.name,
    )


def _describe_conflict(host: str, one: wire.AnnouncedName) -> Problem:
    options = f"--add-name NEW.local --remove-name {shlex.quote(one.name)}"
    if one.is_yielded:
        return build_problem(
            ProblemCode.NAME_CONFLICT,
            f"{one.address} already had the name {one.name}, so {host} does not announce it, and "
            f"clients do not reach {one.service}",
            build_action(
                f"certmesh cert edit {shlex.quote(one.service)}",
                host,
                f"rename that machine, or add {options} to rename the service; then",
            ),
            one.name,
        )
    return build_problem(
        ProblemCode.NAME_CONFLICT,
        f"{one.address} answers for {one.name}, so clients do not reach {one.service} on {host}",
        build_action(
            f"certmesh cert edit {shlex.quote(one.service)} {options}",
            host,
            "rename that machine, or the service",
        ),
        one.name,
    )
