"""Carry out `cert guard`: write the fragment, and see whether the user's lines guard the site.

A site counts as guarded from the run that finds no gap and sees a request refused. Only from then
on does the node test it, and is a missing line a problem.
"""

from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from broker.cli.commands.cert.services import lockstep, node_requests, ownership
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.guard import planning, result, tls_end
from broker.cli.commands.cert.services.guard.result import Findings
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import (
    backend_lookup,
    guard,
    listing,
    messages,
    publishing,
    review,
    shared,
    transaction,
)
from broker.cli.commands.cert.services.sites.planning import Plan, load_configuration
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import CommandRequest, ServiceDescription
from broker.common.proxy import site_files, site_records
from broker.common.proxy.configuration import Configuration, Gap
from broker.common.proxy.fragments import kept
from broker.common.proxy.fragments.base import Lines
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.proxy.site_records import SiteRecord
from broker.wire.hosts.replacement import KeptSite
from broker.wire.monitoring.problems import ProblemCode


class MissingSetup(NamedTuple):
    """The lines that a proxy needs before it can have a guard."""

    proxy: Proxy
    config: ServiceDescription
    lines: list[Lines]


class Prepared(NamedTuple):
    """A guard that has been planned, with all that `carry_out` needs.

    Attributes:
        lines: What the user's site needs, to refer to the fragment.
        remarks: Sentences for the question.
        other_end: Why clients may not reach this proxy's TLS, or "".
    """

    service: ServiceFiles
    config: ServiceDescription
    plan: Plan
    lines: Lines
    remarks: list[str]
    other_end: str


def apply(
    ctx: CLIContext, config: ServiceDescription, allowed: tuple[str, ...], *, dry_run: bool
) -> int:
    """Make the change, print the result, and return the exit status."""
    service = ServiceFiles.open(ctx, ctx.create_api_client(), config.label)
    site = prepare(ctx, service, config, may_repair=not dry_run)
    if isinstance(site, MissingSetup):
        return result.print_setup(ctx, site.proxy, site.config, site.lines, dry_run=dry_run)
    plan = site.plan
    proxy = plan.current.proxy
    if remark := " ".join((*site.remarks, guard.preview(ctx, plan, allowed).strip())).strip():
        ctx.screen.print_note(remark)
    if dry_run:
        return result.print_dry_run(ctx, plan, site.lines)
    if plan.is_needed:
        ctx.confirm(f"Write {plan.new.file} and {messages.describe_reload(proxy)}?")
    ownership.forget_if_gone(ctx.home, service)
    exposed = publishing.list_exposed(service, site.config)
    record, found = lockstep.run(ctx, carry_out(ctx, site, allowed, exposed))
    found = found._replace(site=listing.add_list(ctx, plan, found.site, service.host, allowed))
    return result.print_findings(ctx, service, proxy, record, found)


def prepare(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, *, may_repair: bool
) -> Prepared | MissingSetup:
    """Plan a guard. This changes nothing, except that it `may_repair` the proxy's files."""
    assert config.kept is not None
    name = config.kept.name
    previous = service.read_config()
    _ = ctx.settings  # the node's user reads them, not root
    with shared.locked(ctx) if may_repair else run_as_root_if_started_as_root():
        planning.require_free(ctx, config.label, name, previous)
        if may_repair:
            _restore_fragment(ctx, config.label)
        proxy = planning.find_proxy(ctx, config.label, config.kept)
    config = _complete(ctx, config, proxy, name)
    with run_as_root_if_started_as_root():
        current = load_configuration(proxy)
        if missing := kept.load(current).list_missing_setup():
            return MissingSetup(proxy, config, missing)
        plan = planning.build(ctx, current, config)
        own = kept.KeptGuard(current, plan.new)
        lines = own.fragments.describe_reference(own.site, own.file)
        remarks = [] if own.is_referenced() else list(own.fragments.iter_remarks(own.site))
        other_end = tls_end.describe_other_end(proxy, name)
    if other_end:
        ctx.screen.warn(ProblemCode.SITE_BROKEN, other_end, config.label)
    return Prepared(service, config, plan, lines, remarks, other_end)


