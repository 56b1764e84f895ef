"""Show the findings of the inspection of this host's sites in a command."""

from broker.cli.context import CLIContext
from broker.common.sentences import Sentence, Wording, with_sudo
from broker.wire.revocation.site_findings import SiteFinding


def format_remedy(ctx: CLIContext, finding: SiteFinding) -> Wording:
    if not finding.command:
        return finding.advice
    command = with_sudo(ctx.format_command(finding.command.removeprefix("certmesh ")))
    return Sentence(t"{finding.advice}, run {command}") if finding.advice else command


def describe(ctx: CLIContext, finding: SiteFinding) -> Sentence:
    return Sentence(t"{finding.detail}; {format_remedy(ctx, finding)}")


def warn(ctx: CLIContext, finding: SiteFinding) -> None:
    ctx.screen.warn(finding.code, describe(ctx, finding), finding.service)
