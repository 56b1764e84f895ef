"""`certmesh cert`. Its subcommands share little code, so each is imported on first use."""

import click

from broker.cli.options import CommandGroup

_SUBCOMMANDS = {
    "add": "services.add:add",
    "edit": "services.edit:edit",
    "guard": "services.guard.command:guard",
    "apply": "services.declared.command:apply",
    "export": "services.declared.export:export",
    "list": "inventory:list_",
    "remove": "services.remove:remove",
    "rewrite": "services.sites.rewrite:rewrite",
    "dns": "services.dns:dns",
    "grant": "services.admin:grant",
    "revoke": "revoke:revoke",
    "inspect": "inspect_file:inspect_file",
    "show": "command:show",
    "renew": "command:renew",
    "check": "command:check",
    "needs-renewal": "command:needs_renewal",
    "path": "command:path_",
}


@click.group(
    cls=CommandGroup, lazy={name: f"{__name__}.{path}" for name, path in _SUBCOMMANDS.items()}
)
def cert() -> None:
    """Give services certificates, and keep them deployed."""
