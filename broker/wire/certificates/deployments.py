"""What a node reports about the certificates that it deploys."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.common import sentences
from broker.common.sentences import Sentence, Wording
from broker.wire import ids, stored_wording
from broker.wire.base import Body, Reply, Request
from broker.wire.certificates.local_names import AnnouncedNames
from broker.wire.command_spans import Commands, Marked
from broker.wire.hosts.replacement import ServiceSetup
from broker.wire.monitoring.problems import Action, HealthProblem, Problem, build_action
from broker.wire.people.ssh_trust import ALLOW_MAX, AllowedRole, SSHHostReport
from broker.wire.revocation.site_reports import InspectionReport, SiteTests

DEPLOYMENTS_MAX = 64
STORED_MAX = 4
"""Limit on the service certificates in one report. Those that need attention come first."""

SUCCESSOR_LENGTH_MAX = 253
SOURCE_NAMES_MAX = 100
SITES_MAX = 16

DeploymentStep = Literal["", "issue", "copy", "reload", "probe"]
"""The step at which a deployment failed, or empty.

`issue` obtains and stores the certificate, `copy` writes the service's files, `reload` makes the
service load them, and `probe` checks what its ports present.
"""


class StoredCertificate(Body, frozen=True):
    """A certificate whose key is still on the host."""

    serial: ids.Hex
    not_after: ids.UnixSeconds


class SourceFault(Body, frozen=True):
    """Why a service gets no new certificate from its source, and what cures that.

    `cause` is a `broker.common.deploy.source_faults.Cause`, or one of a later release. `advice`
    says what to do, or when `command` applies. That is empty unless a certmesh command is the cure.
    """

    cause: ids.Text
    reason: ids.Text
    advice: ids.Text = ""
    command: ids.Text = ""

    @property
    def remedy(self) -> str:
        return f"{self.advice}, run sudo {self.command}" if self.command else self.advice

    @property
    def text(self) -> str:
        """The whole fault as one sentence, for logs, alerts and older releases."""
        return "; ".join(filter(None, (self.reason, self.remedy)))


class SourceReport(Body, frozen=True, omit_defaults=True):
    """The files that another program renews, their issuer, and the names of the service.

    `fault` is also in the report's detail, as text. `chain` identifies the deployed certificate
    with its intermediates. `gained` are names that it did not have when the operator chose.
    """

    certificate: ids.Text
    key: ids.Text = ""
    issuer: ids.Text = ""
    names: Annotated[tuple[ids.Text, ...], Meta(max_length=SOURCE_NAMES_MAX)] = ()
    ca: ids.Text = ""
    fault: SourceFault | None = None
    chain: ids.Hex = ""
    gained: Annotated[tuple[ids.Text, ...], Meta(max_length=SOURCE_NAMES_MAX)] = ()


class SiteReport(Body, frozen=True):
    """The last test of whether a site refuses revoked clients. See `common.deploy.sites`."""

    site: ids.Text
    result: ids.Text
    is_required: bool = False
    is_overdue: bool = False


class ServiceRenewal(Body, frozen=True):
    """An operator's request that a host renew one of its services."""

    label: ids.Host
    request_id: ids.Hex


ServiceRenewals = Annotated[tuple[ServiceRenewal, ...], Meta(max_length=DEPLOYMENTS_MAX)]


class DetailParts(Body, frozen=True):
    """What is wrong with a service, and what to do. A source's remedy is in its `SourceFault`."""

    cause: ids.Text
    hint: ids.Text = ""


