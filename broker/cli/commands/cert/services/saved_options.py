"""The options that a service has now, for `cert edit` and `cert show`."""

import shlex
from collections.abc import Sequence

from msgspec.structs import asdict, replace

from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import root_helper
from broker.common.deploy import add_command
from broker.common.deploy.service import ServiceDescription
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


def format_add_command(
    ctx: CLIContext, config: ServiceDescription, names: Sequence[str]
) -> Wording:
    """Return the whole `cert add` line, with the values that --for chose spelled out."""
    if config.backend and site_records.has_list(config.label):
        config = replace(config, has_list=True)
    return ctx.format_command(shlex.join(add_command.list_words(config.entered, names)))
