"""`certmesh logs`: show the logs of this node's programs as one stream.

It reads only the log files, so it works while the node is stopped or its settings are invalid.
"""

import select
import sys
from pathlib import Path

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common import log_reader
from broker.common.errors import NotFoundError
from broker.common.log_reader import LEVELS, READ_BYTES_MAX, SUPERVISORD, LogReader

BYTES_PER_LINE = 2_048
"""How much of a file's end is read for each line to show, unless lines are filtered."""
POLL_INTERVAL_MS = 250


@click.command(cls=CommandWithGlobalOptions)
@click.argument("programs", nargs=-1, metavar="[PROGRAM]...")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0, 100_000),
    default=50,
    show_default=True,
    help="Number of recent lines to show.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines.")
@click.option("--level", type=click.Choice(LEVELS), help="Hide lines below this level.")
@pass_session
def logs(
    ctx: CLIContext, *, programs: tuple[str, ...], lines: int, follow: bool, level: str | None
) -> None:
    """Show the logs of this node's programs.

    PROGRAM is a name from `certmesh ps`, or supervisord. For the output of hooks, see `certmesh
    hook log`.
    """
    ctx.require_settings_file()
    directory = ctx.home / "log"
    levels = LEVELS[LEVELS.index(level or "debug") :]
    tail_bytes = READ_BYTES_MAX if level else min((lines + 32) * BYTES_PER_LINE, READ_BYTES_MAX)
    readers = {file: LogReader(file) for file in _select_log_files(directory, programs)}
    _check_each_program_has_a_log(directory, programs)
    entries = log_reader.merge(
        (reader.read_tail(tail_bytes) for reader in readers.values()), levels
    )
    log_reader.print_entries(entries[max(0, len(entries) - lines) :], as_json=ctx.json)
    while follow:
        sys.stdout.flush()
        select.poll().poll(POLL_INTERVAL_MS)
        for file in _select_log_files(directory, programs):
            readers.setdefault(file, LogReader(file))
        new = log_reader.merge((reader.read_new_entries() for reader in readers.values()), levels)
        log_reader.print_entries(new, as_json=ctx.json)
    if not entries:
        ctx.screen.print_note(f"no log entries in {directory}")


def _select_log_files(directory: Path, programs: tuple[str, ...]) -> list[Path]:
    files = sorted(directory.glob("*.log"))
    if not programs:
        return [file for file in files if file.stem != SUPERVISORD]
    return [
        file
        for file in files
        if {file.stem, _strip_worker_index_from_name(file.stem)} & set(programs)
    ]


def _strip_worker_index_from_name(program: str) -> str:
    """Return a program's name without its instance number: `renewal` for `renewal-0`."""
    return program.rstrip("0123456789").removesuffix("-")


def _check_each_program_has_a_log(directory: Path, programs: tuple[str, ...]) -> None:
    for program in programs:
        if not _select_log_files(directory, (program,)):
            known = sorted(
                {_strip_worker_index_from_name(file.stem) for file in directory.glob("*.log")}
            )
            raise NotFoundError(
                f"there is no log of {program} in {directory}",
                hint=f"choose from: {', '.join(known)}" if known else "start the node first",
            )
