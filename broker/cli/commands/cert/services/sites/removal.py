"""Take a site out of its proxy. Only then may its certificate be deleted."""

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from broker.cli.commands.cert.services import lockstep
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import (
    defaults,
    messages,
    planning,
    shared,
    transaction,
)
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.errors import ConflictError
from broker.common.proxy import kinds, process, site_files, site_records
from broker.common.proxy.process import ProxyError
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.wire.monitoring.problems import ProblemCode


def describe(record: SiteRecord) -> str:
    """Return what a removal does, in the form "delete FILE and reload nginx", or ""."""
    if not record.is_written:
        return ""
    defaults.require_root(record.label)
    with run_as_root_if_started_as_root():
        if record.is_edited():
            return ""
        proxy = process.find(record.proxy, record.container, record.engine)
    return f"delete {record.file}" + (f" and {messages.describe_reload(proxy)}" if proxy else "")


def end(ctx: CLIContext, record: SiteRecord) -> None:
    """Carry out `--unset backend`, which keeps the service and its certificate."""
    if action := describe(record):
        ctx.confirm(f"{action[0].upper()}{action[1:]}?")
    lockstep.run(ctx, remove(ctx, record.label, f"cert edit {record.label} --unset backend"))
    if record.is_written and not action:
        ctx.screen.warn(
            ProblemCode.SERVICE_PROBLEM,
            f"{record.file} has been edited, so it stays; to end the site, delete it and reload "
            f"{record.proxy}",
            record.label,
        )


def remove(ctx: CLIContext, label: str, command: str) -> Task[str]:
    """Remove a service's site, and return why the proxy still needs its certificate, or "".

    `command` has the arguments that repeat this. An edited file stays, and becomes the user's.
    """
    defaults.require_root(label)
    use, ended = yield from shared.run_locked(_remove_record(ctx, label, command))
    yield from shared.update_tests(ended, ())
    return use


def _remove_record(ctx: CLIContext, label: str, command: str) -> Task[tuple[str, tuple[str, ...]]]:
    """Also return the entries of `check.sites` that end with the site."""
    if (record := site_records.read_own(ctx.home, label)) is None:
        return "", ()
    use = ""
    if record.text and record.is_edited():
        use = f"{record.file} has been edited, and stays in use"
    elif record.text:
        use = yield from _remove_file(ctx, record, command)
        if not ctx.json:
            ctx.screen.line(f"removed the site {record.file}")
    if record.text and (lines := record.describe_user_lines()):
        ctx.screen.print_note(
            f"your own lines stay in {lines}; if the site moves to another host, copy them"
        )
    site_records.delete(label)
    return use, () if record.is_live else record.tested


def _remove_file(ctx: CLIContext, record: SiteRecord, command: str) -> Task[str]:
    proxy = process.find(record.proxy, record.container, record.engine)
    current = None
    with suppress(ConflictError):
        current = planning.load_configuration(proxy) if proxy else None
    if proxy and current:
        planning.require_safe_reload(current)
        change = transaction.Change(record, replace(record, command=command), Trial(""))
        current = yield from shared.commit(current, change)
        is_used = current.mentions(f"{proxy.translate(record.place)}/")
        return f"another site of {proxy.title} reads them" if is_used else ""
    # There is nothing to compare, and this site may be the reason why the proxy does not load.
    site_files.write(Path(record.file), "")
    try:
        if proxy:
            kinds.load(proxy)
            proxy.reload()
    except ProxyError as error:
        ctx.screen.warn(
            ProblemCode.SERVICE_PROBLEM,
            f"{record.proxy} serves the site until it is reloaded, and its configuration does not "
            f"load: {error.detail}",
            record.label,
        )
    return ""