class DeploymentReport(Body, frozen=True, omit_defaults=True):
    """The state of one service certificate on the node that deploys it.

    `serial` and `not_after` describe the certificate that is really deployed, which is not the
    newest one after a rollback. They are empty and null until there is one. `detail` says what
    needs attention, and is empty otherwise. `place` is the directory with the service's files, and
    `probes` are the ports that are checked. `setup` is null from an older node, or if there is no
    room for it.

    `state` is the result of the last deployment. `verdict` is the state of the service, which also
    covers its renewal, its names and its CRL, and is null from an older node. `is_down` means that
    the files are in place, but the service is stopped or its port is closed. `fails_crl_test` means
    that it has its certificate, but a port admits revoked clients or refuses valid ones.

    Two fields matter if the CA has lost its records. `is_client` means that the live
    certificate is for a client. `stored` are the newest certificates besides the deployed one.

    `changed_at` is when an operator last changed the service, or 0 if that is not known.
    `is_unverified` means that its ports show no fault, but a wildcard or site was not confirmed.
    `approval_hint` is the CA's advice on how to approve the request, if nothing else is missing.
    `successor` is the container that runs in place of the service's, as in a renamed project.
    `source` is null unless another program renews the certificate, which the CA then knows nothing
    about. `sites` is null from an older node, or if there is no room for it. `answered` is the ID
    of the last `ServiceRenewal` that has a result.

    `parts` is null unless `detail` includes a remedy. It is also null from an older node, or if
    there is no room for it. `needs_restart` means that the new files are in place, and nothing asks
    the service to load them. `is_usable` means that the last test of its site reached the
    application. An older node tests no site.
    """

    label: ids.Host
    state: ids.ServedState
    step: DeploymentStep = ""
    detail: ids.Text = ""
    serial: ids.Hex = ""
    not_after: ids.UnixSeconds | None = None
    place: ids.Text = ""
    probes: Annotated[tuple[ids.Text, ...], Meta(max_length=8)] = ()
    setup: ServiceSetup | None = None
    verdict: ids.DeploymentState | None = None
    is_down: bool = False
    fails_crl_test: bool = False
    is_client: bool = False
    stored: Annotated[tuple[StoredCertificate, ...], Meta(max_length=STORED_MAX)] = ()
    changed_at: ids.Count = 0
    is_unverified: bool = False
    approval_hint: ids.Text = ""
    successor: Annotated[str, Meta(max_length=SUCCESSOR_LENGTH_MAX)] = ""
    source: SourceReport | None = None
    sites: Annotated[tuple[SiteReport, ...], Meta(max_length=SITES_MAX)] | None = None
    answered: ids.Hex = ""
    parts: DetailParts | None = None
    needs_restart: bool = False
    is_usable: bool = False

    @property
    def remedy(self) -> str:
        """The advice that `fault` leaves out, other than the source's."""
        return self.parts.hint if self.parts else self.approval_hint

    @property
    def fault(self) -> str:
        """`detail` without the advice."""
        if self.parts:
            return self.parts.cause
        detail = stored_wording.strip_hint(self.detail, self.remedy)
        if self.source and (fault := self.source.fault):
            return stored_wording.strip_source_remedy(detail, fault.reason, fault.remedy)
        return detail

    @property
    def needs_ca_at(self) -> ids.UnixSeconds | None:
        """When the service stops working if there is no CA, or None if it does not."""
        return None if self.source else self.not_after

    @property
    def chain(self) -> str:
        """Tells apart two chains of one certificate from a source. Otherwise it is empty."""
        return self.source.chain if self.source else ""

    def differs_from(self, serial: str, chain: str) -> bool:
        """Return whether the certificate or, if both are known, its chain is another one."""
        return self.serial != serial or ("" not in {chain, self.chain} and self.chain != chain)

    @property
    def foreign_names(self) -> tuple[str, ...]:
        """The names that it serves with a certificate that is not from this CA."""
        if self.setup and self.setup.kept:
            return (self.setup.kept.name,)
        return self.source.names if self.source else ()

    @property
    def is_backend_down(self) -> bool:
        """Whether every step has worked, but the site's visitors do not get its application."""
        return self.is_down and not self.step

    @property
    def has_source_fault(self) -> bool:
        """Whether the other program's files are overdue or were refused, and nothing worse."""
        return self.source is not None and self.step == "issue"


DeploymentReports = Annotated[tuple[DeploymentReport, ...], Meta(max_length=DEPLOYMENTS_MAX)]

REPORTS_BYTES_MAX = 32_768
"""The texts of a node's reports are shortened until their JSON has this size."""

HOST_PROBLEMS_MAX = 4


CHECK_SITES_MAX = 16
CheckSites = Annotated[
    tuple[Annotated[str, Meta(max_length=280)], ...], Meta(max_length=CHECK_SITES_MAX)
]
"""The first sites of a host's revocation check, for the machine that replaces it."""
CheckAddress = Annotated[str, Meta(max_length=280)]
DEFAULT_CHECK_ADDRESS = "127.0.0.1:7649"


