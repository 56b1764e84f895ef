"""Plan a step for each entry of a file, and for each service to remove. Nothing is changed here."""

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from broker.cli.commands.cert.services import lockstep, remove
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.guard import guarding
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import guard, messages, options, publishing
from broker.cli.commands.cert.services.sites import planning as site_planning
from broker.cli.commands.cert.services.step_context import StepContext
from broker.cli.commands.cert.services.steps import clashes, differences, entries, execution
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.commands.cert.services.steps.records import Action, Outcome, Plan, Refusal, Step
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common import path_checks
from broker.common.deploy.service import ServiceDescription, list_configs
from broker.common.errors import ConflictError, MeshError
from broker.common.proxy import process, site_records, templates
from broker.common.proxy.fragments import kept
from broker.common.proxy.process import Proxy
from broker.common.runtime import memo
from broker.common.sentences import with_sudo
from broker.wire.monitoring.problems import ProblemCode


def plan(
    ctx: CLIContext, declared: Sequence[Entry], removed: Sequence[str] = (), *, command: str
) -> Plan:
    """Return the steps, and all that is wrong. `command` has the arguments that repeat this run."""
    with memo.remembering():
        planner = _Planner(ctx, declared, removed, command)
        for entry in declared:
            planner.try_step(entry.label, partial(planner.plan_entry, entry))
        for label in removed:
            planner.try_step(label, planner.plan_removal)
        with run_as_root_if_started_as_root():
            found = list(clashes.iter_all(ctx, planner.steps, planner.sites, planner.existing))
    return Plan(tuple(planner.steps), _merge([*planner.refusals, *found]))


def _merge(refusals: Iterable[Refusal]) -> tuple[Refusal, ...]:
    """Say once what holds up several services, such as a stopped proxy."""
    merged: dict[tuple[str, str, str], Refusal] = {}
    for refusal in refusals:
        key = (refusal.error.detail, refusal.error.hint, refusal.lines)
        labels = merged[key].labels if key in merged else ()
        merged[key] = refusal._replace(labels=(*labels, *refusal.labels))
    return tuple(merged.values())


