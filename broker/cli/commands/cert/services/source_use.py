"""Check how a server uses another program's certificate, as far as a probe cannot tell.

The copies have the same certificate as the source, so a server that still reads the source passes.
"""

import shlex
import sys
from typing import NamedTuple

from broker.cli.commands.cert.services import output, presets
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.deploy.service import ServiceDescription
from broker.common.runtime.exit_codes import Exit
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.monitoring.problems import ProblemCode

_HARM = "so a bad renewal can be neither refused nor rolled back"


class SourceUse(NamedTuple):
    """What the server's configuration shows.

    Attributes:
        location: The file and line that name the source's key, if one was found.
        other_names: The names without a site, if some other name has one.
    """

    location: str = ""
    reads_copies: bool = False
    other_names: tuple[str, ...] = ()


def find_preset(config: ServiceDescription) -> str | None:
    """Return the preset of the program that loads a service's files, if its lines can name them."""
    if not config.server or shlex.quote(config.place) != config.place:
        return None
    return next((name for name, one in presets.load().items() if one.unit == config.server), None)


def find_direct_use(config: ServiceDescription) -> str:
    """Say where the server reads the source. If it reads the copies too, that is another site."""
    use = inspect(config, find_preset(config)) if config.source else SourceUse()
    return _describe_direct_use(use) if use.location and not use.reads_copies else ""


def _describe_direct_use(use: SourceUse) -> str:
    return f"{use.location} reads the files of --from instead of the copies, {_HARM}"


def inspect(config: ServiceDescription, preset: str | None) -> SourceUse:
    if config.source is None or preset is None:
        return SourceUse()
    server = presets.load()[preset]
    names = config.source.names
    with run_as_root_if_started_as_root():
        unlisted = server.list_names_without_site(names)
        return SourceUse(
            server.locate_file(config.source.key),
            bool(server.locate_file(f"{config.place}/")),
            tuple(unlisted) if len(unlisted) < len(names) else (),
        )


def advise(
    ctx: CLIContext,
    config: ServiceDescription,
    report: DeploymentReport,
    use: SourceUse,
    instructions: presets.Instructions,
    *,
    is_edit: bool,
) -> Exit | None:
    """Print what is left to do, and return a status if the server is known to read the source."""
    sys.stdout.flush()
    if use.other_names and report.state != "served":
        options = output.format_repeated_option("--remove-name", use.other_names)
        ctx.screen.print_note(
            f"no site lists {', '.join(use.other_names)}; if that is another server's, run: "
            + ctx.format_command(f"cert edit {config.label} {options}")
        )
    reads_source = _describe_direct_use(use)
    if use.reads_copies:
        if use.location:
            ctx.screen.print_note(f"{reads_source}; for another site, add a service")
        return None
    if use.location:
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, reads_source, config.label)
    elif is_edit or report.state != "served":
        return None
    else:
        ctx.screen.print_note(
            f"the server may still read the files of --from, {_HARM}; unless it already does, "
            f"make it read fullchain.pem and key.pem from {config.place}"
        )
    if not (ctx.json or report.detail):  # with a fault, they have been printed
        _print_configuration(ctx, instructions)
    return Exit.ATTENTION if use.location else None


def _print_configuration(ctx: CLIContext, instructions: presets.Instructions) -> None:
    if instructions.settings:
        ctx.screen.print_note("Replace its certificate settings with these, and reload it.")
        ctx.screen.print_multiline(instructions.settings)
    elif instructions.setup:
        ctx.screen.print_note(instructions.advice)
        ctx.screen.print_multiline(instructions.setup)
