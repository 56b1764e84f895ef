"""Collect the broker's metrics, using only memory and index lookups.

Only the primary reports mesh-wide metrics, so that they are not counted twice.
"""

import functools
from collections.abc import Iterator
from typing import get_args

from broker.common.errors import StorageError
from broker.common.units import BACKDATE_S, Millis, UnixSeconds
from broker.server.authority.keys import cross_certificate_status
from broker.server.authority.signing import expiry_dates
from broker.server.cluster.backup.schedule import get_last_backup_time
from broker.server.cluster.replication.standbys import describe_standbys
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.host_reports.presence import compute_member_liveness_state
from broker.server.engine.node.logic.certificate import DEPLOYED_STATES
from broker.server.engine.peers.presence import compute_possibly_online_timeout_s
from broker.server.holders.guests.expiry import is_needed
from broker.server.holders.renewal_scheduling.deployed_certificates import list_certificates_in_use
from broker.server.holders.roster.member_views import build_local_node_summary
from broker.server.holders.ssh import health as ssh
from broker.server.ledger.queries.metrics import MemberCountRow, MemberExpiryRow
from broker.server.monitoring.health import verdict
from broker.server.monitoring.health.deployments import iter_failing_ssh
from broker.server.monitoring.health.outage import get_own_survival_time
from broker.server.monitoring.status.logic.counts import MemberCounter
from broker.server.monitoring.status.node import list_workers
from broker.server.monitoring.status.state import StatusState
from broker.server.rules.pki.chain import parse_der_certificate
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import (
    GetMetrics,
    HostMetrics,
    Metric,
    MetricSample,
    MetricsView,
)
from broker.wire.monitoring.notifications import Severity
from broker.wire.node import ListWorkers, WorkersView

PAGE_SIZE = 500
"""Counting one page takes 0.5 to 1 ms."""


def count_next_page_of_members(status: StatusState, now_ms: Millis, now: UnixSeconds) -> None:
    """Count the next page of members, if a count is in progress."""
    census = status.member_counter
    if census.after is None:
        return
    if status.node.role != "primary":
        census.reset()
        return
    rows = status.ledger.list_members_page_for_metrics(census.after, PAGE_SIZE)
    _count_members(status, census, rows, now)
    if len(rows) < PAGE_SIZE:
        census.finish(now_ms)
    else:
        census.after = rows[-1].member_id


def _count_members(
    status: StatusState, census: MemberCounter, rows: list[MemberCountRow], now: UnixSeconds
) -> None:
    node = status.node
    own_id = node.membership.member_id if node.membership else ""
    bundle = node.mesh_view.bundle
    silent_s = compute_possibly_online_timeout_s(node)
    newest = (bundle.head.term, bundle.bundle_sequence) if bundle else (0, 0)
    for row in rows:
        if row.state != "active":
            census.add_member(row.role, row.state, enforces=False)
            continue
        presence = node.presence.get(row.member_id)
        is_own = row.member_id == own_id
        seen_at = now if is_own else presence.seen_at if presence else None
        expired = row.serving_until is not None and row.serving_until <= now
        timeout_s = node.presence.get_timeout_s(row.member_id, silent_s)
        state = compute_member_liveness_state(seen_at, now, timeout_s, expired=expired)
        has_newest = (
            presence is not None and (presence.bundle_term, presence.bundle_sequence) >= newest
        )
        is_online = seen_at is not None and now - seen_at <= timeout_s
        census.add_member(row.role, state, enforces=is_own or (has_newest and is_online))


HOSTS_MAX = 250
"""Maximum number of hosts with per-host series; those that expire first are chosen.

Even with the longest names, the reply fits in one message.
"""


GUESTS_MAX = 100
"""Maximum number of entries with a per-guest series."""


def make_metric_sample(metric: Metric, value: float, *labels: str) -> MetricSample:
    assert len(labels) == len(metric.labels), metric
    return MetricSample(metric.name, labels, float(value))


