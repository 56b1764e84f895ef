"""Carry out a `cert add` or `cert edit` with a site: first the certificate, then the site.

A site whose certificate is missing stops the whole proxy, and a port that is probed before it has
the site counts as a fault. A new service therefore starts with only its files, and gets its reload
and its probe once the site has passed its checks.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import click
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import changes, deployment, lockstep
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import ServiceChange, SiteResult
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.commands.cert.services.sites import (
    audience,
    guard,
    listing,
    messages,
    options,
    planning,
    review,
    shared,
    stale_addresses,
    transaction,
)
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.terminal import interrupts
from broker.common import sentences
from broker.common.deploy.service import ServiceDescription, list_configs
from broker.common.errors import ConflictError, MeshError, NotPrimaryError
from broker.common.proxy import site_records, templates
from broker.common.proxy.process import Proxy, ProxyError
from broker.common.runtime import memo
from broker.common.sentences import Sentence
from broker.wire import stored_wording
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.invite import TEXT_LENGTH_MAX
from broker.wire.people.sites import is_owner_name


class MissingSetup(NamedTuple):
    """The lines that a proxy's container needs before it can have a site."""

    proxy: Proxy
    lines: str


class Prepared(NamedTuple):
    """A site that has been planned, with all that `carry_out` needs.

    Attributes:
        names: The site's names, or none if only the certificate will tell them.
        exposed: The services whose applications may have other ways in.
        remark: A sentence for the question, if the names come from the CA.
    """

    service: ServiceFiles
    config: ServiceDescription
    change: ServiceChange
    names: tuple[str, ...]
    admission: planning.Admission
    exposed: set[str]
    plan: planning.Plan
    remark: str


def apply(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    change: ServiceChange,
    *,
    dry_run: bool,
) -> int:
    """Make the change, print the result, and return the exit status."""
    if not dry_run:
        _correct_addresses(ctx, config)
    with memo.remembering():
        site = prepare(
            ctx, service, config, change, list_exposed(service, config), may_undo=not dry_run
        )
        if isinstance(site, MissingSetup):
            return messages.print_setup(ctx, site.proxy, config.label, site.lines, dry_run=dry_run)
        plan = site.plan
        with run_as_root_if_started_as_root():
            remark = messages.describe_exposure(plan, shared.survey(plan.current))
    remark += (
        site.remark + guard.preview(ctx, plan, change.allowed) + describe_inherited_lines(plan)
    )
    if dry_run:
        return messages.print_dry_run(ctx, plan, remark)
    if plan.is_needed:
        messages.confirm(ctx, plan, remark)
    with interrupts.raise_once():
        deployed = lockstep.run(ctx, carry_out(ctx, site))
    assert deployed.change.site is not None
    result = listing.add_list(ctx, plan, deployed.change.site, service.host, change.allowed)
    deployed = deployed._replace(change=deployed.change._replace(site=result))
    return deployment.print_outcome(ctx, deployed)


def prepare(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    change: ServiceChange,
    exposed: set[str],
    *,
    may_undo: bool,
    ending: Collection[str] = (),
) -> Prepared | MissingSetup:
    """Plan a site. This changes nothing, except that it `may_undo` what a killed command left.

    `ending` are the services that the same run removes.
    """
    names, remark = _choose_names(ctx, service, config, change)
    networks = options.list_admitted(ctx, service.host, config.networks)
    is_ca_given = "--backend-ca" in changes.list_given_options()
    _ = ctx.settings  # the node's user reads them, not root
    with shared.locked(ctx) if may_undo else run_as_root_if_started_as_root():
        current = planning.inspect(config)
        if lines := messages.list_missing_setup(current):
            return MissingSetup(current.proxy, lines)
        if planning.has_unrecorded_guard(current, config.label):
            config = replace(config, has_list=True)
            audience.require_no_list_opened(ctx, config, change)
        check = guard.choose_address(ctx, current.proxy, config) if config.has_list else ""
        admission = planning.Admission(networks, check, change.ends_list, is_ca_given)
        plan = planning.build(ctx, current, config, names, admission)
        review.require_closed(ctx, plan, change, exposed, ending)
    if not config.source:
        leaf = service.read_leaf()
        missing = (name for name in names if leaf is None or name not in leaf.names)
        change = change._replace(names=tuple(dict.fromkeys((*change.names, *missing))))
    change = change._replace(owns_place=bool(plan.old.text) and plan.old.place == config.place)
    return Prepared(service, config, change, names, admission, exposed, plan, remark)


