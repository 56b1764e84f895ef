"""Find the tables that describe this host's services.

Whatever root acts on comes from root's records. The node's files supply only what the node itself
does: its probes, its key, and the names of a plain service, which the CA has to grant.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from broker.cli.commands.cert.services import presets, saved_options
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.declared import keys
from broker.cli.commands.cert.services.steps.entry import Kind
from broker.cli.context import CLIContext
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.probe_option import NO_PROBE
from broker.common.deploy import add_command
from broker.common.deploy.backend import PIN_PREFIX
from broker.common.deploy.options import NODE_OPTIONS, OPTIONS, select
from broker.common.deploy.service import ServiceDescription, list_configs
from broker.common.duration import format_duration_exact
from broker.common.errors import ConflictError
from broker.common.host import service_files
from broker.common.proxy import process, site_records
from broker.common.proxy.site_records import SiteRecord
from broker.wire.hosts.replacement import EVERYONE


@dataclass(kw_only=True)
class Table:
    """One service. `values` are by key, and `notes` say what the file cannot hold.

    With `has_list`, `allow` is still to be filled in.
    """

    kind: Kind
    label: str
    values: dict[str, Any]
    has_list: bool = False
    notes: list[str] = field(default_factory=list)


def collect(ctx: CLIContext) -> tuple[list[Table], list[str]]:
    """Return the tables, and why each remaining service has none.

    Raises:
        ForbiddenError: Only root can read the records.
    """
    host = load_own_membership(ctx).host
    directory = service_files.find_directory(ctx.paths, host)
    configs = {config.label: config for config in list_configs(directory)}
    sites = {site.label for site in site_records.list_all() if site.home == str(ctx.home)}
    labels = sites | set(ServiceFiles(host, directory, "").list_labels())
    tables = []
    omitted = []
    for label in sorted(labels):
        service = ServiceFiles(host, directory, label)
        if not (label in configs or label in sites) and service.read_status().is_withdrawn:
            continue
        try:
            tables.append(_describe(ctx, service, configs.get(label)))
        except ConflictError as error:
            omitted.append(f"{label} is left out: {error.detail}")
    return tables, omitted


def _describe(ctx: CLIContext, service: ServiceFiles, config: ServiceDescription | None) -> Table:
    record = site_records.read_own(ctx.home, service.label)
    if record and record.is_kept:
        return _describe_guard(record)
    if record:
        return _describe_site(ctx, service, record, config)
    if config is None:
        raise ConflictError(f"{service.config_file} is damaged")
    if config.backend or config.kept:
        raise ConflictError("root has no record of its site, and does not trust the node's")
    return _describe_service(service, saved_options.read_trusted(ctx, service, config))


def _describe_guard(record: SiteRecord) -> Table:
    site = record.kept_site
    config = ServiceDescription.start(record.label)
    values = _list_values(
        Kind.GUARD, replace(config, backend=record.backend, **record.site_options)
    )
    values |= {"name": site.name}
    values |= {"container": site.container} if site.container else {"for": site.proxy}
    note = "The site itself is yours to copy to a new machine."
    return Table(kind=Kind.GUARD, label=record.label, values=values, has_list=True, notes=[note])


def _describe_site(
    ctx: CLIContext, service: ServiceFiles, record: SiteRecord, config: ServiceDescription | None
) -> Table:
    trusted = ServiceDescription(record.label)
    if config:
        trusted = replace(trusted, **select(config.entered, NODE_OPTIONS))
        trusted = replace(trusted, probe_wait_ms=config.probe_wait_ms)
    recorded = saved_options.read_from_root(ctx, trusted)
    if recorded is None and config and not saved_options.outranks_node(ctx):
        recorded = replace(config, command=(), run_as="")
    site = replace(
        recorded or trusted,
        backend=record.backend,
        place=record.place,
        container=record.container,
        engine=record.engine,
        **record.site_options,
    )
    entered = site.entered.with_units(() if record.container else (record.proxy,), restart=False)
    values = _list_values(Kind.SITE, _omit_implied(entered, record))
    if site.more_units:
        values["reload"] = site.units
    if config and not entered.probes and not record.container:
        values["probe"] = NO_PROBE
    if names := record.names or _read_names(service, site):
        values["name"] = names
    if not record.check:
        values["allow"] = (EVERYONE,)
    notes = list(_list_site_notes(record))
    return Table(
        kind=Kind.SITE, label=record.label, values=values, has_list=bool(record.check), notes=notes
    )


def _omit_implied(site: ServiceDescription, record: SiteRecord) -> ServiceDescription:
    """Leave out what follows from the proxy, which on a new machine may be another one."""
    if record.container:
        usual = process.CONTAINERS_DIR / record.container / "certs" / record.label
        place = "" if Path(site.place) == usual else site.place
        return replace(site, place=place, crl_reload=site.crl_reload or None)
    usual_probes = presets.load()[record.proxy].fill_in(ServiceDescription(record.label)).probes
    site = add_command.omit_implied(site)
    return replace(site, probes=()) if site.probes == usual_probes else site


def _list_site_notes(record: SiteRecord) -> Iterator[str]:
    if record.backend_ca and not record.backend_ca.startswith(PIN_PREFIX):
        yield f"A new machine needs {record.backend_ca}."
    if files := record.describe_user_lines():
        yield f"A new machine needs your own lines in {files}."
    if record.is_live and record.is_edited():
        yield f"Your edits of {record.file} are left out."


def _describe_service(service: ServiceFiles, config: ServiceDescription) -> Table:
    entered = config.entered
    if service.read_use() == "client":
        entered = replace(entered, use="client")
    values = _list_values(Kind.SERVICE, entered)
    if names := _read_names(service, config):
        values["name"] = names
    notes = []
    if preset := _find_preset(config):
        values |= {"for": preset, "probe": entered.probes or NO_PROBE}
    elif entered.command:
        notes.append(
            "Its COMMAND is left out. On a new machine, first run the line from "
            f"`certmesh cert show {config.label}`."
        )
    return Table(kind=Kind.SERVICE, label=config.label, values=values, notes=notes)


def _find_preset(config: ServiceDescription) -> str:
    """Return the program whose `--for` has supplied the service's command, or ""."""
    for name, preset in presets.load().items():
        script = preset.command.format(directory=config.place, unit=preset.unit)
        if script and not config.container and config.root_command == ("sh", "-c", script):
            return name
    return ""


def _read_names(service: ServiceFiles, config: ServiceDescription) -> tuple[str, ...]:
    if config.source:
        return config.source.names
    leaf = service.read_leaf()
    wanted = service.read_request().names if service.read_status().wants_names or not leaf else ()
    return tuple(dict.fromkeys((*(leaf.names if leaf else ()), *wanted)))


def _list_values(kind: Kind, entered: ServiceDescription) -> dict[str, Any]:
    """Return the values that differ from the defaults, apart from the names and the audience."""
    values = {}
    for option in OPTIONS:
        if option.key in keys.list_for(kind).keys() - {"allow"} and option.list_words(entered):
            value = option.get_value(entered)
            values[option.key] = format_duration_exact(value) if type(value) is int else value
    return values