def collect_host_metrics(status: StatusState, now: UnixSeconds) -> tuple[HostMetrics, ...]:
    """Return per-host metrics: for all hosts on the primary, and otherwise for this node only."""
    if status.node.role == "primary":
        return tuple(
            _build_host_metrics(status, row, now)
            for row in status.ledger.list_members_by_certificate_expiry(HOSTS_MAX)
        )
    own = build_local_node_summary(status.roster, now)
    if own is None or own.not_after is None:
        return ()
    served = None if own.served == "unknown" else own.served in DEPLOYED_STATES
    return (
        HostMetrics(
            host=own.host,
            role=own.role,
            not_before=own.not_before,
            not_after=own.not_after,
            renew_at=own.renew_at,
            issued_at=_get_issue_time_from_not_before(own.not_before),
            served=served,
        ),
    )


def _build_host_metrics(status: StatusState, row: MemberExpiryRow, now: UnixSeconds) -> HostMetrics:
    presence = status.node.presence.get(row.member_id)
    served = (
        None if row.served == "unknown" else bool(row.served in DEPLOYED_STATES and row.is_newest)
    )
    return HostMetrics(
        host=row.host,
        role=row.role,
        not_before=UnixSeconds(row.not_before),
        not_after=UnixSeconds(row.not_after),
        renew_at=UnixSeconds(row.renew_at),
        issued_at=_get_issue_time_from_not_before(row.not_before),
        served=served,
        seen_at=now if row.host == status.node.host else presence.seen_at if presence else None,
        skew_s=presence.skew_s if presence else None,
    )


def _get_issue_time_from_not_before(not_before: int | None) -> UnixSeconds | None:
    """Return a certificate's issue time by undoing the backdating of its notBefore."""
    return None if not_before is None else UnixSeconds(not_before + BACKDATE_S)


def collect_node_metrics(status: StatusState, now: UnixSeconds) -> Iterator[MetricSample]:
    """Yield metrics for this node's role, CA key, bundle and storage."""
    node = status.node
    yield make_metric_sample(Metric.NODE_INFO, 1, node.host, node.role)
    yield make_metric_sample(Metric.TERM, node.term)
    yield make_metric_sample(Metric.IS_PRIMARY, node.is_active_primary)
    vault = status.authority.keys.vault
    takeover_ms = status.failover.takeover_ms
    if vault is not None:
        yield make_metric_sample(Metric.CA_UNLOCKED, status.authority.keys.state == "unlocked")
        for kind, der in (("root", vault.root), ("issuer", vault.issuing)):
            yield make_metric_sample(
                Metric.CA_NOT_AFTER_TIMESTAMP_SECONDS,
                _parse_certificate_expiry_timestamp(der),
                kind,
            )
    if node.mesh_view.bundle is not None:
        yield make_metric_sample(Metric.BUNDLE_SEQUENCE, node.mesh_view.bundle.bundle_sequence)
        yield make_metric_sample(
            Metric.BUNDLE_AGE_SECONDS, max(0, now - node.mesh_view.bundle.head.issued_at)
        )
    if takeover_ms is not None:
        yield make_metric_sample(Metric.FAILOVER_LAST_DURATION_SECONDS, takeover_ms / 1000)
    yield make_metric_sample(Metric.STORAGE_OK, status.core.storage is None)
    yield make_metric_sample(Metric.BROKER_LOOP_BUSY_MAX_SECONDS, status.core.busy_ms_max / 1000)


@functools.lru_cache(maxsize=4)
def _parse_certificate_expiry_timestamp(der: bytes) -> float:
    return parse_der_certificate(der).not_valid_after_utc.timestamp()


def collect_journal_and_backup(status: StatusState, caller: Caller) -> Iterator[MetricSample]:
    """Yield metrics for backups, the audit log and replication."""
    if (backup_at := get_last_backup_time(status.backups)) is not None:
        yield make_metric_sample(Metric.BACKUP_LAST_SUCCESS_TIMESTAMP_SECONDS, backup_at)
    if status.node.get_mesh_row() is None:
        return
    contradicted = status.node.role == "primary" and bool(
        status.audit.witnesses.list_confirmed_mismatches()
    )
    yield make_metric_sample(Metric.AUDIT_EVENTS_TOTAL, status.ledger.committed_head.sequence)
    yield make_metric_sample(Metric.AUDIT_CHAIN_OK, not (contradicted or status.audit.damage))
    for standby in describe_standbys(status.replication, caller.now_ms, caller.now):
        if standby.role == "standby" and standby.lag is not None:
            yield make_metric_sample(Metric.REPLICA_LAG_EVENTS, standby.lag, standby.host)
        if standby.role == "standby" and status.node.role == "primary":
            reachable = standby.state not in {"away", "unreachable"}
            yield make_metric_sample(Metric.STANDBY_REACHABLE, reachable, standby.host)