def carry_out(ctx: CLIContext, site: Prepared) -> Task[deployment.Deployed]:
    service, config, change, names, admission, _, plan, _ = site
    _record_adoption(ctx, plan)
    previous = service.read_config()
    command = ctx.format_command(change.repeat or plan.new.command).text
    if len(command) > TEXT_LENGTH_MAX // 2:
        command = ctx.format_command(f"cert add {config.label} ALL_ITS_OPTIONS").text
    with service.lock_for_command():
        with _pausing_probes(service, names, command, loses_names=bool(change.removed)):
            unfinished = replace(config, unfinished=command)
            yield from _obtain_certificate(ctx, service, unfinished, change, plan)
            try:
                guard.prepare(ctx, plan, change.allowed, is_foreign=bool(config.source))
                writing = _write_site(ctx, site, names or _read_names(service))
                written, result = yield from shared.run_locked(writing)
            except MeshError, KeyboardInterrupt, GeneratorExit:
                if previous is None:
                    _take_back(ctx, service)
                raise
            yield from shared.update_tests(written.old.tested, written.new.tested)
        listing.end_list(ctx, plan, admission, service.host)
        result = result._replace(is_first=not (previous and previous.backend and plan.old.text))
        return (yield from deployment.deploy(ctx, service, config, change._replace(site=result)))


def describe_inherited_lines(plan: planning.Plan) -> str:
    lines = "" if plan.old.text else plan.new.describe_user_lines()
    return f" The site also gets your earlier lines in {lines}." if lines else ""


def list_exposed(service: ServiceFiles, config: ServiceDescription) -> set[str]:
    others = (one for one in list_configs(service.directory) if one.label != config.label)
    return {one.label for one in (*others, config) if one.is_exposed}


def _record_adoption(ctx: CLIContext, plan: planning.Plan) -> None:
    """Come first, so that no failure deletes the certificate that the site's file reads."""
    if plan.is_adopted:
        with shared.locked(ctx):
            site_records.save(plan.old)


def _correct_addresses(ctx: CLIContext, config: ServiceDescription) -> None:
    """Come before the plan, which needs a running nginx."""
    with shared.locked(ctx):
        site = site_records.read_own(ctx.home, config.label)
        if site is None or not (stale := stale_addresses.find(site)):
            return
    files = ", ".join(one.file for one in stale)
    ctx.confirm(f"Give {files} the addresses that your own sites have now, and reload nginx?")
    with interrupts.raise_once(), shared.locked(ctx):
        stale_addresses.correct(site)
    ctx.screen.print_note(f"corrected the addresses in {files}")


