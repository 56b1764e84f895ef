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

from broker.cli.commands.cert.services import (
    add,
    certs,
    changes,
    deployment,
    description,
    kept_command,
    saved_options,
    source,
    source_use,
)
from broker.cli.commands.cert.services import container as service_container
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.probe_option import NO_PROBE
from broker.cli.terminal.usage_error import UsageError
from broker.common import path_checks
from broker.common.deploy.containers import Container
from broker.common.deploy.messages import Source
from broker.common.deploy.options import (
    NODE_OPTIONS,
    OPTIONS,
    PLACE,
    PROBE,
    RELOAD,
    drop_orphans,
    select,
)
from broker.common.deploy.service import ServiceDescription
from broker.common.deploy.sites import read_sites
from broker.common.errors import ConflictError, NotFoundError
from broker.common.proxy import site_records
from broker.common.sentences import Command, Sentence, Wording

_UNSET = {option.key: option.name for option in OPTIONS if option.can_unset}
_NODE_FIELDS = frozenset(option.name for option in NODE_OPTIONS)
_RELOADERS = ("reload", "restart", "container")


@click.command("edit", cls=CommandWithGlobalOptions)
@click.option("--add-name", "names", multiple=True, metavar="NAME", help="Name to add. Repeatable.")
@click.option(
    "--unset",
    multiple=True,
    type=click.Choice(tuple(_UNSET)),
    metavar="OPTION",
    help="Return an option to its default, as in --unset pkcs12 or --unset command. Repeatable.",
)
@pass_session
def edit(
    ctx: CLIContext,
    /,
    *,
    label: str,
    names: tuple[str, ...],
    removed: tuple[str, ...],
    reset_crl_test: tuple[str, ...],
    share: bool,
    dry_run: bool,
    unset: tuple[str, ...],
    **options: Any,
) -> int:
    """Change some options of a service, and keep the others.

    Run this on the service's host. --probe, --reload and --restart replace the whole list. Without
    options, it deploys and checks the service again. The exit statuses are those of `cert add`.
    """
    from broker.cli.commands.cert.services.sites import audience, planning  # noqa: PLC0415 (`cert list` is faster without)

    certs.check_label(label)
    given = _select_given(options, unset)
    if (record := site_records.read_own(ctx.home, label)) and record.is_kept:
        from broker.cli.commands.cert.services.guard import command  # noqa: PLC0415 (as above)

        is_simple = not (names or removed or reset_crl_test or share)
        return command.edit(ctx, record, given, is_simple=is_simple, dry_run=dry_run)
    service = certs.ServiceFiles.open(ctx, ctx.create_api_client(), label)
    previous = _read_config(ctx, service)
    if previous.kept:
        raise planning.build_kept_error(ctx, label, previous.kept.name)
    leaf = service.read_leaf()
    if previous.source:
        source.require_no_ca_options(changes.list_given_options())
    elif given.get("source"):
        source.require_same_origin(ctx, replace(previous, source=Source(given["source"])), previous)
    # The engine knows the address at which a container publishes a port.
    needs_setup = bool(given.keys() - _NODE_FIELDS or (previous.container and given.get("probes")))
    renames_source = bool(previous.source and (names or removed))
    needs_setup |= renames_source  # root checks the names
    affects_site = bool(needs_setup or names or removed or "is_exposed" in given)
    site = _read_site(ctx, label, given, is_affected=affects_site)
    needs_setup |= site is not None
    given = _add_audience(ctx, label, site, given)
    if needs_setup:
        # Only root's record says what a site has. The operator's own site may be exposed too.
        no_site = ServiceDescription(label, is_exposed=previous.is_exposed)
        saved = saved_options.read_trusted(ctx, service, previous).with_site_of(no_site)
        config, container = _change_setup(ctx, saved, _keep_site_options(site, given))
    else:
        config = _change_node_fields(previous, given)
        container = None
    change = description.build_change(names, removed, reset_crl_test, share=share)
    if previous.source and (renames_source or given.keys() & {"source", "source_key", "source_ca"}):
        config = source.choose_names(config, change.names, change.removed, previous.source.names)
        change = change._replace(names=(), removed=(), takes_source="source" in given)
    if service.read_status().wants_names:
        mentioned = (*change.removed, *change.names)
        pending = [name for name in service.read_request().names if name not in mentioned]
        change = change._replace(names=(*pending, *change.names))
    changes.require_still_deployed(config, previous, leaf, change)
    changes.require_known_sites(config, previous, leaf, change, read_sites(service.path) or ())
    if not config.require_crl_test:
        config = replace(config, require_crl_test=_keep_required(previous, change.reset_crl_test))
    change = change._replace(
        preset=source_use.find_preset(config),
        container=container,
        is_edit=True,
        ends_list="allow" in unset,
        keeps_setup=not needs_setup,
        keeps_command="command" not in given and config.command == previous.command,
    )
    change = audience.record_choice(change, given.get("allow", ()))
    audience.require_no_list_opened(ctx, config, change)
    return _carry_out(ctx, service, config, change, site, dry_run=dry_run)


