"""What keeps a node from its role: a locked key, failed storage, or no standby that is ready."""

from collections.abc import Iterator, Sequence

from broker.common.display import standby_text
from broker.common.display.health import list_role_problems
from broker.common.errors import ErrorCode, StorageError
from broker.common.units import Millis
from broker.server.cluster.failover import reachability
from broker.server.cluster.replication.standbys import describe_standbys
from broker.server.engine.core.caller import Moment
from broker.server.engine.core.state import StorageFailure
from broker.server.holders.acme.account_approval import APPROVAL_METHOD as ACME_METHOD
from broker.server.monitoring.health import hosts
from broker.server.monitoring.health.finding import Finding, Notice, attach
from broker.server.monitoring.health.state import HealthState
from broker.wire.certificates.deployments import Deployment
from broker.wire.cluster.failover import StandbyListEntry
from broker.wire.hosts.approval import SERVICE_METHOD
from broker.wire.monitoring.problems import Action, build_action, build_problem
from broker.wire.monitoring.problems import ProblemCode as Code

APPROVALS_MAX = 256
APPROVAL_DELAY_S = 2
"""An automatic decider answers within this time."""
STORAGE_DELAY_MS = 10_000
"""A database restarts within this time."""
UNREACHABLE_WAIT_GRACES = 4
"""How many grace periods to wait for `standby.unreachable`, which says more. A standby that keeps
dropping out never raises it."""
_REQUESTS = {ACME_METHOD: "ACME client registration", SERVICE_METHOD: "service certificate request"}


def iter_problems(health: HealthState, at: Moment) -> Iterator[Finding]:
    """On a key holder, yield the problems of the primary and the standbys, and open requests."""
    node = health.node
    powers = "full"
    if node.role not in {"primary", "standby"} or node.get_mesh_row() is None:
        return
    # A storage failure also restricts the primary, but is reported as such.
    if node.role == "primary" and node.election is not None and health.core.storage is None:
        powers = node.election.restriction(node.get_election_inputs(), at.now_ms)
    holders = describe_standbys(health.replication, at.now_ms, at.now)
    silent_s = standby_text.get_primary_silence_if_over_threshold_s(
        holders, node.host, health.settings.failover.tick.ms, at.now
    )
    pending = health.ledger.count_pending_approvals()
    for problem in list_role_problems(holders, powers, silent_s, pending):
        notices: list[Notice] = []
        if problem.code == Code.APPROVAL_PENDING:
            notices += _alert_approvals(health, at)
        elif problem.code == Code.STANDBY_NOT_READY:
            notices += _alert_unreachable(health, problem.subject, at)
            notices += _alert_redundancy(health, standby_text.list_standbys(holders))
        yield attach(problem, notices)


def drop_awaiting_approval(
    health: HealthState, entries: Sequence[Deployment]
) -> Sequence[Deployment]:
    """Leave out the services that wait only for a request that `iter_problems` reports."""
    if health.node.role not in {"primary", "standby"} or not any(map(_waits_for_ca, entries)):
        return entries
    rows = health.ledger.approvals("pending", APPROVALS_MAX)
    requested = {(row.source, row.host) for row in rows if row.method == SERVICE_METHOD}
    return [e for e in entries if not (_waits_for_ca(e) and (e.host, e.name) in requested)]


def _waits_for_ca(entry: Deployment) -> bool:
    """A service that is stopped also waits, but at the step `reload` or `probe`."""
    return entry.kind == "service" and entry.state == "waiting" and entry.step in {"", "issue"}


def _alert_approvals(health: HealthState, at: Moment) -> Iterator[Notice]:
    rows = health.ledger.list_approvals_pending_since(at.now - APPROVAL_DELAY_S, APPROVALS_MAX)
    for approval_id, host, source, method in rows:
        detail = f"{_REQUESTS.get(method, 'join request')} from {source}"
        yield Notice("approval.pending", approval_id, host, detail)


