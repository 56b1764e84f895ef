"""The options that a service has now, for `cert edit` and `cert show`."""

import shlex
from collections.abc import Sequence

from msgspec.structs import asdict, replace

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import hook_problems, root_helper
from broker.common.deploy import add_command
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError, ForbiddenError
from broker.common.proxy import site_records
from broker.common.sentences import Wording

_CONFIG_FIELDS = {"directory": "place", "timeout_ms": "hook_timeout_ms", "command": "root_command"}


def read_from_root(ctx: CLIContext, config: ServiceDescription) -> ServiceDescription | None:
    """Return `config` with the destination that root has recorded, if the caller can read one."""
    with run_as_root_if_started_as_root():
        helper = root_helper.find(ctx.home)
        recorded = helper.read_description(config.label) if helper else None
    if recorded is None:
        return None
    fields = {_CONFIG_FIELDS.get(name, name): value for name, value in asdict(recorded).items()}
    if not recorded.directory:
        fields["user"] = ""  # root records an owner even without files
    return replace(config, **fields)


def read_trusted(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription
) -> ServiceDescription:
    """Return the configuration with a destination that the caller may safely set up again."""
    with run_as_root_if_started_as_root() as is_root:
        if config.helper and not is_root:
            raise ForbiddenError(
                f"root deploys the files of {config.label}, so only root can change how",
                hint="repeat the command with sudo",
            )
    if recorded := read_from_root(ctx, config):
        return recorded
    has_destination = config.destination != Destination(timeout_ms=config.hook_timeout_ms)
    if has_destination and outranks_node(ctx):
        leaf = service.read_leaf()
        line = format_add_command(ctx, config, leaf.names if leaf else ())
        raise ConflictError(
            f"root has no record of how {config.label} is deployed, and does not trust the node's",
            hint=t"check this line, and run it with your change: {line}",
        )
    return config


def outranks_node(ctx: CLIContext) -> bool:
    """Return whether the caller is root and the node is not, so that its files prove nothing."""
    settings = ctx.settings
    is_confined = settings.users.uses_separate_accounts or not hook_problems.is_root_node(settings)
    with run_as_root_if_started_as_root() as is_root:
        return is_root and is_confined


def format_add_command(
    ctx: CLIContext, config: ServiceDescription, names: Sequence[str]
) -> Wording:
    """Return the whole `cert add` line, with the values that --for chose spelled out."""
    if config.backend and site_records.has_list(config.label):
        config = replace(config, has_list=True)
    return ctx.format_command(shlex.join(add_command.list_words(config.entered, names)))
