"""After a revocation, report which of the nodes that run the revocation check have the CRL."""

from broker.cli.context import CLIContext
from broker.common.sentences import Command
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.enforcement import CheckReach

WAIT_MS = 20_000
"""A node learns of a revocation with its next heartbeat, and then fetches the CRL."""


def print_reach(ctx: CLIContext, reach: CheckReach) -> None:
    if reach.enforcing and not ctx.json:
        ctx.screen.line(f"the revocation check has the new CRL on: {', '.join(reach.enforcing)}")
        if ctx.verbose:
            ctx.screen.print_note("a change to a proxy in the last two minutes may not show yet")
    if reach.unverified and not ctx.json:
        hosts_text = ", ".join(reach.unverified)
        ctx.screen.line(
            t"not verified that the sites ask it (see {Command('certmesh doctor')}): {hosts_text}"
        )
    for hosts, code, state in (
        (reach.lacking, ProblemCode.CHECK_OUTDATED, "does not have the new CRL yet"),
        (reach.away, ProblemCode.CHECK_OUTDATED, "is offline or not reporting"),
        (reach.bypassed, ProblemCode.CHECK_BYPASSED, "has a site that does not ask the check"),
    ):
        for host in hosts:
            ctx.screen.report(
                code,
                t"{host} {state}, so its proxy may still admit the certificate; "
                t"{Command('certmesh doctor', on='that host')}",
                host,
            )
