"""The health of whole hosts: what each reports about itself, and which have gone silent."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from broker.common import sentences
from broker.common.errors import MeshError
from broker.common.sentences import Command, Sentence, Wording, on_host
from broker.common.settings.hooks import list_hook_executables
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.common.text import abbreviate_list, replace_unprintable
from broker.common.units import UnixSeconds
from broker.server.engine.core.caller import Moment
from broker.server.engine.host_reports.deployments import MemberDeployments
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services, presence
from broker.server.holders.revocation_publishing.proxy_checks import list_open_sites
from broker.server.ledger.rows import MemberRow
from broker.server.monitoring.health import local_names
from broker.server.monitoring.health.finding import Finding, delegate
from broker.server.monitoring.health.rules import get_rule
from broker.server.monitoring.health.state import HealthState
from broker.wire.certificates.deployments import (
    CHECK_SITES_MAX,
    DEFAULT_CHECK_ADDRESS,
    HOST_PROBLEMS_MAX,
    Duties,
    HostReport,
)
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.monitoring.problems import (
    Action,
    HealthProblem,
    Problem,
    build_action,
    build_problem,
)
from broker.wire.monitoring.problems import ProblemCode as Code
from broker.wire.revocation.site_reports import PASSED, UNTESTED, InspectionReport, SiteTests

HOSTS_MAX = 256
CHECK_SILENCE_MS = 20_000
TEXT_LENGTH_MAX = 400
_STOPPED = {Code.PROCESS_CRASHING, Code.PROCESS_DOWN, Code.PROCESS_UNRESPONSIVE}
_UNSEEN = {
    *_STOPPED,
    Code.CERTIFICATE_DAMAGED,
    Code.CHECK_BYPASSED,
    Code.CHECK_DOWN,
    Code.CHECK_UNVERIFIED,
    Code.LEDGER_UNWRITABLE,
    Code.SETTINGS_INVALID,
}
"""The problems of a member that the primary cannot infer from its heartbeats."""


def build_report(health: HealthState, at: Moment) -> HostReport:
    """Describe this host from its latest findings, without those that a restart causes."""
    settings = health.settings
    saved = _read_settings(health, at)
    lasting = [
        _shorten(problem)
        for problem in health.found
        if problem.code in _UNSEEN
        and (problem.code not in _STOPPED or (problem.since or 0) < at.now)
    ]
    # Key holders exchange all their problems in probes.
    problems = lasting[:HOST_PROBLEMS_MAX] if health.node.role == "member" else []
    checkers = {name for name in health.processes.programs if name.startswith(Service.RENEWAL)}
    can_notify = not any(problem.subject.startswith(Service.NOTIFY) for problem in health.found)
    report = HostReport(
        has_probes=bool(saved.renewal.probe),
        has_check=bool(saved.listen.check),
        check_sites=saved.check.sites[:CHECK_SITES_MAX],
        check_listen="" if saved.listen.check == DEFAULT_CHECK_ADDRESS else saved.listen.check,
        often_off=settings.health.often_off,
        is_stalled=bool(checkers) and checkers <= {problem.subject for problem in lasting},
        problems=tuple(problems),
        audience=settings.notify.recipients_checksum if problems and can_notify else "",
        has_verified_sites=at.now_ms < health.roster.publishing.sites_until_ms
        and set() < set(saved.check.sites) <= set(health.roster.publishing.sites.enforcing),
        has_open_site=any(problem.code == Code.CHECK_BYPASSED for problem in lasting),
        ssh=health.node.own_certificate.ssh if health.node.role == "primary" else None,
        has_hooks=_has_deploy_hooks(health, saved),
        local_names=local_names.list_own(health.processes, at.now_ms),
    )
    return _add_sites(health, report, saved, at)


def _add_sites(health: HealthState, report: HostReport, saved: Settings, at: Moment) -> HostReport:
    """Carry over what the renewal worker has reported about the sites."""
    node = health.node
    view = node.mesh_view
    own_id = node.membership.member_id if node.membership else ""
    own = node.deployments.get(own_id)
    before = node.deployments.get_host(own_id)
    return replace(
        report,
        site_tests=_expire_tests(health, before.site_tests, saved, at),
        inspection=before.inspection if _may_have_sites(own, saved) else InspectionReport(),
        has_unstored_bundle=node.role != "primary" and view.newest_bundle is not view.bundle,
    )


def _expire_tests(
    health: HealthState, tests: SiteTests | None, saved: Settings, at: Moment
) -> SiteTests | None:
    """Drop the results of sites that are no longer tested, and a pass that is no longer recent."""
    if tests is None or not saved.check.sites:
        return None
    is_recent = at.now_ms < health.roster.publishing.sites_until_ms
    results = {
        site: UNTESTED if result == PASSED and not is_recent else result
        for site, result in tests.results.items()
        if site in saved.check.sites
    }
    return replace(tests, results=results)


def _may_have_sites(own: MemberDeployments | None, saved: Settings) -> bool:
    """A worker that starts on a host without sites reports nothing, so it ends no finding."""
    setups = (report.setup for report in (own.reports if own else ()))
    return bool(saved.check.sites) or any(setup is None or setup.backend for setup in setups)


def _shorten(problem: HealthProblem) -> HealthProblem:
    """Keep what the primary shows. It takes the remedy from its own rules, not from a member."""
    return HealthProblem(
        problem.code,
        subject=problem.subject,
        **pack(
            text=problem.marked_text.truncate(TEXT_LENGTH_MAX),
            summary=problem.marked_summary.truncate(TEXT_LENGTH_MAX),
            detail=problem.marked_detail.truncate(TEXT_LENGTH_MAX),
        ),
    )


def _has_deploy_hooks(health: HealthState, saved: Settings) -> bool:
    with suppress(OSError):
        if list_hook_executables(health.paths.home, "deploy"):
            return True
    return any("renewed" in hook.event for hook in saved.hook)


def iter_check_faults(health: HealthState, at: Moment) -> Iterator[Problem]:
    saved = _read_settings(health, at)
    admitting = set(health.roster.publishing.sites.admitting)
    with suppress(MeshError):  # the ledger's failure has its own problem
        admitting.update(list_open_sites(health.roster.publishing) if saved.check.sites else ())
    for site in saved.check.sites:
        name = site.removeprefix("tcp://")
        if site in admitting and site not in health.roster.publishing.sites.failing:
            text = f"{name} admits revoked certificates, because its proxy does not ask the check"
            if site not in health.roster.publishing.sites.admitting:
                text = f"{name} has admitted a revoked certificate, and not asked the check since"
            yield build_problem(Code.CHECK_BYPASSED, text, Action("certmesh doctor"), name)
        elif site in health.roster.publishing.sites.failing:
            text = f"{name} does not answer, or refuses without the revocation check's verdict"
            yield build_problem(Code.CHECK_UNVERIFIED, text, Action("certmesh doctor"), name)
    report = health.roster.publishing.check_report
    address = saved.listen.check
    silent_ms = at.now_ms - max(report[1] if report else 0, health.saved_ms)
    if address and health.processes.programs and silent_ms > CHECK_SILENCE_MS:
        text = f"the revocation check does not run at {address}, so its sites refuse all clients"
        yield build_problem(Code.CHECK_DOWN, text, Action("certmesh doctor"), Service.GATEWAY.value)


def iter_settings_faults(health: HealthState, at: Moment) -> Iterator[Problem]:
    _read_settings(health, at)
    if not health.is_saved_valid:
        text = "certmesh.toml is invalid, so the node cannot restart"
        yield build_problem(Code.SETTINGS_INVALID, text, Action("certmesh config validate"))


def _read_settings(health: HealthState, at: Moment) -> Settings:
    """Return the saved settings. The broker is not restarted when those of a worker change."""
    with suppress(OSError, MeshError):
        if (stamp := health.paths.settings.stat().st_ctime_ns) != health.saved_stamp:
            health.saved_stamp = stamp
            health.saved_ms = at.now_ms
            health.is_saved_valid = False
        if not health.is_saved_valid:
            health.saved_settings = load_settings(health.paths.settings)
            health.is_saved_valid = True
    return health.saved_settings or health.settings


def iter_problems(health: HealthState, now: UnixSeconds) -> Iterator[Finding]:
    """On the primary, yield one problem for each host that is missed or reports a fault."""
    node = health.node
    for row in iter_missed(node, now):
        summary = describe_absence(node, row.member_id, row.host)
        text = Sentence(t"{summary}: {format_offline_hint(row.host)}")
        yield Finding(
            Code.MEMBER_OFFLINE,
            subject=row.host,
            action=advise_offline(row.host),
            **pack(text=text, summary=summary),
        )
    faulty = (key for key, row in node.deployments.items() if row.host and row.host.problems)
    for member_id in islice(faulty, HOSTS_MAX):
        member = node.ledger.member(member_id)
        report = node.deployments.get_host(member_id)
        if member is None or member.state != "active" or presence.is_offline(node, member, now):
            continue
        has_alerted = report.audience == health.settings.notify.recipients_checksum != ""
        yield delegate(_describe_unhealthy(member.host, report.problems), is_delegated=has_alerted)


def _describe_unhealthy(host: str, problems: Sequence[HealthProblem]) -> HealthProblem:
    rules = [get_rule(problem.code) for problem in problems]
    has_one_fault = len(problems) == 1 and problems[0].code in _UNSEEN
    text = sentences.join("; ", (problem.marked_text for problem in problems))
    summary = sentences.join(
        "; ", (problem.marked_summary or problem.marked_text for problem in problems)
    )
    detail = sentences.join("; ", (problem.marked_detail for problem in problems if problem.detail))
    return HealthProblem(
        Code.MEMBER_UNHEALTHY,
        subject=host,
        severity="error" if any(rule.severity == "error" for rule in rules) else "warning",
        action=Action(rules[0].command if has_one_fault else "certmesh doctor", host),
        **pack(
            text=on_host(host, text).map_parts(_make_printable),
            summary=on_host(host, summary).map_parts(_make_printable),
            detail=detail.map_parts(_make_printable),
        ),
    )


def _make_printable(text: str) -> str:
    return replace_unprintable(text, " ")


def iter_missed(node: NodeState, now: UnixSeconds) -> Iterator[MemberRow]:
    """Yield each offline host that clients rely on."""
    timeout_s = presence.compute_possibly_online_timeout_s(node)
    count = 0
    beatless = (
        node.deployments.ids() | host_services.read_journal(node).keys()
    ) - node.presence.ids()
    for member_id in sorted((*node.presence.list_silent(now, timeout_s), *beatless)):
        names = _name_duties(host_services.get(node, member_id))
        row = node.ledger.member(member_id) if names else None
        if row and row.state == "active" and presence.is_offline(node, row, now):
            yield row
            if (count := count + 1) == HOSTS_MAX:
                return


def is_reporting(node: NodeState, member: MemberRow, now: UnixSeconds) -> bool:
    """Return whether this key holder's copy of a host's reports is current."""
    return member.host == node.host or (
        presence.get_last_seen_time(node, member, now) is not None
        and not presence.is_offline(node, member, now)
    )


def excuse_if_often_off(node: NodeState, problem: Problem, now: UnixSeconds) -> Problem:
    """Send no alert about a sleeping laptop, which catches up when it wakes."""
    row = node.ledger.member_by_host(problem.subject)
    if row and node.deployments.get_host(row.member_id).often_off:
        is_off = presence.is_offline(node, row, now)
        return delegate(problem, is_delegated=is_off)
    return problem


def has_duties(node: NodeState, host: str) -> bool:
    """Return whether `describe_absence` names something that this host would stop serving."""
    row = node.ledger.member_by_host(host)
    return row is not None and bool(_name_duties(host_services.get(node, row.member_id)))


def describe_absence(node: NodeState, member_id: str, host: str) -> str:
    missed = _name_duties(host_services.get(node, member_id))
    effect = f" and may no longer serve {abbreviate_list(missed)}" if missed else ""
    return f"{host} is offline{effect}"


def advise_offline(host: str) -> Action:
    return build_action("certmesh doctor", host, "start it, or if it is running")


def format_offline_hint(host: str) -> Wording:
    return Sentence(t"start it, or run {Command('certmesh doctor', on=host, host_last=True)}")


def _name_duties(owed: Duties) -> list[str]:
    others = {
        "its own certificate": owed.host,
        "SSH logins": owed.ssh_logins,
        "the revocation check": owed.check,
    }
    return [] if owed.often_off else [*owed.services, *filter(others.get, others)]