class _Planner:
    def __init__(
        self, ctx: CLIContext, declared: Sequence[Entry], removed: Sequence[str], command: str
    ) -> None:
        self.steps: list[Step] = []
        self.refusals: list[Refusal] = []
        self.sites: list[site_planning.Plan] = []
        self._ctx = ctx
        self._command = command
        self._removed = set(removed)
        self._services = ServiceFiles.open(ctx, ctx.create_api_client())
        exposed = {one.label: one.is_exposed for one in list_configs(self._services.directory)}
        self.existing = set(exposed)
        exposed |= {entry.label: entry.options.get("is_exposed", False) for entry in declared}
        self._exposed = {label for label, is_exposed in exposed.items() if is_exposed}

    def try_step(
        self, label: str, build: Callable[[StepContext, ServiceFiles], Step | Refusal]
    ) -> None:
        ctx = StepContext(self._ctx)
        try:
            step = build(ctx, replace(self._services, label=label))
        except lockstep.FAILURES as error:
            lines = "".join(str(one.text) + "\n" for one in ctx.take_advice() if not one.code)
            step = Refusal((label,), execution.convert(error), lines)
        if isinstance(step, Refusal):
            self.refusals.append(step)
        else:
            self.steps.append(dataclasses.replace(step, remarks=ctx.take_advice()))

    def plan_entry(self, entry: Entry, ctx: StepContext, service: ServiceFiles) -> Step | Refusal:
        entries.require_same_kind(ctx, service, entry)
        if held := _hold_if_edited(ctx, entry):
            return held
        with entries.as_typed(entry):
            if entry.kind == Kind.GUARD:
                return self._plan_guard(ctx, service, entry)
            saved = entries.read_saved(ctx, service)
            config, change = entries.describe_service(ctx, service, entry, saved)
            if entry.kind == Kind.SITE:
                return self._plan_site(ctx, service, saved, config, change)
        start = _bind(ctx, service, partial(execution.deploy, ctx, service, config, change))
        step = _compare(ctx, service, saved, config, change, Kind.SERVICE, start)
        return _settle(step)

    def _plan_site(
        self,
        ctx: StepContext,
        service: ServiceFiles,
        saved: ServiceDescription,
        config: ServiceDescription,
        change: ServiceChange,
    ) -> Step | Refusal:
        names = config.source.names if config.source else change.names
        clashes.require_names_free(ctx, service.label, names, self._removed)
        change = change._replace(repeat=self._command)
        site = publishing.prepare(
            ctx, service, config, change, self._exposed, may_undo=False, ending=self._removed
        )
        if isinstance(site, publishing.MissingSetup):
            then = messages.describe_recreation(site.proxy)
            return _refuse_setup(service.label, site.proxy, then, site.lines)
        plan = site.plan
        start = _bind(ctx, service, partial(execution.publish, ctx, site))
        step = _compare(ctx, service, saved, site.config, site.change, Kind.SITE, start)
        step = self._add_site(ctx, step, plan, is_foreign=bool(config.source))
        had = plan.old.names if plan.old.text else ()
        before = (templates.read_networks(plan.old.text) or options.ANY) if plan.old.text else ()
        after = site.admission.networks or options.ANY
        step = dataclasses.replace(
            step,
            action=step.action if plan.old.text else Action.ADD,
            gained=tuple(name for name in site.names if name not in had or name in step.gained),
            networks_gained=_subtract(after, before),
            networks_lost=_subtract(before, after),
            is_opening=bool(plan.old.is_written and plan.old.check and not plan.new.check),
        )
        _add_site_remarks(ctx, site)
        return _settle(step)

    def _plan_guard(self, ctx: StepContext, service: ServiceFiles, entry: Entry) -> Step | Refusal:
        config, allowed = entries.describe_guard(ctx, entry)
        try:
            site = guarding.prepare(ctx, service, config, may_repair=False)
        except MeshError as error:
            if guarding.lacks_fragment(site_records.read_own(ctx.home, entry.label)):
                edit = with_sudo(ctx.format_command(f"cert edit {entry.label}"))
                error.marked_hint = "to put back the files of its guard, first run: " + edit
            raise
        if isinstance(site, guarding.MissingSetup):
            proxy = site.proxy
            then = (
                messages.describe_recreation(proxy)
                if proxy.container
                else f"run {proxy.reload_hint}"
            )
            lines = "".join(f"# {one.place}:\n{one.text.rstrip()}\n" for one in site.lines)
            return _refuse_setup(entry.label, proxy, then, lines)
        plan = site.plan
        previous = service.read_config()
        config = replace(site.config, has_list=bool(plan.old.tested))
        with run_as_root_if_started_as_root():
            own = kept.KeptGuard(plan.current, plan.new)
            is_referenced = own.is_referenced()
            is_complete = is_referenced and not own.list_gaps()
        repairs = (
            ["tests the lines that refer to it"] if is_complete and not plan.old.tested else []
        )
        if previous != config or service.read_leaf() is None:
            repairs.append("sets it up again")
        is_new = previous is None or not plan.old.text
        saved = replace(entries.read_saved(ctx, service), has_list=config.has_list)
        step = Step(
            label=entry.label,
            kind=Kind.GUARD,
            action=Action.ADD if is_new else Action.CHANGE,
            exists=_exists(service),
            options=() if is_new else differences.list_options(ctx, saved, config),
            repairs=tuple(repairs),
            start=_bind(ctx, service, partial(execution.guard, ctx, site, allowed, self._exposed)),
        )
        step = self._add_site(ctx, step, plan, is_foreign=True)
        if step.reload:
            ctx.screen.print_note(" ".join(site.remarks))
        step = _settle(step)
        # The inspection reports the gaps of a site that has its guard, or has had it.
        if step.action == Action.NONE and not (is_referenced or plan.old.tested):
            execution.warn_of_open_site(ctx, site, site.lines)
        return step

    def _add_site(
        self, ctx: StepContext, step: Step, plan: site_planning.Plan, *, is_foreign: bool
    ) -> Step:
        """Add what sites and guards have in common."""
        guard.preview(ctx, plan, ())  # the caller compares the people with the lists
        self.sites.append(plan)
        proxy = plan.current.proxy
        repairs = (*differences.iter_site_repairs(ctx, plan, is_foreign=is_foreign), *step.repairs)
        with run_as_root_if_started_as_root():
            is_reloaded = plan.is_needed or bool(plan.old.trial)
            urls = publishing.list_urls(proxy, plan.new.names)
        return dataclasses.replace(
            step,
            names=plan.new.names,
            urls=urls,
            backend=plan.new.backend,
            file=plan.new.file,
            repairs=tuple(dict.fromkeys(repairs)),
            has_list=bool(plan.new.check),
            starts_list=plan.starts_list,
            proxy=proxy.title,
            configuration=plan.current,
            reload=messages.describe_reload(proxy) if is_reloaded else "",
        )

    def plan_removal(self, ctx: StepContext, service: ServiceFiles) -> Step:
        config = None if service.read_status().is_withdrawn else service.read_config()
        _, keep_files = remove.describe(ctx, service, config, keep_files=False)
        deleting = partial(
            execution.delete, ctx, service, config, self._command, keep_files=keep_files
        )
        leaf = service.read_leaf()
        step = Step(
            label=service.label,
            kind=entries.find_kind(ctx, service) or Kind.SERVICE,
            action=Action.REMOVE,
            exists=_exists(service),
            names=leaf.names if leaf else (),
            place=config.place if config else "",
            start=_bind(ctx, service, deleting),
        )
        record = site_records.read_own(ctx.home, service.label)
        if record is None or not record.is_written:
            return step
        with run_as_root_if_started_as_root():
            proxy = process.find(record.proxy, record.container, record.engine)
            if record.is_edited():
                ctx.screen.print_note(f"{record.file} has been edited, so it stays in use")
                proxy = None
            urls = publishing.list_urls(proxy, record.names) if proxy else ()
        return dataclasses.replace(
            step,
            names=record.names,
            urls=urls,
            backend=record.backend,
            file=record.file,
            has_list=bool(record.check),
            proxy=proxy.title if proxy else record.proxy,
            reload=messages.describe_reload(proxy) if proxy else "",
        )


