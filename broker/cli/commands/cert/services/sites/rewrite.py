"""`certmesh cert rewrite`: give this host's sites the text that this release writes."""

import difflib
from pathlib import Path

import click
import msgspec

from broker.cli.commands.cert.services.sites import messages, planning, shared, transaction
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common import sentences
from broker.common.errors import ConflictError, ForbiddenError
from broker.common.proxy import kinds, templates
from broker.common.proxy.configuration import Configuration, Guard
from broker.common.proxy.fragments import kept
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.proxy.survey import Survey
from broker.common.runtime.exit_codes import Exit
from broker.wire.monitoring.problems import ProblemCode


class OwnSite(msgspec.Struct, frozen=True):
    """The file or name of a site that only its owner may change, and the lines that it needs."""

    site: str
    lines: str


class SitesRewritten(msgspec.Struct, frozen=True):
    """The files that were rewritten, or would be, and the sites that are left."""

    files: tuple[str, ...]
    own: tuple[OwnSite, ...]
    unchecked: tuple[str, ...]
    changed: bool
    dry_run: bool


class _Work(msgspec.Struct):
    changes: dict[Configuration, list[transaction.Change]] = {}
    own: list[OwnSite] = []
    unchecked: dict[str, sentences.Wording] = {}

    @property
    def files(self) -> tuple[str, ...]:
        return tuple(change.new.file for group in self.changes.values() for change in group)


@click.command(cls=CommandWithGlobalOptions)
@click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")
@pass_session
def rewrite(ctx: CLIContext, *, dry_run: bool) -> int:
    """Bring this host's sites up to date after an upgrade.

    Each site keeps its names, networks and list. For a site that you have edited, or that `trust
    check` printed, this only prints the lines. Exits with status 3 if a site is left to change.
    """
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise ForbiddenError("only root can change a proxy's sites", hint="repeat with sudo")
    with run_as_root_if_started_as_root() if dry_run else shared.locked(ctx):
        work = _plan(ctx)
    if dry_run:
        _print_differences(ctx, work)
    elif work.changes:
        reloads = " and ".join(messages.describe_reload(one.proxy) for one in work.changes)
        ctx.confirm(f"Rewrite {', '.join(work.files)}, and {reloads}?")
        with shared.locked(ctx):
            work = _plan(ctx)  # another command may have run meanwhile
            for current, changes in work.changes.items():
                transaction.run(current, changes)
            shared.update_units(ctx)
    return _print_result(ctx, work, dry_run=dry_run)


def _plan(ctx: CLIContext) -> _Work:
    survey = Survey()
    work = _Work()
    records = [one for one in survey.records if one.home == str(ctx.home) and one.is_live]
    for record in records:
        try:
            _add_record(work, survey.find_configuration(record), record)
        except ConflictError as error:
            work.unchecked[record.file] = sentences.join("; ", (error.detail, error.marked_hint))
    written = {name for record in survey.records if record.is_live for name in record.names}
    for proxy, site in survey.sites:
        if site.guard and not site.guard.needs_proof and site.name not in written:
            own = OwnSite(site.name, _render_repair(proxy.kind, site.name, site.guard))
            if own not in work.own:
                work.own.append(own)
    for current in work.changes:
        current.require_safe_reload()
    return work


def _add_record(work: _Work, current: Configuration | None, record: SiteRecord) -> None:
    if current is None:
        raise ConflictError(
            f"{record.container or record.proxy} is stopped, or its configuration does not load",
            hint="correct that, and repeat this command",
        )
    if record.is_kept:
        own = kept.KeptGuard(current, record)
        trial = own.fragments.plan(own.site, own.file)
    else:
        site = planning.describe_site(current.proxy, record, templates.read_networks(record.text))
        trial = current.plan(site, Path(record.file), record.names)
    if trial.caddyfile or trial.text == record.text:  # without the import, the site is turned off
        return
    if not record.is_edited():
        change = transaction.Change(record, record, Trial(trial.text))
        work.changes.setdefault(current, []).append(change)
    elif lines := _list_missing_lines(record, trial.text):
        work.own.append(OwnSite(record.file, lines))


def _list_missing_lines(record: SiteRecord, text: str) -> str:
    """Return the changes to the text that was written, unless the user has made them."""
    revised = text.replace(templates.read_revision(text), templates.read_revision(record.text))
    added = set(revised.splitlines()) - set(record.text.splitlines())
    present = {line.strip() for line in (record.read_file() or "").splitlines()}
    is_done = all(line.strip() in present for line in added)
    return "" if is_done else _format_difference(record, revised)


def _render_repair(kind: str, name: str, guard: Guard) -> str:
    labels = guard.path.rstrip("?").split("/")[3:]
    site = templates.Site(
        label=guard.service,
        names=(name,),
        backend="",
        place="",
        check=guard.address,
        holders=None if guard.service else tuple(labels),
    )
    return kinds.TEMPLATES[kind].render_repair(site)


def _format_difference(record: SiteRecord, text: str) -> str:
    before = record.text.splitlines(keepends=True)
    after = text.splitlines(keepends=True)
    return "".join(difflib.unified_diff(before, after, record.file, record.file, n=2))


def _print_differences(ctx: CLIContext, work: _Work) -> None:
    if ctx.json:
        return
    for changes in work.changes.values():
        for change in changes:
            ctx.screen.print_multiline(
                _format_difference(change.old, change.trial.text).expandtabs(4)
            )


def _print_result(ctx: CLIContext, work: _Work, *, dry_run: bool) -> int:
    for file, reason in work.unchecked.items():
        ctx.screen.warn(ProblemCode.SITE_BROKEN, t"{file} was not rewritten: {reason}", file)
    for own in work.own:
        text = f"{own.site} is yours to change; give it these lines, and reload the proxy"
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text, own.site)
        if not ctx.json:
            ctx.screen.print_multiline(own.lines.expandtabs(4))
    is_left = bool(work.own or work.unchecked)
    if ctx.json:
        result = SitesRewritten(
            files=work.files,
            own=tuple(work.own),
            unchecked=tuple(work.unchecked),
            changed=bool(work.files),
            dry_run=dry_run,
        )
        ctx.screen.print_json("cert-rewrite", to_json_value(result))
    elif work.files or is_left:
        for file in work.files:
            ctx.screen.line(f"{'would rewrite' if dry_run else 'rewrote'} {file}")
    else:
        ctx.screen.line("every site is up to date")
    return Exit.ATTENTION if is_left else Exit.OK
