"""After a revocation, report which of the nodes that run the revocation check have the CRL."""

from contextlib import suppress

import msgspec

from broker.cli.context import CLIContext
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.errors import MeshError
from broker.wire.problems import ProblemCode
from broker.wire.renewal import CRL_REISSUE_BITS
from broker.wire.revocation_checks import ListCheckingNodes

WAIT_MS = 20_000
"""A node learns of a revocation with its next heartbeat, and then fetches the CRL."""


class CheckReach(msgspec.Struct, frozen=True):
    """The checking nodes with the new CRL, and the online and offline ones without it.

    A `bypassed` node has it, but one of its sites does not ask the check. `unverified` are
    those of `enforcing` whose sites have not all been seen to ask it.
    """

    enforcing: tuple[str, ...] = ()
    lacking: tuple[str, ...] = ()
    away: tuple[str, ...] = ()
    bypassed: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()


def wait_for_new_crl(ctx: CLIContext, wait_ms: int) -> tuple[CheckReach | None, tuple[str, ...]]:
    """Wait until every online checking node has the CRL.

    Return who has it, or None if the CA cannot say, and the members that have reported nothing.
    """
    api = ctx.create_api_client()
    reach: CheckReach | None = None
    wanted: int | None = None
    unreported: tuple[str, ...] = ()

    def poll() -> bool | None:
        nonlocal reach, wanted, unreported
        view = api.call(ListCheckingNodes())
        # Later revocations do not prolong the wait, and nor does a CRL that only lasts longer.
        wanted = wanted or (view.crl_number or 0) >> CRL_REISSUE_BITS << CRL_REISSUE_BITS
        behind = [node for node in view.nodes if not wanted or node.crl_number < wanted]
        current = [node for node in view.nodes if node not in behind]
        reach = CheckReach(
            enforcing=tuple(sorted(node.host for node in current if not node.bypassed)),
            bypassed=tuple(node.host for node in current if node.bypassed),
            unverified=tuple(n.host for n in current if not (n.bypassed or n.verified)),
            lacking=tuple(node.host for node in behind if node.online),
            away=tuple(node.host for node in behind if not node.online),
        )
        unreported = view.unreported
        return None if reach.lacking else True

    with suppress(MeshError):  # the revocation has succeeded, also on a primary without this route
        poll_until_result_or_timeout(poll, wait_ms)
    return reach, unreported


def print_reach(ctx: CLIContext, reach: CheckReach) -> None:
    if reach.enforcing and not ctx.json:
        ctx.screen.line(f"the revocation check has the new CRL on: {', '.join(reach.enforcing)}")
        ctx.screen.print_note("a change to a proxy in the last two minutes may not show yet")
    if reach.unverified and not ctx.json:
        hosts_text = ", ".join(reach.unverified)
        ctx.screen.line(f"not verified that the sites ask it (see certmesh doctor): {hosts_text}")
    for hosts, code, state in (
        (reach.lacking, ProblemCode.CHECK_OUTDATED, "does not have the new CRL yet"),
        (reach.away, ProblemCode.CHECK_OUTDATED, "is offline or not reporting"),
        (reach.bypassed, ProblemCode.CHECK_BYPASSED, "has a site that does not ask the check"),
    ):
        for host in hosts:
            ctx.screen.report(
                code,
                f"{host} {state}, so its proxy may still admit the certificate; run there: "
                "certmesh doctor",
                host,
            )