def _bind(
    ctx: StepContext, service: ServiceFiles, begin: Callable[[], Task[int]]
) -> Callable[[], Task[Outcome]]:
    return lambda: execution.conclude(ctx, service, begin())


def _exists(service: ServiceFiles) -> bool:
    return path_checks.exists(service.config_file) or site_records.read(service.label) is not None


def _subtract(networks: Sequence[str], others: Sequence[str]) -> tuple[str, ...]:
    return tuple(one for one in networks if one not in others and one not in options.LOOPBACK)


def _compare(
    ctx: StepContext,
    service: ServiceFiles,
    saved: ServiceDescription,
    config: ServiceDescription,
    change: ServiceChange,
    kind: Kind,
    start: Callable[[], Task[Outcome]],
) -> Step:
    """Return the step for a service's certificate, files and options."""
    config = differences.complete_setup(ctx, service, config, change)
    previous = service.read_config()
    leaf = service.read_leaf()
    had = leaf.names if leaf else ()
    names = config.source.names if config.source else (change.names or had)
    is_new = previous is None or leaf is None or bool(previous.unfinished and not previous.backend)
    return Step(
        label=service.label,
        kind=kind,
        action=Action.ADD if is_new else Action.CHANGE,
        exists=_exists(service),
        names=names,
        place=config.place,
        gained=tuple(name for name in names if name not in had),
        lost=tuple(name for name in had if name not in names) if config.source else change.removed,
        options=() if is_new else differences.list_options(ctx, saved, config),
        repairs=() if is_new else tuple(differences.iter_service_repairs(ctx, service, config)),
        start=start,
    )


def _settle(step: Step) -> Step:
    """Keep the repairs only if nothing else explains a change, and see whether there is one."""
    is_explained = (
        step.gained or step.lost or step.options or step.networks_gained or step.networks_lost
    )
    if step.action == Action.ADD or is_explained:
        return dataclasses.replace(step, repairs=())
    if step.repairs:
        return step
    return dataclasses.replace(step, action=Action.NONE, start=None)


def _hold_if_edited(ctx: StepContext, entry: Entry) -> Step | None:
    """Root's record says nothing about a site whose file has been edited."""
    record = site_records.read_own(ctx.home, entry.label)
    with run_as_root_if_started_as_root():
        if record is None or not record.is_written or not record.is_edited():
            return None
        edits = site_planning.list_edits(record)
    ctx.screen.warn(
        ProblemCode.SITE_BROKEN,
        f"{record.file} has been edited, so the site differs from this file, and stays as it is; "
        + site_planning.advise_on_edits(record),
    )
    ctx.screen.print_multiline("".join(f"{line}\n" for line in edits))
    return Step(
        label=entry.label,
        kind=entry.kind,
        action=Action.NONE,
        names=record.names,
        backend=record.backend,
        place=record.place,
        file=record.file,
        has_list=bool(record.check),
        is_edited=True,
    )


def _add_site_remarks(ctx: StepContext, site: publishing.Prepared) -> None:
    plan = site.plan
    with run_as_root_if_started_as_root():
        if not plan.is_needed:
            return
        remarks = (*plan.current.iter_remarks(plan.trial.text), site.remark)
        for remark in (*remarks, publishing.describe_inherited_lines(plan)):
            ctx.screen.print_note(remark.strip())
    if plan.trial.caddyfile:
        ctx.screen.print_note(f"This appends an import line to {plan.trial.caddyfile}.")
    if plan.new.check and not ctx.settings.listen.check:
        ctx.screen.print_note(f"This turns on the host's revocation check, at {plan.new.check}.")


def _refuse_setup(label: str, proxy: Proxy, then: str, lines: str) -> Refusal:
    error = ConflictError(
        f"{proxy.title} needs these lines once", hint=f"add them, {then}, and repeat this command"
    )
    return Refusal((label,), error, lines)
