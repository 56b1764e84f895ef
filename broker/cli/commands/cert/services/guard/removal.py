"""End the guard of a kept site. Only its user may open the site, by deleting their own lines."""

from contextlib import suppress

from msgspec.structs import replace

from broker.cli.api import site_list
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import defaults, planning, shared, transaction
from broker.cli.context import CLIContext
from broker.common.errors import ConflictError
from broker.common.proxy import process, site_records
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.fragments import kept
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.wire.monitoring.problems import ProblemCode


def remove(ctx: CLIContext, label: str, command: str) -> Task[None]:
    """Delete the fragment and its record, unless the proxy may still need the fragment.

    `command` has the arguments that repeat this.
    """
    defaults.require_root(label)
    has_primary = site_list.fetch(ctx.create_api_client(), label) is not None
    removing = _remove_record(ctx, label, command, has_primary=has_primary)
    obstacle, ended = yield from shared.run_locked(removing)
    yield from shared.update_tests(ended, ())
    if obstacle:
        ctx.screen.warn(ProblemCode.SITE_BROKEN, obstacle, label)


def _remove_record(
    ctx: CLIContext, label: str, command: str, *, has_primary: bool
) -> Task[tuple[str, tuple[str, ...]]]:
    """Return why the fragment has to stay, or "", and the entries of `check.sites` that end."""
    if (record := site_records.read_own(ctx.home, label)) is None:
        return "", ()
    obstacle = (yield from _remove_fragment(ctx, record, command)) if record.is_live else ""
    if obstacle and record.tested and not has_primary:
        raise ConflictError(
            f"{record.names[0]} may still use its list, which only the primary can empty; "
            "nothing was changed",
            hint="repeat this command when the primary answers, or after you have deleted the "
            "guard's lines from the site and reloaded the proxy",
        )
    if obstacle:
        site_records.save(replace(record, tested=()))
    else:
        site_records.delete(label)
    return obstacle, record.tested


def _remove_fragment(ctx: CLIContext, record: SiteRecord, command: str) -> Task[str]:
    """Return why it has to stay, or ""."""
    if (current := _load(record)) is None:
        return (
            f"{record.file} stays, because {record.container or record.proxy} is stopped or does "
            "not load, and may need it; start the proxy, or delete that file if the proxy is gone, "
            "and repeat this command"
        )
    own = kept.KeptGuard(current, record)
    if own.is_referenced():
        text = own.fragments.describe_reference(own.site, own.file).text
        line = next((one for one in text.splitlines() if record.label in one), text).strip()
        return (
            f"{record.file} stays, because your site refers to it, so within seconds "
            f"{record.names[0]} admits nobody; to open it to everyone, delete all the lines that "
            f"you added for the guard, such as `{line}`, reload the proxy, and repeat this "
            "command"
        )
    if record.is_edited():
        ctx.screen.print_note(f"{record.file} has been edited, so it stays")
        return ""
    planning.require_safe_reload(current)
    removed = replace(record, command=command)
    yield from shared.commit(current, transaction.Change(record, removed, Trial("")))
    if not ctx.json:
        ctx.screen.line(f"removed the guard {record.file}")
    return ""


def _load(record: SiteRecord) -> Configuration | None:
    with suppress(ConflictError):
        if proxy := process.find(record.proxy, record.container, record.engine):
            return planning.load_configuration(proxy)
    return None
