"""The definitions of all metrics, and the messages that carry their values.

A metric's Prometheus name is `certmesh_` followed by its lowercase member name. Users' dashboards
depend on names, types and labels, so add new metrics at the end of a group and never rename one.
"""

from enum import Enum, unique
from typing import Literal

from broker.wire.base import Body, Reply, Request
from broker.wire.ids import Count, Host, Role, Text, UnixSeconds

PREFIX = "certmesh_"

MetricKind = Literal["gauge", "counter", "histogram", "info"]
"""Prometheus metric types. An `info` is a gauge that is always 1 and has its data in labels."""

BATCH_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)
HTTP_BUCKETS_S = (0.005, 0.025, 0.1, 0.5, 2.5, 10.0)
TASK_BUCKETS_S = (0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0)
"""Histogram bucket bounds for broker batches, HTTP requests and slow tasks, respectively."""


@unique
class Metric(Enum):
    """All metrics, each with its type, help text, labels and histogram buckets."""

    def __init__(
        self,
        kind: MetricKind,
        meaning: str,
        labels: tuple[str, ...] = (),
        bounds_s: tuple[float, ...] = (),
    ) -> None:
        self.kind = kind
        self.meaning = meaning
        self.labels = labels
        self.bounds_s = bounds_s

    __hash__ = object.__hash__  # Enum's hash is slow, and this runs for every request

    @property
    def prometheus_name(self) -> str:
        """The Prometheus metric name."""
        return PREFIX + self.name.lower()

    BUILD_INFO = (
        "info",
        ("Versions of certmesh and its dependencies."),
        ("version", "python", "openssl", "wire"),
    )
    NODE_INFO = "info", "Name and role of this host.", ("node", "role")
    TERM = "gauge", "Highest term that this host has seen."
    IS_PRIMARY = "gauge", "1 if this host is the active primary."
    CA_UNLOCKED = "gauge", "1 if the CA key is unlocked; absent on hosts without the key."
    CA_NOT_AFTER_TIMESTAMP_SECONDS = (
        "gauge",
        "Expiry of the CA's `root` or `issuer` certificate; absent on hosts without the key.",
        ("kind",),
    )
    CERTIFICATE_NOT_AFTER_TIMESTAMP_SECONDS = (
        "gauge",
        "Expiry of a host's latest certificate.",
        ("host", "role"),
    )
    CERTIFICATE_NOT_BEFORE_TIMESTAMP_SECONDS = (
        "gauge",
        "Start of validity of a host's latest certificate.",
        ("host",),
    )
    CERTIFICATE_RENEWAL_TIMESTAMP_SECONDS = (
        "gauge",
        "Time at which a host's latest certificate is due for renewal.",
        ("host",),
    )
    CERTIFICATE_SERVED_MATCH = (
        "gauge",
        "1 if a host serves its latest certificate, 0 if not; absent until it reports.",
        ("host",),
    )
    RENEWALS_TOTAL = (
        "counter",
        "Renewal attempts by this host: `ok`, `failed`, or temporarily `refused`.",
        ("result",),
    )
    RENEWAL_LAST_SUCCESS_TIMESTAMP_SECONDS = (
        "gauge",
        "Time at which a host's latest certificate was issued.",
        ("host",),
    )
    RENEWAL_DURATION_SECONDS = (
        "histogram",
        "Duration of a renewal from lease to deployment, including hooks and probes.",
        (),
        TASK_BUCKETS_S,
    )
    ISSUED_TOTAL = "counter", "Certificates issued by this host as the primary."
    REVOKED_TOTAL = (
        "counter",
        "Hosts removed by this primary: `revoked`, `left`, `rejoined` or `merged`.",
        ("reason",),
    )
    HOOK_RUNS_TOTAL = "counter", "Hook runs on this host, including retries.", ("hook", "result")
    HOOK_DURATION_SECONDS = "histogram", "Duration of hook runs.", ("hook",), TASK_BUCKETS_S
    JOINS_TOTAL = (
        "counter",
        "Join requests at this primary: `joined`, `pending` approval, or `refused`.",
        ("method", "result"),
    )
    APPROVALS_PENDING = "gauge", "Join requests waiting for approval."
    AUTH_FAILURES_TOTAL = (
        "counter",
        "Requests rejected by authentication, authorization or rate limiting.",
        ("listener", "reason"),
    )
    MEMBERS = (
        "gauge",
        "Hosts by state, as seen by the primary: `up`, `away`, `new`, `expired` or `revoked`.",
        ("role", "state"),
    )
    MEMBERS_OMITTED = (
        "gauge",
        "Active hosts without per-host series: they expire last or have no certificate yet.",
    )
    GUESTS = (
        "gauge",
        "Number of devices and services.",
    )
    GUEST_NOT_AFTER_TIMESTAMP_SECONDS = (
        "gauge",
        "Earliest expiry of the certificates in use, for the first devices and services to expire.",
        ("guest",),
    )
    SSH_NOT_AFTER_TIMESTAMP_SECONDS = (
        "gauge",
        "Expiry of an SSH host or user certificate in use, for those that expire first.",
        ("usage", "holder"),
    )
    GUEST_NOT_BEFORE_TIMESTAMP_SECONDS = (
        "gauge",
        "Start of validity of the device or service certificate whose expiry is reported.",
        ("guest",),
    )
    SSH_NOT_BEFORE_TIMESTAMP_SECONDS = (
        "gauge",
        "Start of validity of the SSH certificate whose expiry is reported.",
        ("usage", "holder"),
    )
    CROSS_SIGNATURE_USABLE_UNTIL_TIMESTAMP_SECONDS = (
        "gauge",
        "Time until which new certificates chain to an external root; absent if there is none.",
    )
    CRL_NEXT_UPDATE_TIMESTAMP_SECONDS = (
        "gauge",
        "Expiry of the first of this host's CRLs to expire.",
    )
    SSH_HOSTS_FAILING = "gauge", "Hosts on which SSH needs attention. Absent until SSH is used."
    DEPLOYMENTS_FAILING = (
        "gauge",
        "Certificates that need attention: in the mesh on the primary, otherwise on this host.",
    )
    DEPLOYMENT_FAILING = (
        "gauge",
        "1 for each host, service or SSH certificate that needs attention; absent otherwise.",
        ("host", "kind", "name", "state", "step"),
    )
    DEPLOYMENT_NOT_AFTER_TIMESTAMP_SECONDS = (
        "gauge",
        "Expiry of the deployed certificate, for those on this host and the failing ones.",
        ("host", "kind", "name"),
    )
    PROBLEMS = "gauge", "This host's problems, as `certmesh status` reports them.", ("severity",)
    PROBLEM_SINCE_TIMESTAMP_SECONDS = (
        "gauge",
        "Start of each listed problem. `origin` is set if another key holder has it.",
        ("code", "subject", "severity", "origin"),
    )
    MEMBER_LAST_SEEN_TIMESTAMP_SECONDS = "gauge", "Time of a host's last heartbeat.", ("host",)
    MEMBER_CLOCK_SKEW_SECONDS = (
        "gauge",
        "How far a host's clock was ahead of the primary's at its last heartbeat.",
        ("host",),
    )
    REPLICA_LAG_EVENTS = "gauge", "Journal rows that a standby is behind.", ("standby",)
    STANDBY_REACHABLE = (
        "gauge",
        "1 if a standby is reachable, 0 if the primary or the hosts cannot reach it.",
        ("standby",),
    )
    BUNDLE_SEQUENCE = "gauge", "Journal sequence number of this host's latest trust bundle."
    BUNDLE_AGE_SECONDS = "gauge", "Time since the trust bundle was last changed and signed."
    REVOCATION_ENFORCING_MEMBERS = (
        "gauge",
        "Online hosts that have the latest trust bundle, and so enforce every revocation.",
    )
    FAILOVERS_TOTAL = "counter", "Promotions of this host to primary, by cause.", ("cause",)
    FAILOVER_LAST_DURATION_SECONDS = (
        "gauge",
        "Time from the last contact with the previous primary to this host's latest promotion.",
    )
    SURVIVES_UNTIL_TIMESTAMP_SECONDS = (
        "gauge",
        "Time until which all hosts keep working without a CA; on a non-primary, only this host.",
    )
    WORKER_UP = (
        "gauge",
        "1 if a process of this host is sending its heartbeats on time.",
        ("worker",),
    )
    WORKER_RESTARTS_TOTAL = (
        "counter",
        "Process restarts since the node started, including manual ones.",
        ("worker",),
    )
    WORKER_LAST_SUCCESS_TIMESTAMP_SECONDS = (
        "gauge",
        "Time of a process's last successful iteration.",
        ("worker",),
    )
    WORKER_ITERATION_DURATION_SECONDS = (
        "histogram",
        "Duration of one worker iteration, including waits for other machines.",
        ("worker",),
        TASK_BUCKETS_S,
    )
    BROKER_REQUESTS_TOTAL = (
        "counter",
        "Requests handled by the broker, by result: `ok`, `deferred` or an error code.",
        ("kind", "result"),
    )
    BROKER_QUEUE_DEPTH = (
        "gauge",
        "Work items waiting for a service, capped at 10,000.",
        ("service",),
    )
    BROKER_TURN_DURATION_SECONDS = (
        "histogram",
        "Time for which one batch blocked the broker's loop.",
        (),
        BATCH_BUCKETS_S,
    )
    BROKER_LOOP_BUSY_MAX_SECONDS = "gauge", "Longest batch since the broker started."
    HTTP_REQUEST_DURATION_SECONDS = (
        "histogram",
        "Time from receiving request headers to responding, including long polls.",
        ("listener", "route", "method", "status"),
        HTTP_BUCKETS_S,
    )
    TLS_HANDSHAKE_FAILURES_TOTAL = (
        "counter",
        "Failed TLS handshakes, by the reason that the TLS library reported.",
        ("listener", "reason"),
    )
    AUDIT_EVENTS_TOTAL = "counter", "Audit log entries on this host."
    AUDIT_CHAIN_OK = (
        "gauge",
        "0 if a host's recorded head contradicts the journal or the last check found a bad row.",
    )
    STORAGE_OK = (
        "gauge",
        ("0 if this host cannot write, because its disk is full or its database is down."),
    )
    BACKUP_LAST_SUCCESS_TIMESTAMP_SECONDS = "gauge", "Time of this host's last successful backup."


class MetricSample(Body, frozen=True):
    """The value of one metric series.

    `metric` is a `Metric` member name, and `labels` holds its label values in order. For a
    histogram, `value` is the sum of the observations and `buckets` holds the count per bucket; the
    last bucket is unbounded.
    """

    metric: Text
    labels: tuple[Text, ...]
    value: float
    buckets: tuple[Count, ...] = ()


class HostMetrics(Body, frozen=True):
    """The metrics of one host, or None where unknown.

    `served` is whether the host serves its latest certificate.
    """

    host: Host
    role: Role
    not_before: UnixSeconds | None = None
    not_after: UnixSeconds | None = None
    renew_at: UnixSeconds | None = None
    issued_at: UnixSeconds | None = None
    served: bool | None = None
    seen_at: UnixSeconds | None = None
    skew_s: int | None = None


class MetricsView(Reply, frozen=True, tag="metrics-view"):
    """A snapshot of all metrics of this node."""

    readings: tuple[MetricSample, ...]
    hosts: tuple[HostMetrics, ...] = ()


class GetMetrics(Request, frozen=True, tag="get-metrics"):
    """Get all metrics. This takes the broker at most a few milliseconds."""
