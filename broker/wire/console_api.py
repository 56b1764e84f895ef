"""JSON bodies of the admin API: those of the routes that `@endpoint` does not declare.

No body contains an operator name. The console derives it from the authenticated caller.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from broker.common.sentences import Draft
from broker.wire.authority.policy import Patterns
from broker.wire.base import Body, Message, RedactedRepr, with_schema_name
from broker.wire.command_spans import Commands, Marked, pack
from broker.wire.hosts.roster import Domains
from broker.wire.ids import Count, Hex, Host, Sequence, ServedState, Term, Text, UnixSeconds
from broker.wire.people.access import Person
from broker.wire.people.tokens import Scopes

INVITE_TTL_S_MAX = 365 * 86_400


@with_schema_name("InviteBody")
class CreateInviteBody(Body, frozen=True):
    """Body of POST /v1/invites. A `ttl_s` of 0 uses the setting `enrollment.invite_ttl`.

    With `uses`, which needs the `admin` scope, the invite is reusable and `host` is a pattern such
    as `web-*`. Hosts must then join from one of `networks`, if any are given. `approve` queues each
    join for approval; if it is null, the mesh's profile decides. `person` becomes the owner of each
    host that joins. An API token cannot set it. `below`, which needs the `admin` scope, grants the
    host domains in which it takes service names without an approval.
    """

    host: Host
    sans: tuple[Text, ...] = ()
    ttl_s: Annotated[int, Meta(ge=0, le=INVITE_TTL_S_MAX)] = 0
    rejoin: bool = False
    uses: Count = 0
    networks: Patterns = ()
    approve: bool | None = None
    person: Person = ""
    below: Domains = ()


class InviteCreated(RedactedRepr, Message, frozen=True, tag="invite-created"):
    """A new invite, whose secret is shown only this once.

    `invite` is the `cm1:` string, and `places` lists the primary's addresses in it. `uses` is 0
    unless the invite is reusable.
    """

    invite: Annotated[str, Meta(max_length=4096)]
    invite_id: Hex
    host: Host
    sans: tuple[Text, ...]
    expires_at: UnixSeconds
    state: Text
    pin: Hex
    mesh_id: Hex
    places: tuple[Text, ...] = ()
    uses: Count = 0
    networks: Patterns = ()
    approve: bool = False
    person: Person = ""
    below: Domains = ()


class CertificateView(Message, frozen=True, tag="certificate-view"):
    """Response of GET /v1/certificate: this node's certificate and the paths of its files.

    If there is no certificate, `present` is false and the other fields are empty.
    """

    host: Host
    present: bool
    serial: Hex
    not_before: UnixSeconds | None
    not_after: UnixSeconds | None
    renew_at: UnixSeconds | None
    served: ServedState
    served_serial: Hex
    sans: tuple[Text, ...]
    last_error: Text
    files: dict[str, str]


@with_schema_name("HookLine")
class HookListEntry(Body, frozen=True):
    """One hook. `source` is `settings`, or the subdirectory of `hooks.d` that contains it."""

    name: Text
    command: tuple[Text, ...]
    event: tuple[Text, ...]
    timeout_ms: Count
    user: Text
    retries: Count
    source: Text = "settings"


@with_schema_name("IdleHook")
class IgnoredHookFile(Body, frozen=True):
    """A file in `hooks.d` that will not run, with the reason."""

    name: Text
    why: Text


class HooksView(Message, frozen=True, tag="hooks-view"):
    """Response of GET /v1/hooks."""

    hooks: tuple[HookListEntry, ...]
    idle: tuple[IgnoredHookFile, ...] = ()


@with_schema_name("HookBody")
class RunHookTestBody(Body, frozen=True):
    """Body of POST /v1/hooks/test. `hook` is a name from GET /v1/hooks."""

    hook: Text


class HookRun(Body, frozen=True):
    """One run of a hook, as stored in `hook-runs.ndjson`.

    `exit` is the exit status: the negated signal number if the hook was killed, 127 if it could not
    be started, or null if unknown. `output` is the tail of its combined stdout and stderr.
    `cut_short` means that a node shutdown interrupted it. It then runs again at the next start, but
    at most three times per certificate, because the hook itself may be restarting the node.
    `dry_run` marks a test run.
    """

    at: UnixSeconds
    hook: Text
    event: Text
    exit: int | None
    took_s: float
    timed_out: bool = False
    output: Annotated[str, Meta(max_length=8192)] = ""
    serial: Text = ""
    cut_short: bool = False
    dry_run: bool = False

    @property
    def failed(self) -> bool:
        """Whether the hook exited unsuccessfully or timed out."""
        return self.exit != 0 or self.timed_out


CRLState = Literal["newest", "old", "none", "open", "shut", "silent"]


class CRLProbeResult(Body, frozen=True):
    """The CRL that a service on this host has loaded, as determined by probing it.

    `has` is `newest`, `old` (it accepts a certificate revoked since), `none` (it checks no CRL),
    `open` (it requests no client certificate), `shut` (it rejects even this host) or `silent` (no
    response).
    """

    target: Text
    has: CRLState


class CRLProbeReport(Body, frozen=True):
    """Output of `python -m workers.renewal --test-lists`: one result per probed port.

    `crl_number` is the number of the CA's latest CRL. `trouble` explains why nothing was probed.
    `sites` has the results for `[check] sites`.
    """

    crl_number: Count = 0
    looks: tuple[CRLProbeResult, ...] = ()
    trouble: Text = ""
    sites: tuple[CRLProbeResult, ...] = ()


class HookTestResult(HookRun, frozen=True):
    """Output of `python -m workers.renewal --test-hook NAME`: the run, its user and environment."""

    user: Text = ""
    environment: dict[str, str] = msgspec.field(default_factory=dict)


class HookRunsView(Message, frozen=True, tag="hook-runs-view"):
    """Response of GET /v1/hooks/runs, newest first."""

    runs: tuple[HookRun, ...]


@with_schema_name("Health")
class HealthCheckResponse(Body, frozen=True):
    """Response of GET /healthz and /readyz. `reason` explains a failure."""

    status: Text
    reason: Text = ""


@with_schema_name("RehearsalStep")
class DrillCheckResult(Body, frozen=True):
    """One check of a failover drill and its result. `hint` says how to fix a problem."""

    name: Text
    state: Literal["ok", "warn", "fail", "skip"]
    detail: Text
    hint: Text = ""
    took_ms: Count = 0
    detail_commands: Commands = None
    hint_commands: Commands = None

    marked_detail = Marked("detail")
    marked_hint = Marked("hint")


def build_check(
    name: str,
    state: Literal["ok", "warn", "fail", "skip"],
    detail: Draft,
    hint: Draft = "",
    took_ms: int = 0,
) -> DrillCheckResult:
    return DrillCheckResult(name, state, took_ms=took_ms, **pack(detail=detail, hint=hint))


class DrillReport(Body, frozen=True):
    """JSON output of `python -m broker rehearse`: a failover drill on copies of this node's files.

    `standbys` are the standbys in the copied roster. `others` counts the active members other than
    `host`. `survives_until` is the earliest expiry among active members.
    """

    steps: tuple[DrillCheckResult, ...]
    host: Text = ""
    primary: Text = ""
    standbys: tuple[Text, ...] = ()
    others: Count = 0
    term: Term = 0
    sequence: Sequence = 0
    survives_until: UnixSeconds | None = None


DEFAULT_DASHBOARD_HTTPS_PORT = 7648


@with_schema_name("DashboardBody")
class OpenDashboardSessionBody(Body, frozen=True):
    """Body of POST /v1/dashboard/open: the scopes of the new session.

    With `https`, the link is for the HTTPS listener, which other devices can reach. It opens on
    `port`, or on the default port if that is 0.
    """

    scopes: Scopes = ("admin",)
    https: bool = False
    port: Annotated[int, Meta(ge=0, le=65_535)] = 0


@with_schema_name("DashboardLink")
class DashboardLoginLink(RedactedRepr, Message, frozen=True, tag="dashboard-link"):
    """A single-use dashboard login link that is valid for `ttl_s` and shown only this once."""

    url: Text
    ttl_s: Count
    operator: Text
    scopes: tuple[Text, ...]


@with_schema_name("TargetGroup")
class PrometheusTargetGroup(Body, frozen=True):
    """Response item of GET /v1/sd: Prometheus targets that share the same labels."""

    targets: tuple[Text, ...]
    labels: dict[str, Text]