def _collect_guest_metrics(status: StatusState, now: UnixSeconds) -> Iterator[MetricSample]:
    yield make_metric_sample(Metric.GUESTS, status.ledger.count_guests())
    in_use = list_certificates_in_use(status.node, now, GUESTS_MAX)
    rows = [row for row in in_use if is_needed(status.node, row, now)]
    for label, row in {row.holder: row for row in reversed(rows)}.items():
        yield make_metric_sample(Metric.GUEST_NOT_AFTER_TIMESTAMP_SECONDS, row.not_after, label)
        yield make_metric_sample(Metric.GUEST_NOT_BEFORE_TIMESTAMP_SECONDS, row.not_before, label)


def _collect_crl_and_cross_signature(status: StatusState) -> Iterator[MetricSample]:
    dates = expiry_dates.get_for_local_ca_and_crl(status.authority)
    if crl_expiries := [at for at in (dates.crl, dates.root_crl) if at]:
        yield make_metric_sample(Metric.CRL_NEXT_UPDATE_TIMESTAMP_SECONDS, min(crl_expiries))
    if chain := cross_certificate_status.find_last_expiring_external_chain(status.authority):
        until = cross_certificate_status.get_cutoff_time(status.authority, chain)
        yield make_metric_sample(Metric.CROSS_SIGNATURE_USABLE_UNTIL_TIMESTAMP_SECONDS, until)


def _collect_ssh_metrics(status: StatusState, now: UnixSeconds) -> Iterator[MetricSample]:
    if not ssh.is_ssh_in_use(status.node):
        return
    yield make_metric_sample(
        Metric.SSH_HOSTS_FAILING, len(list(iter_failing_ssh(status.node, now)))
    )
    for usage in ("host", "user"):
        rows = ssh.list_active_ssh_certificates(status.node, usage, now)
        for holder, row in {row.holder: row for row in reversed(rows)}.items():
            for metric, at in (
                (Metric.SSH_NOT_AFTER_TIMESTAMP_SECONDS, row.not_after),
                (Metric.SSH_NOT_BEFORE_TIMESTAMP_SECONDS, row.not_before),
            ):
                yield make_metric_sample(metric, at, usage, holder)


def _collect_problem_metrics(health: verdict.HealthVerdict) -> Iterator[MetricSample]:
    for severity in get_args(Severity):
        count = sum(problem.severity == severity for problem in health.problems)
        yield make_metric_sample(Metric.PROBLEMS, count, severity)
    listed = verdict.limit(health.problems)
    for labels, since in {(p.code, p.subject, p.severity, p.node): p.since for p in listed}.items():
        yield make_metric_sample(Metric.PROBLEM_SINCE_TIMESTAMP_SECONDS, since or 0, *labels)


def _collect_deployment_metrics(health: verdict.HealthVerdict) -> Iterator[MetricSample]:
    entries = health.deployments
    yield make_metric_sample(Metric.DEPLOYMENTS_FAILING, sum(bool(e.problem) for e in entries))
    for entry in entries:
        labels = (entry.host, entry.kind, entry.name)
        if entry.problem:
            yield make_metric_sample(Metric.DEPLOYMENT_FAILING, 1, *labels, entry.state, entry.step)
        if entry.not_after is not None:
            expiry = Metric.DEPLOYMENT_NOT_AFTER_TIMESTAMP_SECONDS
            yield make_metric_sample(expiry, entry.not_after, *labels)