def _choose_names(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> tuple[tuple[str, ...], str]:
    """Return the site's names, and a sentence for the question if they come from the CA.

    There are no names if only the certificate will tell which have been granted.
    """
    if config.source:
        options.require_plain_names(config.source.names)
        return config.source.names, ""
    options.require_plain_names(change.names)
    record = site_records.read_own(ctx.home, config.label)
    is_repeated = not change.names and service.read_config() is not None
    kept = record.names if record and (record.text or is_repeated) else ()
    names = (*kept, *change.names)
    remark = ""
    if not names:
        if (granted := _find_granted(ctx, service)) is None:
            return (), f" The site gets the names that were granted to {config.label}."
        remark = f" The site's names are {', '.join(granted)}." if granted else ""
        names = granted or (options.choose_name(ctx, config.label),)
    if not (names := tuple(dict.fromkeys(one for one in names if one not in change.removed))):
        raise click.UsageError(f"the site of {config.label} needs a name; add another one")
    return names, remark


def _find_granted(ctx: CLIContext, service: ServiceFiles) -> tuple[str, ...] | None:
    """Return the service's DNS names, or None if it has a grant that this host cannot read."""
    if leaf := service.read_leaf():
        return tuple(filter(_is_site_name, leaf.names))
    api = ctx.create_api_client()
    try:
        grant = service_grants.find(api, service.label, service.host)
    except NotPrimaryError:
        return None if service_grants.exists(api, service.label) else ()
    return tuple(filter(_is_site_name, grant.names if grant else ()))


def _is_site_name(name: str) -> bool:
    return is_dns_name(name) and not is_owner_name(name)


def _read_names(service: ServiceFiles) -> tuple[str, ...]:
    leaf = service.read_leaf()
    if names := tuple(filter(_is_site_name, leaf.names if leaf else ())):
        return names
    raise ConflictError(
        f"{service.label} was granted no DNS name, which a site needs", hint="add --name NAME"
    )


@contextmanager
def _pausing_probes(
    service: ServiceFiles, names: tuple[str, ...], command: str, *, loses_names: bool = False
) -> Iterator[None]:
    """Keep the node from reporting a name that the certificate has gained ahead of the site.

    The node also leaves the reload for that certificate to the site's transaction. The probes of a
    site that `loses_names` stay paused after a success, because its certificate still has those.
    """
    before = service.read_config()
    leaf = service.read_leaf()
    if before is None or leaf is None or set(names) <= set(leaf.names):
        yield
        return
    stays_paused = False
    try:
        paused = replace(before, probes=(), paused_probes=before.entered.probes, unfinished=command)
        service.save(paused, replace(service.read_request(), defers_reload=True))
        yield
        stays_paused = loses_names
    finally:
        if not stays_paused and (after := service.read_config()):
            after = replace(after, probes=before.probes, paused_probes=before.paused_probes)
            request = replace(service.read_request(), defers_reload=False)
            service.save(replace(after, unfinished=before.unfinished), request)


def _obtain_certificate(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription,
    change: ServiceChange,
    plan: planning.Plan,
) -> Task[None]:
    """Put a certificate with all the site's names in its directory, unless one is there."""
    previous = service.read_config()
    leaf = service.read_leaf()
    with run_as_root_if_started_as_root():
        has_files = os.path.lexists(f"{config.place}/key.pem")
    is_same_place = previous and (previous.place, previous.user) == (config.place, config.user)
    if is_same_place and has_files and leaf and set(plan.new.names) <= set(leaf.names):
        return
    with shared.locked(ctx):
        if not plan.old.is_written:
            site_records.save(plan.new)
        if plan.current.proxy.container:  # no service owns what they all share
            site_records.create_directory(plan.current.proxy.shared_directory / "certs")
    try:
        interim = _describe_interim(config, previous if leaf else None)
        change = change._replace(removed=(), container=None, is_interim=True)
        yield from deployment.deploy(ctx, service, interim, change)
    except MeshError as error:
        status = service.read_status()
        if status.awaits_approval:
            steps = (
                stored_wording.read_commands(status.remedy),
                "after the approval, repeat this command to write the site",
            )
            error.marked_hint = sentences.join("; ", filter(None, steps))
        elif service.read_config() is None:
            _take_back(ctx, service)
        raise


def _describe_interim(
    config: ServiceDescription, previous: ServiceDescription | None
) -> ServiceDescription:
    before = previous or ServiceDescription(config.label)
    interim = config.with_site_of(before)
    interim = replace(interim, probes=before.probes, require_crl_test=before.require_crl_test)
    interim = replace(interim, paused_probes=before.paused_probes)
    if before.has_reload:
        return interim
    return replace(interim.with_units((), restart=False), root_command=(), container="", engine="")


def _write_site(
    ctx: CLIContext, site: Prepared, names: tuple[str, ...]
) -> Task[tuple[planning.Plan, SiteResult]]:
    """Plan again, because an approval may have taken long, and another command may have run."""
    config = site.config
    plan = planning.build(ctx, planning.inspect(config), config, names, site.admission)
    plan = plan._replace(trial=replace(plan.trial, command=site.change.repeat))
    proxy = plan.current.proxy
    is_changed = plan.is_needed
    current = yield from shared.commit(plan.current, plan.change if is_changed else None)
    if not is_changed:
        _require_refusal(ctx, plan)
        if plan.new != plan.old:
            site_records.save(plan.new)
    written = replace(plan.new, text=plan.trial.text, trial=None)
    survey, verdict = yield from shared.judge(current, written)
    result = SiteResult(
        urls=list_urls(proxy, names),
        proxy=proxy.title,
        backend=config.backend,
        file=plan.new.file,
        is_changed=is_changed,
        verdict=verdict,
        is_backend_unverified=written.is_backend_unverified,
    )
    return plan, review.add_findings(ctx, plan, survey, result, site.exposed)


def list_urls(proxy: Proxy, names: tuple[str, ...]) -> tuple[str, ...]:
    port = templates.format_port(proxy.find_public_port())
    return tuple(f"https://{name}{port}" for name in names)


def _require_refusal(ctx: CLIContext, plan: planning.Plan) -> None:
    """Test a site that needs no change. The proxy may not have the text that is on record."""
    proxy = plan.current.proxy
    try:
        transaction.require_refusal(proxy, plan.new)
    except ProxyError as error:
        planning.require_unedited(ctx, plan.old)
        error.marked_hint = Sentence(
            t"if you have changed the proxy's files, run {proxy.reload_hint}; else "
            t"{error.marked_hint}"
        )
        raise


def _take_back(ctx: CLIContext, service: ServiceFiles) -> None:
    """Remove a new service that got no site. Its grant stays, so a retry needs no approval."""
    record = site_records.read_own(ctx.home, service.label)
    if record is None or not record.is_written:
        service.delete(ctx, keep_files=False)
        with run_as_root_if_started_as_root():
            site_records.delete(service.label)