def _alert_unreachable(health: HealthState, host: str, at: Moment) -> Iterator[Notice]:
    reason = reachability.find_unreachable_standbys(health.failover, at.now_ms).get(host)
    if reason and (member := health.ledger.member_by_host(host)):
        delay_ms = health.settings.health.grace.ms
        yield Notice("standby.unreachable", member.member_id, host, reason, delay_ms=delay_ms)


def _alert_redundancy(
    health: HealthState, standbys: Sequence[StandbyListEntry]
) -> Iterator[Notice]:
    """Alert if no standby is ready for longer than a reboot or a switchover takes."""
    if any(standby.state == "ready" for standby in standbys):
        return
    wait_ms = health.settings.failover.grace.ms
    is_implied = False
    if "standby.unreachable" in health.settings.notify.on and all(
        standby.state == reachability.UNREACHABLE for standby in standbys
    ):
        reported = {row.host for row in health.ledger.list_alerts(("standby.unreachable",))}
        is_implied = all(standby.host in reported for standby in standbys)
        wait_ms *= 1 if is_implied else UNREACHABLE_WAIT_GRACES
    yield Notice(
        "redundancy.lost",
        "redundancy",
        health.node.host,
        "; ".join(_describe_unready(health, standby) for standby in standbys),
        delay_ms=wait_ms + health.settings.health.grace.ms,
        is_implied=is_implied,
    )


def _describe_unready(health: HealthState, standby: StandbyListEntry) -> str:
    if standby.state == "away":
        return hosts.describe_absence(health.node, standby.member_id, standby.host)
    return f"{standby.host} is {standby_text.format_standby_state(standby)}"


def find_ready_standby(health: HealthState, at: Moment) -> str:
    """Name a standby that is ready and has answered its last probe, or return ""."""
    failing = {host for host, probe in health.failover.probe_history.items() if probe.error}
    standbys = standby_text.list_standbys(describe_standbys(health.replication, at.now_ms, at.now))
    return next((s.host for s in standbys if s.state == "ready" and s.host not in failing), "")


def iter_locked_ca(health: HealthState, *, is_needed: bool = False) -> Iterator[Finding]:
    """Report a locked key. It `is_needed` once there is no primary and nobody has taken over."""
    node = health.node
    if health.authority.keys.state != "locked" or node.membership is None:
        return
    is_standby = node.role == "standby"
    effect = "this standby cannot take over" if is_standby else "nothing can be issued or renewed"
    blocked = Notice("failover.blocked", node.membership.member_id, node.host, "")
    problem = build_problem(
        Code.CA_LOCKED, f"the CA key is locked, so {effect}", Action("certmesh ca unlock")
    )
    yield attach(problem, (blocked,) if is_needed else ())


def get_takeover_wait_ms(health: HealthState, now_ms: Millis) -> int | None:
    """Return how long until every standby has had its turn, or None if there is a primary."""
    node = health.node
    if node.election is None:
        return None
    return node.election.get_max_wait_until_takeover_ms(node.get_election_inputs(), now_ms)


def describe_storage_failure(health: HealthState, error: StorageFailure | StorageError) -> Finding:
    host = health.node.host
    effect = "this host cannot store updates"
    if health.node.role == "primary":
        effect = "nothing can be issued, renewed or revoked"
    notice = Notice("storage.failed", host, host, error.detail, delay_ms=STORAGE_DELAY_MS)
    problem = build_problem(
        Code.LEDGER_UNWRITABLE,
        f"the ledger is not writable, so {effect}",
        build_action(advice=error.marked_hint),
        detail=error.detail,
    )
    return attach(problem, () if _is_reported_by_primary(health) else (notice,))


def _is_reported_by_primary(health: HealthState) -> bool:
    """Return whether this standby can rely on the primary to report a shared database failure."""
    election = health.node.election
    if not health.ledger.is_shared or election is None or election.role == "primary":
        return False
    leader = election.leader.host if election.leader else ""
    probe = next((p for p in health.node.mesh_view.probe_results if p.host == leader), None)
    return probe is not None and (probe.claim is not None or probe.refusal == ErrorCode.STORAGE)
