"""Find what is wrong with this host's sites, for the commands, `doctor` and the node alike.

`inspect_host` needs root, and reads nothing that the node can write. `conclude` then adds what only
the node's own files tell. The sites are those that certmesh wrote or guards, and any other that
asks the check in a proxy that `Survey` finds.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.proxy import nginx_addresses, nginx_own_lines, relay, site_records, ways_around
from broker.common.proxy.fragments.kept import KeptGuard
from broker.common.proxy.nginx import Nginx
from broker.common.proxy.process import Proxy
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.survey import Survey
from broker.common.proxy.usability import check
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.settings.sections import Settings
from broker.common.text import abbreviate_list
from broker.wire.hosts.invite import TEXT_LENGTH_MAX
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation import site_findings as wire
from broker.wire.revocation.site_findings import Inspection, SiteFinding


def inspect_host(home: Path) -> Inspection | None:
    """Inspect the sites of the node in `home`, or return None while a command has them.

    This also renews the verdicts on their applications that are due.
    """
    with site_records.lock_for_reading() as is_idle:
        if not is_idle:
            return None
        survey = Survey()
        check.judge_all(survey, site_records.list_live(home), is_routine=True)
        return inspect(survey, home)


def judge_applications(home: Path) -> dict[str, Verdict]:
    """Judge every site of the node in `home` now, unless a command has them."""
    with site_records.lock_for_reading() as is_idle:
        records = site_records.list_live(home) if is_idle else ()
        return check.judge_all(Survey(), records) if records else {}


def inspect(survey: Survey, home: Path, *, is_planned: bool = False) -> Inspection:
    """The caller holds the lock. `is_planned` says that it has compared the sites' addresses."""
    records = [record for record in survey.records if record.home == str(home)]
    live = [record for record in records if record.is_live]
    inspected = {record.label for record in live if survey.find_configuration(record)}
    findings = [finding for record in records for finding in _check_file(record)]
    if not is_planned:
        findings += _check_addresses(survey, [record for record in live if not record.is_kept])
    findings += _check_written(survey, [record for record in live if not record.is_kept])
    findings += (found for one in records if one.is_kept for found in _check_kept(survey, one))
    kept_names = {name for record in records if record.is_kept for name in record.names}
    written = {record.label for record in live}
    foreign = {record.label for record in survey.records if record.home != str(home)}
    for proxy, site in survey.sites:
        if site.guard is None or (label := site.guard.service) in foreign:
            continue
        if site.name not in kept_names:
            findings += ways_around.iter_in_guard(site.name, site.guard)
        if label and label not in written:
            inspected.add(label)
            for backend in site.backends:
                findings += ways_around.iter_to_application(survey, label, proxy, backend)
    result = _limit(sorted(inspected), findings)
    return replace(result, has_unloaded_change=survey.has_unloaded_change())


def keep_uncured(result: Inspection, previous: Inspection) -> Inspection:
    """Keep the earlier faults of a proxy that may still be running with them."""
    if not result.has_unloaded_change:
        return result
    kept = (finding for finding in previous.findings if finding.is_in_proxy)
    return _limit(result.inspected, [*result.findings, *kept])


def conclude(
    result: Inspection, home: Path, configs: Sequence[ServiceDescription], settings: Settings
) -> Inspection:
    """Drop the ways around that the operator has accepted, and compare with the node's files."""
    exposed = {config.label for config in configs if config.is_exposed}
    findings = drop_accepted(result.findings, exposed)
    return _limit(result.inspected, [*findings, *_compare_with_node(home, configs, settings)])


def drop_accepted(findings: Iterable[SiteFinding], exposed: Container[str]) -> list[SiteFinding]:
    """Leave out what `--backend-exposed` has accepted, and offer that option where it would."""
    kept = []
    for finding in findings:
        if not (finding.is_acceptable and finding.service):
            kept.append(finding)
        elif finding.service not in exposed:
            # Not as the command, which a dashboard would offer as the cure.
            advice = (
                f"{finding.advice}; if that way has to stay, or a firewall closes it, give "
                f"--backend-exposed to cert edit {finding.service}"
            )
            kept.append(replace(finding, advice=advice))
    return kept


def _compare_with_node(
    home: Path, configs: Sequence[ServiceDescription], settings: Settings
) -> Iterator[SiteFinding]:
    """Yield where root's records disagree with the node's own files."""
    by_label = {config.label: config for config in configs}
    for record in site_records.list_all():
        if record.home == str(home) and not record.trial:
            yield from _compare(record, by_label.get(record.label), settings)