def collect_mesh_metrics(
    status: StatusState, hosts: tuple[HostMetrics, ...], now: UnixSeconds
) -> Iterator[MetricSample]:
    """Yield the mesh-wide metrics, on the primary only."""
    if status.node.role != "primary":
        return
    ledger = status.ledger
    counts = status.member_counter.last
    yield make_metric_sample(Metric.APPROVALS_PENDING, ledger.count_pending_approvals())
    yield make_metric_sample(Metric.MEMBERS_OMITTED, max(0, ledger.member_count() - len(hosts)))
    yield from _collect_guest_metrics(status, now)
    yield from _collect_ssh_metrics(status, now)
    if counts is not None:
        yield make_metric_sample(Metric.REVOCATION_ENFORCING_MEMBERS, counts.enforcing)
        for (role, state), count in counts.members.items():
            yield make_metric_sample(Metric.MEMBERS, count, role, state)


def collect_outage_tolerance(
    status: StatusState, health: verdict.HealthVerdict, now: UnixSeconds
) -> Iterator[MetricSample]:
    """Yield the time until which the members keep working without the CA."""
    if status.node.role == "primary" and health.outage is not None:
        until = health.outage.survives_until
    else:
        until = get_own_survival_time(status, build_local_node_summary(status.roster, now))
    if until is not None:
        yield make_metric_sample(Metric.SURVIVES_UNTIL_TIMESTAMP_SECONDS, until)


def collect_queue_depth_metrics(status: StatusState, now: UnixSeconds) -> Iterator[MetricSample]:
    """Yield the queue depth of each worker service."""
    ledger = status.ledger
    is_primary = status.node.is_active_primary
    waiting = {
        Service.RENEWAL: len(status.processes.tasks.all())
        + (ledger.count_members_due_for_renewal(now) if is_primary else 0),
        Service.APPROVAL: ledger.count_pending_approvals() if is_primary else 0,
        Service.NOTIFY: len(ledger.list_pending_outbox_entries()),
    }
    for service, count in waiting.items():
        yield make_metric_sample(Metric.BROKER_QUEUE_DEPTH, count, service.value)


def collect_worker_metrics(view: WorkersView) -> Iterator[MetricSample]:
    """Yield liveness and restart metrics for this node's processes, including the broker."""
    yield make_metric_sample(Metric.WORKER_UP, 1, "broker")
    if view.broker is not None:
        yield make_metric_sample(Metric.WORKER_RESTARTS_TOTAL, view.broker.restarts, "broker")
    for worker in view.workers:
        yield make_metric_sample(Metric.WORKER_UP, worker.liveness == "ready", worker.instance)
        yield make_metric_sample(Metric.WORKER_RESTARTS_TOTAL, worker.restarts, worker.instance)
        if worker.last_success_at is not None:
            at = worker.last_success_at
            yield make_metric_sample(
                Metric.WORKER_LAST_SUCCESS_TIMESTAMP_SECONDS, at, worker.instance
            )


@handler(by=Service.CONSOLE)
def get_metrics(
    status: StatusState, batch: Batch, caller: Caller, _request: GetMetrics
) -> MetricsView:
    """Return all metrics. A member count that exceeds one page continues on later ticks."""
    node_samples = (
        *collect_node_metrics(status, caller.now),
        *collect_worker_metrics(list_workers(status, batch, caller, ListWorkers())),
        *status.core.meter.read(),
    )
    try:
        ledger_samples, hosts = _collect_metrics_from_ledger(status, caller)
    except StorageError as failure:  # omit unreadable metrics instead of reporting 0
        health = verdict.assess_without_ledger(status, caller, failure)
        return MetricsView(readings=(*node_samples, *_collect_problem_metrics(health)))
    return MetricsView(readings=(*node_samples, *ledger_samples), hosts=hosts)


def _collect_metrics_from_ledger(
    status: StatusState, caller: Caller
) -> tuple[tuple[MetricSample, ...], tuple[HostMetrics, ...]]:
    now = caller.now
    if status.node.role == "primary":
        status.member_counter.begin(caller.now_ms)
        count_next_page_of_members(status, caller.now_ms, now)
    hosts = collect_host_metrics(status, now)
    health = verdict.assess(status, caller)
    samples = (
        *collect_journal_and_backup(status, caller),
        *collect_mesh_metrics(status, hosts, caller.now),
        *_collect_problem_metrics(health),
        *_collect_deployment_metrics(health),
        *_collect_crl_and_cross_signature(status),
        *collect_outage_tolerance(status, health, now),
        *collect_queue_depth_metrics(status, now),
    )
    return samples, hosts
