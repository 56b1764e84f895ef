"""The steps that all the sites of one command share: the lock, the reload and the checks."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from broker.cli.commands.cert.services import lockstep, protected_sites
from broker.cli.commands.cert.services.lockstep import Failure, Stage, Task
from broker.cli.commands.cert.services.sites import transaction
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import site_units
from broker.common.errors import MeshError, StorageError
from broker.common.proxy import site_records
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.survey import Survey
from broker.common.proxy.usability import check as usability
from broker.common.proxy.usability.verdicts import Verdict
from broker.common.runtime import memo
from broker.common.text import abbreviate_list


@contextmanager
def locked(ctx: CLIContext) -> Iterator[None]:
    """Run the block as root, alone, and after undoing what a killed command has left."""
    try:
        with run_as_root_if_started_as_root(), site_records.lock():
            if files := [record.file for record in transaction.undo_interrupted()]:
                ctx.screen.print_note(f"undid an interrupted change to {abbreviate_list(files)}")
            yield
    except OSError as error:
        raise StorageError(
            f"cannot change the proxy's files: {error}",
            hint="correct that, and repeat this command",
        ) from None


def update_units(ctx: CLIContext) -> None:
    """Install or remove the sites' root units, under the lock. The sites also work without."""
    try:
        site_units.update(ctx.home)
    except (MeshError, OSError) as error:
        ctx.screen.print_note(f"cannot update the root units for this host's sites: {error}")


@memo.remembered
def survey(current: Configuration) -> Survey:
    return Survey(current)


def run_locked[R](task: Task[R]) -> Task[R]:
    """Run a task as root and under the lock, beside those of the other sites."""
    return lockstep.together(Stage.LOCK_SITES, _run_all_locked, task)


def _run_all_locked[R](ctx: CLIContext, tasks: list[Task[R]]) -> list[R | Failure]:
    _ = ctx.settings  # the node's user reads them, not root
    with locked(ctx):
        results = lockstep.run_all(ctx, tasks)
        if site_records.list_live(ctx.home):
            update_units(ctx)
    return results


def commit(current: Configuration, change: transaction.Change | None) -> Task[Configuration]:
    """Make a change in its proxy's one transaction, and return the configuration after that."""
    return lockstep.together(Stage.CHANGE_PROXY, _commit_all, (current, change))


def _commit_all(
    _ctx: CLIContext, items: list[tuple[Configuration, transaction.Change | None]]
) -> list[Configuration | MeshError]:
    """A failure holds up every site that was to change in that proxy, and no other."""
    results: dict[Configuration, Configuration | MeshError] = {}
    for current in dict.fromkeys(current for current, _ in items):
        changes = [change for own, change in items if own is current and change]
        try:
            results[current] = transaction.run(current, changes) if changes else current
        except MeshError as error:
            results[current] = error
    return [
        current if change is None and isinstance(results[current], MeshError) else results[current]
        for current, change in items
    ]


def judge(current: Configuration, record: SiteRecord) -> Task[tuple[Survey, Verdict]]:
    """Return the host as all the changes have left it, and whether this site is usable."""
    return lockstep.together(Stage.JUDGE_SITES, _judge_all, (current, record))


def _judge_all(
    _ctx: CLIContext, items: list[tuple[Configuration, SiteRecord]]
) -> list[tuple[Survey, Verdict]]:
    host = Survey(items[0][0])
    verdicts = usability.judge_all(host, [record for _, record in items])
    return [(host, verdicts[record.label]) for _, record in items]


def update_tests(old: Sequence[str], new: Sequence[str]) -> Task[None]:
    """Replace a site's entries in `check.sites`. Call this without the lock."""
    return lockstep.together(Stage.UPDATE_TESTS, _update_all_tests, (old, new))


def _update_all_tests(
    ctx: CLIContext, items: list[tuple[Sequence[str], Sequence[str]]]
) -> list[None]:
    before = [url for old, _ in items for url in old]
    after = [url for _, new in items for url in new]
    protected_sites.update(ctx, before, after)
    if not site_records.list_live(ctx.home):  # `check.sites` then decides which units stay
        with locked(ctx):
            update_units(ctx)
    return [None] * len(items)
