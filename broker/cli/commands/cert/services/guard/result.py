"""What `cert guard` prints."""

import sys
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from broker.cli.api import site_list
from broker.cli.commands.cert.services import output
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.sites import messages
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.context import CLIContext
from broker.cli.terminal.json_output import to_json_value
from broker.common.deploy.service import ServiceDescription
from broker.common.proxy.configuration import Gap
from broker.common.proxy.fragments.base import Lines
from broker.common.proxy.process import Proxy
from broker.common.proxy.site_records import SiteRecord
from broker.common.runtime.exit_codes import Exit
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands

State = Literal["needs_setup", "planned", "needs_lines", "has_gaps", "guarded"]


class GuardLines(msgspec.Struct, frozen=True):
    """Text for the user to add, and where."""

    place: str
    text: str


class SiteGuarded(msgspec.Struct, frozen=True, kw_only=True):
    """How far a site is guarded. `problems` has the gaps, and only a dry run has the file's `text`.

    `admitted` is null if the list is not known.
    """

    service: str
    name: str
    proxy: str
    state: State
    file: str = ""
    text: str = ""
    lines: tuple[GuardLines, ...] = ()
    admitted: list[str] | None = None
    surplus: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    changed: bool = False
    dry_run: bool = False


class Findings(NamedTuple):
    """What a run has seen. There are `lines` only if the site lacks them."""

    site: SiteResult
    lines: tuple[Lines, ...]
    gaps: tuple[Gap, ...]
    has_other_end: bool = False

    @property
    def state(self) -> State:
        if self.lines:
            return "needs_lines"
        return "has_gaps" if self.gaps else "guarded"


def print_setup(
    ctx: CLIContext,
    proxy: Proxy,
    config: ServiceDescription,
    missing: Sequence[Lines],
    *,
    dry_run: bool,
) -> int:
    assert config.kept is not None
    then = messages.describe_recreation(proxy) if proxy.container else f"run {proxy.reload_hint}"
    ctx.screen.warn(
        ProblemCode.SERVICE_FILES_UNREADABLE,
        f"{proxy.title} needs these lines once, for all its guards. Add them, {then}, and repeat "
        "this command; nothing was changed",
        config.label,
    )
    payload = SiteGuarded(
        service=config.label,
        name=config.kept.name,
        proxy=proxy.kind,
        state="needs_setup",
        lines=_convert(missing),
        dry_run=dry_run,
    )
    if not _print_json(ctx, payload):
        _print_lines(ctx, missing)
    return Exit.ATTENTION


def print_dry_run(ctx: CLIContext, plan: Plan, lines: Lines) -> int:
    new = plan.new
    payload = SiteGuarded(
        service=new.label,
        name=new.names[0],
        proxy=new.proxy,
        state="planned",
        file=new.file,
        text=plan.trial.text,
        lines=_convert([lines]),
        changed=plan.is_needed,
        dry_run=True,
    )
    if not _print_json(ctx, payload):
        ctx.screen.print_note(f"would {'write' if plan.is_needed else 'keep'} {new.file}:")
        ctx.screen.print_multiline(plan.trial.text.expandtabs(4))
        _print_lines(ctx, [lines])
    return Exit.OK


def print_findings(
    ctx: CLIContext, service: ServiceFiles, proxy: Proxy, record: SiteRecord, found: Findings
) -> int:
    site = found.site
    payload = SiteGuarded(
        service=record.label,
        name=record.names[0],
        proxy=record.proxy,
        state=found.state,
        file=record.file,
        lines=_convert(found.lines),
        admitted=site_list.list_names(site.visitors),
        surplus=site.surplus,
        missing=site.missing,
        changed=site.is_changed,
    )
    if not _print_json(ctx, payload):
        _print_state(ctx, proxy, record.names[0], found)
    return print_problems(ctx, service, found)


def print_problems(ctx: CLIContext, service: ServiceFiles, found: Findings) -> int:
    """Warn of what keeps the site from being guarded and usable, and return the exit status."""
    sys.stdout.flush()
    for gap in found.gaps:
        ctx.screen.warn(ProblemCode.CHECK_AVOIDABLE, f"{gap.detail}; {gap.advice}", service.label)
    status = output.print_site_problems(ctx, service, service.read_status().report, found.site)
    return status if found.state == "guarded" and not found.has_other_end else Exit.ATTENTION


def _print_state(ctx: CLIContext, proxy: Proxy, name: str, found: Findings) -> None:
    site = found.site
    if found.lines:
        ctx.screen.line(f"{name} is still open, because it does not refer to {site.file}")
        _print_lines(ctx, found.lines)
        ctx.screen.line(f"then {describe_activation(proxy)}, and repeat this command")
    elif found.gaps:
        ctx.screen.line(f"the guard of {name} is incomplete; correct this, and repeat this command")
    else:
        where = f"at {proxy.title} itself, " if found.has_other_end else ""
        ctx.screen.line(
            f"{where}{name} admits {site_list.describe(site.visitors)}, and refuses a client "
            "without a certificate"
        )
    if site.verdict.problem:
        ctx.screen.line(f"it is not usable yet: {site.verdict.problem}")
        ctx.screen.line(t"  do: {read_commands(site.verdict.step)}")


def describe_activation(proxy: Proxy) -> str:
    """Say how the user puts their new lines into effect."""
    if proxy.kind == "traefik":  # it watches its files
        return "save the file, or for labels, recreate that container (docker compose up -d)"
    return f"run {proxy.reload_hint}"


def _print_lines(ctx: CLIContext, missing: Sequence[Lines]) -> None:
    for lines in missing:
        ctx.screen.line(f"add this {lines.place}:")
        ctx.screen.print_multiline(lines.text.expandtabs(4).rstrip() + "\n")


def _convert(missing: Sequence[Lines]) -> tuple[GuardLines, ...]:
    return tuple(GuardLines(*lines) for lines in missing)


def _print_json(ctx: CLIContext, payload: SiteGuarded) -> bool:
    if ctx.json:
        ctx.screen.print_json_at_end("cert-guard", to_json_value(payload))
    return ctx.json