edit.params += [
    copy.copy(parameter)
    for parameter in add.add.params
    if parameter.name not in {"names", "preset", "use"}
]


def _carry_out(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    change: changes.ServiceChange,
    site: site_records.SiteRecord | None,
    *,
    dry_run: bool,
) -> int:
    from broker.cli.commands.cert.services.sites import (  # noqa: PLC0415 (`cert list` is faster without)
        backend_lookup,
        defaults,
        publishing,
        removal,
    )

    if config.backend and not change.keeps_setup:
        defaults.require_root(config.label)
        config = backend_lookup.complete(ctx, config)
        return publishing.apply(ctx, service, config, change, dry_run=dry_run)
    if dry_run:
        raise click.UsageError("--dry-run requires a change to a site, as with --backend")
    if site:
        removal.end(ctx, site)
    return deployment.apply(ctx, service, config, change)


def _read_site(
    ctx: CLIContext, label: str, given: dict[str, Any], *, is_affected: bool
) -> site_records.SiteRecord | None:
    """Return root's record of the service's site, if this edit has to change or check it."""
    from broker.cli.commands.cert.services.sites import defaults  # noqa: PLC0415 (as above)

    record = site_records.read_own(ctx.home, label)
    if record is None or not (record.is_written or "backend" in given):
        return None
    with run_as_root_if_started_as_root() as is_root:
        if not is_affected and (given or not is_root):
            return None
    defaults.require_root(label)
    return record


def _add_audience(
    ctx: CLIContext, label: str, site: site_records.SiteRecord | None, given: dict[str, Any]
) -> dict[str, Any]:
    from broker.cli.commands.cert.services.sites import audience  # noqa: PLC0415 (as above)

    has_site = bool(given.get("backend", site and site.backend))
    if has_site and (allowed := audience.choose(ctx, label, given.get("allow", ()))):
        return given | {"allow": allowed}
    return given


def _keep_site_options(
    site: site_records.SiteRecord | None, given: dict[str, Any]
) -> dict[str, Any]:
    """Add the site's options from root's record. Its port is not probed once it is gone."""
    if site is None:
        return {"is_exposed": False} | given if "backend" in given else given
    if not given.get("backend", site.backend):
        return {"probes": (), "is_exposed": False} | given
    kept = site.site_options | {"backend": site.backend, "has_list": bool(site.check)}
    is_https = given.get("backend", site.backend).startswith("https://")
    if not is_https or given.get("backend_ca") or given.get("is_backend_unverified"):
        kept |= {"backend_ca": "", "is_backend_unverified": False}
    return kept | given


