"""Keep a service's COMMAND through a change that does not mention it.

The node can write its description, so a COMMAND from there is never handed to root.
"""

from msgspec.structs import replace

from broker.cli.commands.cert.services import description
from broker.cli.context import CLIContext
from broker.cli.service import hook_problems
from broker.common.deploy.service import ServiceDescription


def select(ctx: CLIContext, saved: ServiceDescription) -> ServiceDescription:
    """Drop what only root may say from a description that has root's destination."""
    if saved.container:
        saved = replace(saved, command=(), run_as="")
    if saved.run_as == "root" and not hook_problems.is_root_node(ctx.settings):
        saved = replace(saved, run_as="")
    return saved


def restore(config: ServiceDescription, saved: ServiceDescription) -> ServiceDescription:
    """Give the COMMAND back to a description that was completed without it."""
    config = replace(
        config, command=saved.command, root_command=saved.root_command, run_as=saved.run_as
    )
    return description.fill_in_root_defaults(config)


def uses_former_place(saved: ServiceDescription, place: str) -> bool:
    is_moved = saved.place not in {"", place}
    return is_moved and any(saved.place in word for word in saved.entered.command)
