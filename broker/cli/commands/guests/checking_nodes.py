"""After a revocation, report which of the nodes that run the revocation check have the CRL."""

from contextlib import suppress

import msgspec

from broker.cli.context import CLIContext
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.errors import MeshError
from broker.wire.problems import ProblemCode
from broker.wire.revocation_checks import ListCheckingNodes

WAIT_MS = 20_000
"""A node learns of a revocation with its next heartbeat, and then fetches the CRL."""


class CheckReach(msgspec.Struct, frozen=True):
    """The checking nodes with the new CRL, and the online and offline ones without it."""

    enforcing: tuple[str, ...] = ()
    lacking: tuple[str, ...] = ()
    away: tuple[str, ...] = ()


def wait_for_new_crl(ctx: CLIContext) -> CheckReach | None:
    """Wait until every online checking node has the CRL. Return None if the CA cannot say."""
    api = ctx.create_api_client()
    reach: CheckReach | None = None
    wanted: int | None = None

    def poll() -> bool | None:
        nonlocal reach, wanted
        view = api.call(ListCheckingNodes())
        wanted = wanted or view.crl_number  # later revocations do not prolong the wait
        behind = [node for node in view.nodes if wanted is None or node.crl_number < wanted]
        reach = CheckReach(
            enforcing=tuple(sorted(node.host for node in view.nodes if node not in behind)),
            lacking=tuple(node.host for node in behind if node.online),
            away=tuple(node.host for node in behind if not node.online),
        )
        return None if reach.lacking else True

    with suppress(MeshError):  # the revocation has succeeded, also on a primary without this route
        poll_until_result_or_timeout(poll, ctx.get_timeout_ms_or_default(WAIT_MS))
    return reach


def print_reach(ctx: CLIContext, reach: CheckReach | None) -> None:
    if reach is None:
        return
    if reach.enforcing and not ctx.json:
        ctx.screen.line(f"the revocation check has the new CRL on: {', '.join(reach.enforcing)}")
    for hosts, state in (
        (reach.lacking, "does not have the new CRL yet"),
        (reach.away, "is offline"),
    ):
        for host in hosts:
            ctx.screen.report(
                ProblemCode.CHECK_OUTDATED,
                f"{host} {state}, so its proxy may still admit the certificate; run there: "
                "certmesh doctor",
                host,
            )
