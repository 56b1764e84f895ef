"""Warn that a removed key holder answers from a journal that no longer gets updates."""

from contextlib import suppress

from broker.cli.context import CLIContext
from broker.common import path_checks
from broker.common.display.rejoin_hint import describe_rejection
from broker.common.errors import MeshError
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import GetNode


def warn_if_outdated(ctx: CLIContext) -> None:
    with suppress(MeshError, OSError):  # the command's own request reports these
        if ctx.print_request or ctx.node_option or not path_checks.exists(ctx.paths.authority):
            return
        node = ctx.create_api_client().call(GetNode())
        if node.put_out:
            ctx.screen.warn(
                ProblemCode.NODE_REMOVED,
                f"this host is {describe_rejection(node.put_out_reason)}, so its records are out "
                "of date and lack later revocations; run this command on the current primary",
            )
