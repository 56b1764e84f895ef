"""The offer of `init` and `join` to start a node that has a systemd unit."""

import errno
import os
import sys
from contextlib import suppress

import click

from broker.cli.commands.up import up
from broker.cli.context import CLIContext
from broker.cli.node.reload_plan import check_endpoint_can_be_bound
from broker.cli.node.supervisor import Supervisor
from broker.cli.service import control
from broker.cli.terminal import prompt
from broker.common import path_checks
from broker.common.errors import ConflictError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.wire.monitoring.problems import ProblemCode

QUESTION = "Start the node now?"
UNEXPECTED_TIMEOUT_S = 10


def ask(ctx: CLIContext) -> bool:
    """Ask as one of a command's several questions."""
    return _applies(ctx) and click.confirm(QUESTION, default=True, err=True)


def ask_if_watched(ctx: CLIContext) -> bool:
    """Ask in a command that scripts expect no question from. They may have a terminal, too."""
    if not _applies(ctx) or not sys.stdout.isatty() or _is_background_job():
        return False
    sys.stdout.flush()
    return prompt.offer(QUESTION, UNEXPECTED_TIMEOUT_S)


def start(ctx: CLIContext) -> int:
    """Start the node and return the exit status. A failure leaves the command's own work intact."""
    sys.stdout.flush()
    ctx.invalidate_settings()
    try:
        if Supervisor(ctx.paths).list_programs() is None:
            _require_free_ports(ctx.settings.listen.enroll, ctx.settings.listen.mesh)
        click.get_current_context().invoke(up)
    except MeshError as error:
        ctx.screen.warn(
            ProblemCode.PROCESS_DOWN,
            t"this host is in the mesh, but its node has not started: {error.marked_detail}; "
            t"{error.marked_hint or 'fix that'}, then run: {ctx.format_command('up')}",
        )
        return Exit.ATTENTION
    return Exit.OK


def _require_free_ports(*endpoints: str) -> None:
    """A started node would keep trying until `up` times out."""
    for endpoint in filter(None, endpoints):
        try:
            check_endpoint_can_be_bound(endpoint)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise ConflictError(
                    f"another program listens on {endpoint}", hint="stop that program"
                ) from None


def _applies(ctx: CLIContext) -> bool:
    if not ctx.is_interactive or ctx.yes or ctx.json:
        return False
    has_unit = control.find_installed_systemd_unit(ctx.home) is not None
    return has_unit and not path_checks.exists(ctx.paths.timer)  # `up` would end timer mode


def _is_background_job() -> bool:
    with suppress(OSError):  # not the controlling terminal, which any job may read
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    return False