def _select_given(options: dict[str, Any], unset: tuple[str, ...]) -> dict[str, Any]:
    source = click.get_current_context().get_parameter_source
    given = {
        name: value
        for name, value in options.items()
        if source(name) is ParameterSource.COMMANDLINE and value != ()
    }
    if "run_as" in given and "command" not in given:
        raise UsageError(
            t"--run-as requires the COMMAND too; {Command('certmesh cert show')} prints it"
        )
    for word in dict.fromkeys(unset):
        name = _UNSET[word]
        if name in given:
            raise click.UsageError(f"give either a new value or --unset {word}, not both")
        given[name] = options[name]  # it was not given, so this is its default
    if "allow" in unset:
        given.setdefault("is_exposed", False)
    if given.get("probes") == NO_PROBE:
        given["probes"] = ()
    return given


def _read_config(ctx: CLIContext, service: certs.ServiceFiles) -> ServiceDescription:
    config = service.read_config()
    if config is None and path_checks.exists(service.config_file):
        raise ConflictError(
            f"{service.config_file} is corrupt, so the options of {service.label} are unknown",
            hint=_suggest_repair(ctx, service),
        )
    if config is None or service.read_status().is_withdrawn:
        raise NotFoundError(
            f"this host has no service {service.label!r}",
            hint=t"run this on the service's host; see {ctx.format_command('cert list')}",
        )
    return config


def _suggest_repair(ctx: CLIContext, service: certs.ServiceFiles) -> Wording:
    """Rebuild what the certificate and root's record tell of a lost `cert add` line."""
    leaf = service.read_leaf()
    config = ServiceDescription(service.label)
    config = saved_options.read_from_root(ctx, config) or config
    if service.read_use() == "client":
        config = replace(config, use="client")
    line = saved_options.format_add_command(ctx, config, leaf.names if leaf else ())
    return Sentence(t"add the options that this line lacks, such as --probe, and run it: {line}")


def _merge(saved: ServiceDescription, given: dict[str, Any]) -> ServiceDescription:
    """Return the entered form, without saved options that the change makes meaningless."""
    entered = replace(saved.entered, require_crl_test=())
    if any(given.get(name) for name in _RELOADERS):
        entered = replace(entered.with_units((), restart=False), container="")
    entered = description.set_options(entered, given)
    if bool(entered.container) != bool(saved.container):
        entered = replace(entered, command=given.get("command", ()))  # it would run elsewhere
    if not entered.command or entered.container:
        entered = replace(entered, run_as="")
    entered = drop_orphans(entered, (PLACE, PROBE, RELOAD))
    # An option that was given is refused later, instead of being dropped.
    return description.set_options(entered, given)


def _change_node_fields(saved: ServiceDescription, given: dict[str, Any]) -> ServiceDescription:
    checked = description.finish(_merge(saved, given), given)
    return replace(saved, **select(checked, NODE_OPTIONS))


def _change_setup(
    ctx: CLIContext, saved: ServiceDescription, given: dict[str, Any]
) -> tuple[ServiceDescription, Container | None]:
    saved = kept_command.select(ctx, saved)
    entered = _merge(saved, given)
    keeps_command = entered.command and "command" not in given and not entered.container
    if keeps_command:
        _require_command_still_fits(saved, entered)
        entered = replace(entered, command=(), run_as="")
    config, container = description.fill_in_defaults(ctx, entered, None)
    if keeps_command:
        config = kept_command.restore(config, saved)
    config = description.finish(config, given)
    if container:
        config = service_container.keep_addresses(config, saved, container)
    return config, container


def _require_command_still_fits(saved: ServiceDescription, entered: ServiceDescription) -> None:
    if kept_command.uses_former_place(saved, entered.place):
        raise click.UsageError(
            f"the COMMAND of {saved.label} uses {saved.place}; give a new one too, instead of: "
            f"-- {shlex.join(entered.command)}"
        )


def _keep_required(saved: ServiceDescription, reset: tuple[str, ...]) -> tuple[str, ...]:
    """Return the saved --require-crl-test, without what would undo --reset-crl-test."""
    kept = tuple(s for s in saved.require_crl_test if not {s, s.rpartition(":")[2]} & set(reset))
    if any(site.rpartition(":")[2] in kept for site in reset):
        return ()  # the port's other sites stay required in their own records
    return kept
