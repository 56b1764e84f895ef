"""Find what is wrong with the services that need no change, alike for a dry run and a real one."""

from collections.abc import Iterator, Sequence

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.step_context import Advice
from broker.cli.commands.cert.services.steps.records import Action, Outcome, State, Step
from broker.cli.context import CLIContext
from broker.cli.node import site_findings
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.deploy.service import list_configs, read_status
from broker.common.deploy.sites import DESCRIPTIONS, Site, read_sites
from broker.common.proxy import inspection, site_records
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.survey import Survey
from broker.common.proxy.usability import check, verdicts
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.runtime import memo
from broker.common.sentences import Sentence, with_sudo
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands

_BUSY = Advice(
    "not inspected, because another command is changing this host's sites; repeat this command",
    ProblemCode.SERVICE_PROBLEM,
)


def assess(ctx: CLIContext, steps: Sequence[Step]) -> list[Outcome]:
    """Return an outcome for each step without an action. Call this after any others have run."""
    unchanged = [step for step in steps if step.action is Action.NONE]
    if not unchanged:
        return []
    directory = ServiceFiles.open(ctx, ctx.create_api_client()).directory
    found = {step.label: list(step.remarks) for step in unchanged}
    for label, advice in found.items():
        report = read_status(directory, label).report
        if report.detail and not report.is_backend_down:  # the application is asked below
            advice.append(Advice(read_commands(report.detail), ProblemCode.SERVICE_PROBLEM))
    if sites := [step for step in unchanged if step.file]:
        exposed = {config.label for config in list_configs(directory) if config.is_exposed}
        known = sites[0].configuration if len(unchanged) == len(steps) else None
        with memo.remembering():
            for label, problem in _inspect(ctx, sites, known, exposed):
                found[label].append(problem)
    return [_conclude(label, advice) for label, advice in found.items()]


def _conclude(label: str, advice: list[Advice]) -> Outcome:
    if any(one.code for one in advice):
        return Outcome(label=label, state=State.ATTENTION, advice=tuple(dict.fromkeys(advice)))
    return Outcome(label=label, state=State.DONE)


def _inspect(
    ctx: CLIContext, sites: Sequence[Step], known: Configuration | None, exposed: set[str]
) -> list[tuple[str, Advice]]:
    labels = {step.label for step in sites}
    edited = {step.label for step in sites if step.is_edited}
    _ = ctx.settings  # the node's user reads them, not root
    with run_as_root_if_started_as_root(), site_records.lock_for_reading() as is_idle:
        if not is_idle:
            return [(step.label, _BUSY) for step in sites]
        survey = Survey(known)
        records = [record for record in survey.records if record.label in labels]
        findings = inspection.inspect(survey, ctx.home, is_planned=True).findings
        judged = _judge(survey, [record for record in records if record.label not in edited])
    found = list(_iter_failed_tests(ctx, records))
    found += (
        (finding.service, Advice(site_findings.describe(ctx, finding), finding.code))
        for finding in inspection.drop_accepted(findings, exposed)
        if finding.service in labels
    )
    for label, verdict in judged.items():
        if verdict.problem:
            text = read_commands(f"{verdict.problem}; {verdict.step}")
            found.append((label, Advice(text, ProblemCode.SERVICE_PROBLEM)))
    return found


def _judge(survey: Survey, records: Sequence[SiteRecord]) -> dict[str, Verdict]:
    """Visit the sites that were unusable. The others take only a connection to the backend."""
    unusable = [record for record in records if _was_unusable(record)]
    others = [record for record in records if record not in unusable]
    return check.judge_all(survey, unusable) | check.judge_all(survey, others, is_routine=True)


def _was_unusable(record: SiteRecord) -> bool:
    verdict = verdicts.load(record.label, record.backend)
    return verdict is not None and verdict.is_unusable


def _iter_failed_tests(
    ctx: CLIContext, records: Sequence[SiteRecord]
) -> Iterator[tuple[str, Advice]]:
    """The node tests the running proxy, which may not have loaded the files that root reads."""
    failed = {site.label: site for site in read_sites(ctx.paths.run) or () if site.has_fault}
    if not failed:
        return
    doctor = with_sudo(ctx.format_command("doctor"))
    for record in records:
        for target in map(parse_tls_probe_target, record.tested):
            if site := failed.get(Site(target.host, target.port).label):
                text = Sentence(
                    t"at the node's last test, {site.label} {DESCRIPTIONS[site.result]}; reload "
                    t"{record.proxy} if you have corrected its files, or else run: {doctor}"
                )
                yield record.label, Advice(text, ProblemCode.SERVICE_PROBLEM)