def _compare(
    record: SiteRecord, config: ServiceDescription | None, settings: Settings
) -> Iterator[SiteFinding]:
    label = record.label
    if record.is_kept and not record.tested:
        return  # its lines are yet to be added, or to be deleted
    if config is None:
        if record.is_live:
            advice = f"to end the site, run sudo certmesh cert remove {label}; to keep it"
            detail = f"nothing renews the certificate of {record.file}"
            if record.is_kept:
                detail = f"{record.names[0]} admits nobody, because its service {label} is gone"
            yield _build_fault(record, detail, record.command, advice)
    elif config.unfinished:
        return  # the service's own state says so
    elif not record.text or config.backend != record.backend:
        detail = f"the command that sets up the site of {label} has not finished"
        yield _build_fault(record, detail, record.command)
    elif record.check and not record.reaches_check(settings.listen.check):
        yield _build_fault(
            record, f"{label} admits nobody, because the check is not at {record.check}"
        )
    elif not set(record.tested) <= set(settings.check.sites):
        yield _build_fault(record, f"nothing tests that {label} asks for its list")


def _check_file(record: SiteRecord) -> Iterator[SiteFinding]:
    if record.trial:
        detail = f"a change to {record.file} was interrupted"
        yield _build_fault(record, detail, record.trial.command)
    elif record.text and not record.is_live:
        yield _build_fault(record, f"{record.file} is missing")


def _check_addresses(survey: Survey, records: Sequence[SiteRecord]) -> Iterator[SiteFinding]:
    """Yield one finding for each nginx, because one command corrects all its sites."""
    for record in {one.container: one for one in records if one.proxy == "nginx"}.values():
        try:
            stale = nginx_addresses.find_stale(record, survey.find_configuration(record))
        except ConflictError as error:
            yield SiteFinding(ProblemCode.SITE_BROKEN, record.label, error.detail, error.hint)
            continue
        if stale:
            files = abbreviate_list([one.file for one in stale])
            detail = (
                f"your own nginx sites listen at other addresses than {files}, so nginx may "
                "misdirect clients or fail to start"
            )
            yield _build_fault(record, detail)


def _check_written(survey: Survey, records: Sequence[SiteRecord]) -> Iterator[SiteFinding]:
    """Go by the record, because the file may no longer say that the site has a list."""
    for record in records:
        proxy = survey.proxies.get((record.proxy, record.container))
        if record.check and (proxy or not record.container):  # a port is open without the proxy too
            yield from ways_around.iter_to_application(survey, record.label, proxy, record.backend)
        if proxy and (found := survey.find_relay(proxy, record)):
            yield from relay.judge(proxy, found, record)
        if isinstance(current := survey.find_configuration(record), Nginx):
            yield from nginx_own_lines.check(record, current.proxy.locate, current.files)


def _check_kept(survey: Survey, record: SiteRecord) -> Iterator[SiteFinding]:
    """A site that was never guarded is no problem until it refers to its fragment."""
    label = record.label
    if current := survey.find_configuration(record):
        own = KeptGuard(current, record)
        if record.tested or own.is_referenced():
            yield from (ways_around.build_finding(label, gap) for gap in own.list_gaps())
    proxy = survey.proxies.get((record.proxy, record.container))
    if record.tested and (proxy or not record.container):
        for backend in _list_backends(survey, proxy, record):
            yield from ways_around.iter_to_application(survey, label, proxy, backend, record.names)


def _list_backends(survey: Survey, proxy: Proxy | None, record: SiteRecord) -> list[str]:
    """Return a kept site's `--backend`, and wherever else its own lines pass requests."""
    sites = (site for other, site in survey.sites if other == proxy and site.name in record.names)
    found = sorted({backend for site in sites for backend in site.backends})
    given = survey.locate(proxy, record.backend).endpoints
    others = (one for one in found if given.isdisjoint(survey.locate(proxy, one).endpoints))
    return [record.backend, *others]


def _build_fault(record: SiteRecord, detail: str, words: str = "", advice: str = "") -> SiteFinding:
    command = f"certmesh {words}"
    if not words or len(command) > TEXT_LENGTH_MAX:
        command = f"certmesh cert edit {record.label}"
    return SiteFinding(ProblemCode.SITE_BROKEN, record.label, detail, advice, command)


def _limit(inspected: Sequence[str], findings: Sequence[SiteFinding]) -> Inspection:
    """Keep first an opening of each site, so that no site passes for closed because of a limit."""
    ranks: dict[SiteFinding, tuple[bool, int]] = {}
    counts: dict[str, int] = {}
    # An opening that may be accepted comes after one that may not, which is never dropped.
    for finding in sorted(dict.fromkeys(findings), key=lambda one: one.is_acceptable):
        is_opening = finding.code in wire.OPENINGS
        counts[finding.service] = counts.get(finding.service, 0) + is_opening
        ranks[finding] = (not is_opening, counts[finding.service])
    kept = (
        replace(one, detail=one.detail[:TEXT_LENGTH_MAX], advice=one.advice[:TEXT_LENGTH_MAX])
        for one in sorted(ranks, key=ranks.__getitem__)[: wire.FINDINGS_MAX]
    )
    return Inspection(tuple(inspected[: wire.INSPECTED_MAX]), tuple(kept))
