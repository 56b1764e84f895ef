"""The crontab line that runs `certmesh sync` periodically on a host without systemd."""

import secrets
import shlex
import sys
from pathlib import Path

import click

MINUTES_PER_HOUR = 60
HOURS_PER_DAY = 24


def format_crontab_line(home: Path, every_s: int) -> str:
    """Return the line, with a random offset so that members do not all run at once.

    Raises:
        click.UsageError: cron cannot express the interval.
    """
    minutes, seconds = divmod(every_s, 60)
    hours, extra_minutes = divmod(minutes, MINUTES_PER_HOUR)
    if not seconds and MINUTES_PER_HOUR % minutes == 0:
        schedule = f"{_format_field(minutes, MINUTES_PER_HOUR)} *"
    elif not (seconds or extra_minutes) and HOURS_PER_DAY % hours == 0:
        schedule = f"{secrets.randbelow(MINUTES_PER_HOUR)} {_format_field(hours, HOURS_PER_DAY)}"
    else:
        raise click.UsageError(
            "cron needs an interval that divides an hour or a day, such as --every 15m or 6h"
        )
    program = str(Path(sys.executable).with_name("certmesh"))
    command = shlex.join([program, "--home", str(home), "sync", "--every", f"{every_s}s"])
    return f"{schedule} * * * " + command.replace("%", r"\%")


def _format_field(step: int, count: int) -> str:
    """Format a field for every `step` of `count` values. cronie warns if a step spans the range."""
    first = secrets.randbelow(step)
    return str(first) if step == count else f"{first}-{count - 1}/{step}"
