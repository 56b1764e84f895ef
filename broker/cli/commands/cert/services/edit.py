"""`certmesh cert edit`: change some options of a service, and keep the others.

The node can write a service's configuration, so nothing in that file may decide what root does. An
edit either leaves root's setup alone, or starts from root's own record of it.
"""

import copy
import shlex
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import replace

from broker.cli.commands.cert.services import add, certs, changes, presets, saved_options
from broker.cli.commands.cert.services import container as service_container
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.probe_option import NO_PROBE
from broker.cli.service import hook_problems
from broker.common.deploy.containers import Container
from broker.common.deploy.messages import Destination
from broker.common.deploy.service import ServiceCertificateConfig
from broker.common.deploy.sites import read_sites
from broker.common.errors import ConflictError, ForbiddenError, NotFoundError

_DEFAULTS = saved_options.to_options(ServiceCertificateConfig("service"))
_UNSETTABLE = {
    saved_options.get_flag(name).removeprefix("--"): name
    for name in _DEFAULTS
    if name not in {"use", "run_as", "require_crl_test"}
}
_NODE_FIELDS = {
    "names": "names",
    "key": "key",
    "dns_common_name": "dns_common_name",
    "crl_reload": "crl_reload",
    "probes": "probes",
    "probe_wait": "probe_wait_ms",
    "probe_interval": "probe_interval_ms",
    "require_crl_test": "require_crl_test",
    "reset_crl_test": "reset_crl_test",
}
"""The parameters that need no setup on the host, and their fields in the configuration."""
_RELOADERS = ("reload", "restart", "container")


@click.command("edit", cls=CommandWithGlobalOptions)
@click.option("--add-name", "names", multiple=True, metavar="NAME", help="Name to add. Repeatable.")
@click.option(
    "--unset",
    multiple=True,
    type=click.Choice(tuple(_UNSETTABLE)),
    metavar="OPTION",
    help="Return an option to its default, as in --unset pkcs12 or --unset command. Repeatable.",
)
@pass_session
def edit(
    ctx: CLIContext,
    /,
    *,
    label: str,
    share: bool,
    removed: tuple[str, ...],
    unset: tuple[str, ...],
    **options: Any,
) -> int:
    """Change some options of a service, and keep the others.

    Run this on the service's host. --probe, --reload and --restart replace the whole list. Without
    options, it deploys and checks the service again. The exit statuses are those of `cert add`.
    """
    certs.check_label(label)
    given = _select_given(options, unset)
    service = certs.ServiceFiles.open(ctx, ctx.create_api_client(), label)
    previous, leaf = _read_config(ctx, service), service.read_leaf()
    # The engine knows the address at which a container publishes a port.
    needs_setup = bool(given.keys() - _NODE_FIELDS or (previous.container and given.get("probes")))
    if needs_setup:
        config, container = _change_setup(ctx, _read_trusted(ctx, service, previous), given)
    else:
        config, container = _change_node_fields(previous, given), None
    removed = add.normalize_removed_names(removed, config)
    if service.read_status().wants_names:
        pending = [name for name in previous.names if name not in (*removed, *config.names)]
        config = replace(config, names=(*pending, *config.names))
    changes.require_still_deployed(config, previous, leaf, removed)
    changes.require_known_sites(config, previous, leaf, read_sites(service.path) or (), removed)
    if not config.require_crl_test:
        config = replace(config, require_crl_test=_keep_required(previous, config.reset_crl_test))
    request = add.ServiceChange(
        removed=removed,
        share=share,
        preset=_find_preset(config),
        container=container,
        is_edit=True,
        keeps_setup=not needs_setup,
        keeps_command="command" not in given and config.command == previous.command,
    )
    return add.apply(ctx, service, config, request)


edit.params += [
    copy.copy(parameter)
    for parameter in add.add.params
    if parameter.name in {"label", "share", "removed", "reset_crl_test", *_DEFAULTS} - {"use"}
]


def _select_given(options: dict[str, Any], unset: tuple[str, ...]) -> dict[str, Any]:
    source = click.get_current_context().get_parameter_source
    given = {
        name: value
        for name, value in options.items()
        if source(name) is ParameterSource.COMMANDLINE and value != ()
    }
    if "run_as" in given and "command" not in given:
        raise click.UsageError("--run-as requires the COMMAND too; certmesh cert show prints it")
    for word in dict.fromkeys(unset):
        if (name := _UNSETTABLE[word]) in given:
            raise click.UsageError(f"give either a new value or --unset {word}, not both")
        given[name] = _DEFAULTS[name]
    if given.get("probes") == NO_PROBE:
        given["probes"] = ()
    return given


def _read_config(ctx: CLIContext, service: certs.ServiceFiles) -> ServiceCertificateConfig:
    config = service.read_config()
    if config is None and service.config_file.exists():
        raise ConflictError(
            f"{service.config_file} is corrupt, so the options of {service.label} are unknown",
            hint=_suggest_repair(ctx, service),
        )
    if config is None or service.read_status().is_withdrawn:
        raise NotFoundError(
            f"this host has no service {service.label!r}",
            hint=f"run this on the service's host; see {ctx.format_command('cert list')}",
        )
    return config