def carry_out(
    ctx: CLIContext, site: Prepared, allowed: tuple[str, ...], exposed: set[str]
) -> Task[tuple[SiteRecord, Findings]]:
    service = site.service
    previous = service.read_config()
    guard.prepare(ctx, site.plan, allowed, is_foreign=True)
    writing = _write_and_test(ctx, site.plan.current.proxy, site.config, exposed)
    record, found = yield from shared.run_locked(writing)
    config = replace(site.config, has_list=bool(record.tested))
    if config != previous or service.read_leaf() is None:
        request = CommandRequest(changed_at=wall_clock_s())
        yield from node_requests.submit(ctx, service, config, request)
    yield from shared.update_tests(site.plan.old.tested, record.tested)
    checked = found.site._replace(is_changed=found.site.is_changed or config != previous)
    return record, found._replace(site=checked, has_other_end=bool(site.other_end))


def _restore_fragment(ctx: CLIContext, label: str) -> None:
    """Come first, because a proxy that refers to a deleted fragment neither loads nor starts."""
    record = site_records.read_own(ctx.home, label)
    if record and lacks_fragment(record):
        site_files.write(Path(record.file), record.text)
        ctx.screen.print_note(f"put back the files of {record.file}")


def lacks_fragment(record: SiteRecord | None) -> bool:
    with run_as_root_if_started_as_root():
        if record is None or not record.text or record.is_edited():
            return False
        return not (record.is_live and site_files.is_complete(Path(record.file), record.text))


def _complete(
    ctx: CLIContext, config: ServiceDescription, proxy: Proxy, name: str
) -> ServiceDescription:
    container = proxy.container.plain_name if proxy.container else ""
    site = KeptSite(name, proxy.kind, container and f"{Path(proxy.engine).name}:{container}")
    return replace(config, kept=site, backend=backend_lookup.locate(ctx, config, proxy))


def _write_and_test(
    ctx: CLIContext, proxy: Proxy, config: ServiceDescription, exposed: set[str]
) -> Task[tuple[SiteRecord, Findings]]:
    """Plan again, because another command may have run during the question."""
    plan = planning.build(ctx, load_configuration(proxy), config)
    is_written = plan.is_needed
    current = yield from shared.commit(plan.current, plan.change if is_written else None)
    record = replace(plan.new, text=plan.trial.text)
    own = kept.KeptGuard(current, record)
    is_referenced = own.is_referenced()
    gaps = (own.list_gaps() or _test(current, record)) if is_referenced else []
    if is_guarded := is_referenced and not gaps:
        record = replace(record, tested=(f"tcp://{record.names[0]}:{own.site.public_port}",))
    if record != site_records.read(record.label):
        site_records.save(record)
    site = SiteResult((), proxy.title, record.backend, record.file, is_changed=is_written)
    if is_guarded:
        survey, verdict = yield from shared.judge(current, record)
        site = review.add_findings(ctx, plan, survey, site._replace(verdict=verdict), exposed)
    elif record.tested:
        site_records.request_inspection()
    lines = () if is_referenced else (own.fragments.describe_reference(own.site, own.file),)
    return record, Findings(site, lines, tuple(gaps))


def _test(current: Configuration, record: SiteRecord) -> list[Gap]:
    """Return why the running proxy may differ from files that have no gap."""
    proxy = current.proxy
    reload = f"run {proxy.reload_hint}"
    if current.has_unloaded_change():
        return [Gap(f"{proxy.title} has not loaded the last change to its files", reload)]
    try:
        transaction.require_refusal(proxy, record)
    except ProxyError as error:
        return [
            Gap(error.detail, f"if you have not reloaded the proxy, {reload}; else {error.hint}")
        ]
    return []
