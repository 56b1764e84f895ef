"""Turn an entry of a file into the description and the change that its command would make."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import replace

from broker.cli.commands.cert.services import add, description, kept_command, saved_options
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.sites import audience, backend_lookup
from broker.cli.commands.cert.services.steps.entry import Entry, Kind
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.deploy.options import NOBODY
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import ConflictError
from broker.common.proxy import site_records
from broker.common.sentences import with_sudo
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.replacement import EVERYONE, KeptSite
from broker.wire.people.sites import is_owner_name

_NOUNS = {Kind.SITE: "a site", Kind.GUARD: "a guard", Kind.SERVICE: "a plain service"}


@contextmanager
def as_typed(entry: Entry) -> Iterator[None]:
    """Let the block see an entry's options as those on the command line.

    A file is complete, so no `probe` means none. If `backend-ca` is gone, root's copy holds.
    """
    given = {"probes", *entry.options}
    with run_as_root_if_started_as_root():
        if not os.path.lexists(entry.options.get("backend_ca", "")):
            given.discard("backend_ca")
    with click.Context(add.add, parent=click.get_current_context(silent=True)) as context:
        for name in given:
            context.set_parameter_source(name, ParameterSource.COMMANDLINE)
        yield


def find_kind(ctx: CLIContext, service: ServiceFiles) -> Kind | None:
    """Return what a label is on this host, if anything."""
    record = site_records.read_own(ctx.home, service.label)
    if record and record.is_written:
        return Kind.GUARD if record.is_kept else Kind.SITE
    if (config := service.read_config()) is None:
        return None
    return Kind.GUARD if config.kept else Kind.SERVICE


def require_same_kind(ctx: CLIContext, service: ServiceFiles, entry: Entry) -> None:
    """Only a plain service can become something else, a site. Any other change may open one."""
    kind = find_kind(ctx, service)
    if kind is None or kind == entry.kind or (kind, entry.kind) == (Kind.SERVICE, Kind.SITE):
        return
    label = entry.label
    words = f"cert remove {label}"
    if (kind, entry.kind) == (Kind.SITE, Kind.SERVICE):
        words = f"cert edit {label} --unset backend"
    raise ConflictError(
        f"{label} is {_NOUNS[kind]} on this host, but {_NOUNS[entry.kind]} in the file",
        hint=t"move it to [{kind.value}.{label}], or first run: "
        t"{with_sudo(ctx.format_command(words))}",
    )


def describe_guard(ctx: CLIContext, entry: Entry) -> tuple[ServiceDescription, tuple[str, ...]]:
    """Return a guard's description, and its audience."""
    options = dict(entry.options)
    allowed = audience.choose(ctx, entry.label, options.pop("allow", ()) or (NOBODY,))
    record = site_records.read_own(ctx.home, entry.label)
    names = entry.names or (record.names if record else ())
    if len(names) != 1 or allowed == (EVERYONE,):
        raise click.UsageError(f"a guard needs one name, and in allow, people or {NOBODY}")
    site = KeptSite(names[0], options.pop("proxy", None) or "", options.pop("container", ""))
    return ServiceDescription(entry.label, kept=site, **options), allowed


def read_saved(ctx: CLIContext, service: ServiceFiles) -> ServiceDescription:
    """Return what a service is now, with root's records in place of the node's word on them."""
    config = service.read_config() or ServiceDescription(service.label)
    saved = saved_options.read_from_root(ctx, config) or replace(config, root_command=())
    record = site_records.read_own(ctx.home, service.label)
    if record and record.text:
        site = {"backend": record.backend, "has_list": bool(record.check), **record.site_options}
        saved = replace(saved, **site)
    return kept_command.select(ctx, saved)


def describe_service(
    ctx: CLIContext, service: ServiceFiles, entry: Entry, saved: ServiceDescription
) -> tuple[ServiceDescription, ServiceChange]:
    """Return what a site or a plain service is to be. `saved` comes from `read_saved`."""
    options = dict(entry.options)
    preset = options.pop("preset", None)
    if entry.kind == Kind.SITE:
        options["allow"] = audience.choose(ctx, entry.label, options.get("allow") or (NOBODY,))
    entered = description.set_options(ServiceDescription.start(entry.label), options)
    change = description.build_change(_choose_names(service, entry, saved), (), (), share=False)
    config, change = _complete(ctx, entered, options, change._replace(preset=preset), saved)
    config = replace(
        config,
        use=config.use or saved.use,
        require_crl_test=config.require_crl_test or saved.require_crl_test,
    )
    if config.source:
        is_moved = saved.source is None or saved.source.certificate != config.source.certificate
        change = change._replace(takes_source=is_moved)
        if saved.source and replace(config.source, unused=saved.source.unused) == saved.source:
            config = replace(config, source=saved.source)
    elif entry.names:
        change = change._replace(removed=_list_dropped(ctx, service, change.names))

    change = audience.record_choice(change, options.get("allow", ()))
    if change.is_for_everyone and site_records.has_list(entry.label):
        change = change._replace(is_for_everyone=False, ends_list=True)
        config = description.finish(replace(config, has_list=False), options)
    config, change = add.fit_to_existing(ctx, service, entered, config, change)
    return backend_lookup.complete(ctx, config) if config.backend else config, change


def _choose_names(
    service: ServiceFiles, entry: Entry, saved: ServiceDescription
) -> tuple[str, ...]:
    """An entry without names keeps those of its source, or those that it has asked for."""
    if entry.names:
        return entry.names
    if saved.source:
        return saved.source.names
    is_waiting = entry.kind == Kind.SERVICE and service.read_status().wants_names
    return service.read_request().names if is_waiting else ()


def _list_dropped(
    ctx: CLIContext, service: ServiceFiles, wanted: tuple[str, ...]
) -> tuple[str, ...]:
    """A site's certificate may have other names than the site ever had, which stay."""
    leaf = service.read_leaf()
    had = [name for name in leaf.names if not is_owner_name(name)] if leaf else []
    record = site_records.read_own(ctx.home, service.label)
    if record and record.text:
        had = [*record.names, *(name for name in record.former_names if name in had)]
    elif not any(is_dns_name(name.removeprefix("*.")) for name in wanted):
        had = [name for name in had if not is_dns_name(name)]  # the CA has added that one
    return tuple(name for name in had if name not in wanted)


def _complete(
    ctx: CLIContext,
    entered: ServiceDescription,
    options: Mapping[str, Any],
    change: ServiceChange,
    saved: ServiceDescription,
) -> tuple[ServiceDescription, ServiceChange]:
    """Complete a description, and leave the service's COMMAND as it is."""
    command = saved.entered.command
    is_proxy_reload = entered.backend and entered.container and saved.container
    if not command or is_proxy_reload:
        return add.complete(ctx, entered, options, change)
    edit = with_sudo(ctx.format_command(f"cert edit {saved.label}"))
    if entered.backend or bool(entered.container) != bool(saved.container):
        raise ConflictError(
            f"{saved.label} has a COMMAND, which a file leaves alone, but this entry cannot keep",
            hint=t"first run: {edit} --unset command",
        )
    if entered.container:
        return add.complete(ctx, replace(entered, command=command), options, change)
    config, change = add.complete(ctx, entered, options, change, saved)
    if kept_command.uses_former_place(saved, config.place):
        raise ConflictError(
            f"the COMMAND of {saved.label} uses {saved.place}, which this entry no longer fills",
            hint=t"keep that directory in `to`, or first run: {edit} --to DIR -- COMMAND",
        )
    return config, change._replace(keeps_command=True)