def _suggest_repair(ctx: CLIContext, service: certs.ServiceFiles) -> str:
    """Rebuild what the certificate and root's record tell of a lost `cert add` line."""
    leaf, config = service.read_leaf(), ServiceCertificateConfig(service.label)
    config = saved_options.read_from_root(ctx, config) or config
    if service.read_use() == "client":
        config = replace(config, use="client")
    line = saved_options.format_add_command(ctx, config, leaf.names if leaf else ())
    return f"add the options that this line lacks, such as --probe, and run it: {line}"


def _read_trusted(
    ctx: CLIContext, service: certs.ServiceFiles, config: ServiceCertificateConfig
) -> ServiceCertificateConfig:
    """Return the configuration with a destination that the caller may safely set up again."""
    with run_as_root_if_started_as_root() as is_root:
        if config.helper and not is_root:
            raise ForbiddenError(
                f"root deploys the files of {config.label}, so only root can change how",
                hint="repeat the command with sudo",
            )
    if recorded := saved_options.read_from_root(ctx, config):
        return recorded
    settings = ctx.settings
    is_confined = settings.users.uses_separate_accounts or not hook_problems.is_root_node(settings)
    has_destination = config.destination != Destination(timeout_ms=config.hook_timeout_ms)
    if is_root and is_confined and has_destination:
        leaf = service.read_leaf()
        line = saved_options.format_add_command(ctx, config, leaf.names if leaf else ())
        raise ConflictError(
            f"root has no record of how {config.label} is deployed, and does not trust the node's",
            hint=f"check this line, and run it with your change: {line}",
        )
    return config


def _merge(saved: ServiceCertificateConfig, given: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters of `cert add`, without saved ones that the change makes meaningless."""
    options = saved_options.to_options(saved)
    options.update(label=saved.label, names=(), require_crl_test=(), reset_crl_test=())
    if any(given.get(name) for name in _RELOADERS):
        options.update(reload=(), restart=(), container="")
    options |= given
    obsolete: list[str] = []
    if bool(options["container"]) != bool(saved.container):
        options["command"] = given.get("command", ())  # it would run in the wrong place
    if not options["command"] or options["container"]:
        obsolete += ["run_as"]
    if not options["place"]:
        obsolete += ["user", "group_readable", "pkcs12"]
    if not options["probes"]:
        obsolete += ["probe_wait", "probe_interval"]
    if not any(options[name] for name in (*_RELOADERS, "command")):
        obsolete += ["hook_timeout", "crl_reload"]
    return options | {name: _DEFAULTS[name] for name in obsolete} | given


def _change_node_fields(
    saved: ServiceCertificateConfig, given: dict[str, Any]
) -> ServiceCertificateConfig:
    options = _merge(saved, given) | {"root_command": ()}
    add.combine_unit_options(options)
    checked = add.build_config(options)
    return replace(saved.options, **{f: getattr(checked, f) for f in _NODE_FIELDS.values()})


def _change_setup(
    ctx: CLIContext, saved: ServiceCertificateConfig, given: dict[str, Any]
) -> tuple[ServiceCertificateConfig, Container | None]:
    if saved.container:
        saved = replace(saved, command=(), run_as="")
    if saved.run_as == "root" and not hook_problems.is_root_node(ctx.settings):
        saved = replace(saved, run_as="")  # only root's record can say that
    options = _merge(saved, given)
    keeps_command = options["command"] and "command" not in given and not options["container"]
    if keeps_command:
        _require_command_still_fits(saved, options)
        options.update(command=(), run_as="")
    if not options["probes"]:
        options["probes"] = NO_PROBE
    container = add.complete_options(ctx, options, None)
    if keeps_command:
        options.update(command=saved.command, root_command=saved.root_command, run_as=saved.run_as)
        add.fill_in_root_defaults(options)
    config = add.build_config(options)
    if container:
        config = service_container.keep_addresses(config, saved, container)
    return config, container


def _require_command_still_fits(saved: ServiceCertificateConfig, options: dict[str, Any]) -> None:
    is_moved = saved.place not in {"", options["place"]}
    if is_moved and any(saved.place in word for word in options["command"]):
        raise click.UsageError(
            f"the COMMAND of {saved.label} uses {saved.place}; give a new one too, instead of: "
            f"-- {shlex.join(options['command'])}"
        )


def _keep_required(saved: ServiceCertificateConfig, reset: tuple[str, ...]) -> tuple[str, ...]:
    """Return the saved --require-crl-test, without what would undo --reset-crl-test."""
    kept = tuple(s for s in saved.require_crl_test if not {s, s.rpartition(":")[2]} & set(reset))
    if any(site.rpartition(":")[2] in kept for site in reset):
        return ()  # the port's other sites stay required in their own records
    return kept


def _find_preset(config: ServiceCertificateConfig) -> str | None:
    """Return the program whose configuration lines to print if it does not serve the files."""
    if not config.server or shlex.quote(config.place) != config.place:
        return None
    return next((name for name, one in presets.load().items() if one.unit == config.server), None)
