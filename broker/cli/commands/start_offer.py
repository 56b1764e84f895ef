"""The offer of `init` and `join` to start a node that has a systemd unit."""

import os
import sys
from contextlib import suppress

import click

from broker.cli.commands.up import up
from broker.cli.context import CLIContext
from broker.cli.service import control
from broker.cli.terminal import prompt

QUESTION = "Start the node now?"
UNEXPECTED_TIMEOUT_S = 30


def ask(ctx: CLIContext) -> bool:
    """Ask as one of a command's several questions."""
    return _applies(ctx) and click.confirm(QUESTION, default=True, err=True)


def ask_if_watched(ctx: CLIContext) -> bool:
    """Ask in a command that scripts expect no question from. They may have a terminal, too."""
    if not _applies(ctx) or not sys.stdout.isatty() or _is_background_job():
        return False
    sys.stdout.flush()
    return prompt.offer(QUESTION, UNEXPECTED_TIMEOUT_S)


def start(ctx: CLIContext) -> None:
    sys.stdout.flush()
    ctx.invalidate_settings()
    click.get_current_context().invoke(up)


def _applies(ctx: CLIContext) -> bool:
    if not ctx.is_interactive or ctx.yes or ctx.json:
        return False
    has_unit = control.find_installed_systemd_unit(ctx.home) is not None
    return has_unit and not ctx.paths.timer.exists()  # `up` would end timer mode


def _is_background_job() -> bool:
    with suppress(OSError):  # not the controlling terminal, which any job may read
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    return False
