"""After a revocation, report which of the nodes that run the revocation check have the CRL."""

from collections.abc import Iterable

from broker.cli.context import CLIContext
from broker.common.sentences import Command
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.enforcement import CheckReach

CANNOT_STORE = "cannot store the change, and returns to its earlier state if it restarts"
COULD_NOT_TEST = "could not test its sites since the change"


def print_reach(ctx: CLIContext, reach: CheckReach) -> None:
    if reach.enforcing and not ctx.json:
        ctx.screen.line(f"the revocation check has the new CRL on: {', '.join(reach.enforcing)}")
    silent = [host for host in reach.away if host not in reach.unstored]
    _warn(ctx, reach.lacking, ProblemCode.CHECK_OUTDATED, "has not confirmed the new CRL yet")
    _warn(ctx, silent, ProblemCode.CHECK_OUTDATED, "is offline or not reporting")
    _warn(ctx, reach.unstored, ProblemCode.CHECK_OUTDATED, CANNOT_STORE)
    _warn(ctx, reach.bypassed, ProblemCode.CHECK_BYPASSED, "has a site with a way around the check")


def warn_of_untested(ctx: CLIContext, reach: CheckReach) -> None:
    _warn(ctx, reach.unverified, ProblemCode.CHECK_UNVERIFIED, COULD_NOT_TEST)


def warn_of_open_connections(ctx: CLIContext, host: str, sites: str) -> None:
    ctx.screen.report(
        ProblemCode.ACCESS_REMAINS,
        f"connections that are already open at {sites}, such as a WebSocket, stay open; "
        "to end them, restart the proxy",
        host,
    )


def _warn(ctx: CLIContext, hosts: Iterable[str], code: ProblemCode, obstacle: str) -> None:
    for host in hosts:
        ctx.screen.report(
            code,
            t"{host} {obstacle}, so its proxy may still admit the certificate; "
            t"{Command('certmesh doctor', on='that host')}",
            host,
        )