class HostReport(Body, frozen=True):
    """What a node says about itself beside its deployments.

    `has_probes` and `has_check` say whether it is set up to serve its own certificate and the
    revocation check. `is_stalled` means that nothing checks its deployments. `problems` are those
    that only it can see, and `audience` is then a checksum of its own notification targets.
    `has_open_site` means that a site of its revocation check admits revoked certificates, and
    `has_verified_sites` that all have recently refused one. Only the primary sets `ssh`, because it
    sends no heartbeats. `has_hooks` means that a hook deploys its own certificate. `check_listen`
    is the check's address, unless that is the default. `local_names` are those that it announces.
    `site_tests` is null from an older node, and without `check.sites`. `has_unstored_bundle` means
    that it applies revocations that it could not write to its disk.
    """

    has_probes: bool = False
    has_check: bool = False
    often_off: bool = False
    is_stalled: bool = False
    problems: Annotated[tuple[HealthProblem, ...], Meta(max_length=HOST_PROBLEMS_MAX)] = ()
    audience: ids.Hex = ""
    has_open_site: bool = False
    has_verified_sites: bool = False
    check_sites: CheckSites = ()
    ssh: SSHHostReport | None = None
    has_hooks: bool = False
    check_listen: CheckAddress = ""
    local_names: AnnouncedNames = ()
    site_tests: SiteTests | None = None
    inspection: InspectionReport = InspectionReport()
    has_unstored_bundle: bool = False


class Duties(Body, frozen=True):
    """What a host serves: `services`, its `host` certificate, `ssh_logins` and the `check`.

    `ssh` means that its OpenSSH trusts the mesh. `timer_s` is the interval of a timer member.
    """

    services: Annotated[tuple[ids.Host, ...], Meta(max_length=DEPLOYMENTS_MAX)] = ()
    host: bool = False
    ssh: bool = False
    ssh_logins: bool = False
    check: bool = False
    timer_s: ids.Count = 0
    often_off: bool = False
    ssh_allow: Annotated[tuple[AllowedRole, ...], Meta(max_length=ALLOW_MAX)] = ()
    check_sites: CheckSites = ()
    check_listen: CheckAddress = ""


class DeploymentExchange(Body, frozen=True):
    """The part of a heartbeat, or of its reply, that keeps the peer's copy of a report current.

    `digest` identifies the sender's own reports, and is empty until it has any. `held` is the
    digest of the sender's copy of the peer's reports. `reports` is null unless the peer's copy
    differs, so the size of an idle heartbeat does not grow with the number of services. `host`
    accompanies `reports`.
    """

    digest: ids.Hex = ""
    held: ids.Hex = ""
    reports: DeploymentReports | None = None
    host: HostReport | None = None


DeploymentKind = Literal["host", "service", "ssh"]
DeploymentState = ids.DeploymentState
PROBLEM_STATES = frozenset({"waiting", "stale", "failed", "expired", "revoked"})


class SiteVisit(Body, frozen=True):
    """Whether a visitor whom a site admits gets its application, or null if that is not known.

    If not, `problem` is the cause, and `step` may say what to set.
    """

    is_usable: bool | None
    problem: ids.Text = ""
    step: ids.Text = ""


class Deployment(Body, frozen=True):
    """One certificate that a host deploys: its own, a service's, or its SSH host certificate.

    `name` is the label of a service, and otherwise the same as `kind`. `serial` and `not_after`
    describe the certificate that is really deployed. `problem` is a sentence if the deployment
    needs attention, and empty otherwise; `hint` then says what to do. If the host is `offline`, the
    state is `unknown` or the last fault that it reported. `observed_at` is its last report.
    """

    host: ids.Host
    kind: DeploymentKind
    name: ids.Host
    state: DeploymentState
    step: DeploymentStep = ""
    detail: ids.Text = ""
    serial: ids.Hex = ""
    not_after: ids.UnixSeconds | None = None
    place: ids.Text = ""
    probes: tuple[ids.Text, ...] = ()
    offline: bool = False
    problem: ids.Text = ""
    hint: ids.Text = ""
    observed_at: ids.UnixSeconds | None = None
    names: tuple[ids.Text, ...] = ()
    """The names of a service. Only a key holder knows those that the CA has granted."""
    summary: ids.Text = ""
    """`problem` without the underlying error, if it quotes one."""
    command: ids.Text = ""
    """The command to run on `host`, if `hint` ends with one."""
    advice: ids.Text = ""
    """What `hint` says before `command`, if there is a command."""
    source: ids.Text = ""
    """The certificate file that another program renews, or empty if the mesh's CA issues it."""
    issuer: ids.Text = ""
    """Who issued the certificate from `source`."""
    local_names: AnnouncedNames = ()
    """What its host has observed about the `.local` names that it announces for it."""
    hint_commands: Commands = None
    advice_commands: Commands = None
    site_state: ids.Text = ""
    """The `state` of its site, as in the list of sites. It is empty if it has no list."""
    site_caveats: tuple[ids.Text, ...] = ()
    is_backend_unverified: bool = False
    """Its site accepts any certificate from its HTTPS backend."""
    visit: SiteVisit | None = None
    """Set for a site from `--backend`, in the list of a single host."""
    ways_around: tuple[Problem, ...] = ()
    """The ways around its guard that an inspection has found, in the list of a single host."""

    marked_hint = Marked("hint")
    marked_advice = Marked("advice")

    @property
    def key(self) -> str:
        return f"{self.host}/{self.kind}/{self.name}"

    @property
    def marked_problem(self) -> Sentence:
        """`problem` and `detail` quote the host's stored report, which has only text."""
        return stored_wording.read_commands(self.problem).assume_host(self.host)

    @property
    def marked_detail(self) -> Sentence:
        return stored_wording.read_commands(self.detail).assume_host(self.host)

    @property
    def action(self) -> Action:
        if self.command:
            return build_action(self.command, self.host, self._place(self.marked_advice))
        return build_action(advice=self._place(self.marked_hint))

    def _place(self, advice: Sentence) -> Sentence:
        """A service is repaired on its host, but the primary can renew a host's certificate."""
        return advice.assume_host(self.host) if self.kind == "service" else advice

    @property
    def warning(self) -> Wording:
        """The problem with its hint, or "" if there is none."""
        return sentences.join(
            ": ", filter(None, (self.marked_problem, self._place(self.marked_hint)))
        )


class ListDeployments(Request, frozen=True, tag="list-deployments"):
    """List the deployments of up to `limit` hosts after the host `after`, or those of `host`.

    A plain member knows only its own.
    """

    host: ids.Text = ""
    after: ids.Text = ""
    limit: ids.Count = 50


class DeploymentsView(Reply, frozen=True, tag="deployments-view"):
    """A page of deployments, by host. `next_after` is empty on the last one."""

    deployments: tuple[Deployment, ...]
    next_after: ids.Text = ""


def judge_report(report: DeploymentReport | SSHHostReport) -> DeploymentState:
    """Return the state that a host has reported. The reader adds expiry and revocation."""
    return report.verdict or _infer_legacy_state(report)[0]


def judge_visit(report: DeploymentReport, state: str) -> SiteVisit | None:
    """Return None without a site from `--backend`. `state` is the one that the reader has found."""
    if report.setup is None or not report.setup.backend or report.setup.kept:
        return None
    if state == "expired":
        return SiteVisit(is_usable=False, problem="its certificate has expired")
    if report.is_down:
        return SiteVisit(is_usable=False, problem=report.fault, step=report.remedy)
    return SiteVisit(is_usable=True if report.is_usable and state == "served" else None)


def is_service_down(report: DeploymentReport) -> bool:
    return report.is_down if report.verdict else _infer_legacy_state(report)[1]


def _infer_legacy_state(report: DeploymentReport | SSHHostReport) -> tuple[DeploymentState, bool]:
    """Return `verdict` and `is_down` for release 0.3.0, which marks a fault only with a detail."""
    if report.state in {"failed", "stale"}:
        return report.state, False
    if isinstance(report, SSHHostReport):
        return "stale" if report.detail or report.outdated else report.state, False
    if not report.detail:
        return report.state, False
    is_down = report.state == "installed" and report.step in {"reload", "probe"}
    if is_down or not report.step or (report.state, report.step) == ("unknown", "issue"):
        return "waiting", is_down
    return "stale" if report.step == "probe" else "failed", False
