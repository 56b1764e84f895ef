"""Carry out a `cert add` or `cert edit`: obtain the names, set up this host, and deploy."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import (
    announcing,
    certs,
    destination,
    dns,
    lockstep,
    node_requests,
    output,
    presets,
    protected_sites,
    source,
    source_use,
)
from broker.cli.commands.cert.services import changes as service_changes
from broker.cli.commands.cert.services import container as service_container
from broker.cli.commands.cert.services import names as service_names
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary, read_last_deployment_result
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import polkit
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import wall_clock_s
from broker.common.deploy.containers import Container
from broker.common.deploy.service import (
    CommandRequest,
    ServiceDescription,
    ServiceStatus,
    list_configs,
)
from broker.common.deploy.sites import read_sites
from broker.common.display.formatting import format_rfc3339
from broker.common.display.name_resolution import NameResolution
from broker.common.errors import ConflictError, MeshError
from broker.common.sentences import Command
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands


class _Before(NamedTuple):
    """The service as the command found it."""

    config: ServiceDescription | None
    leaf: LeafSummary | None


class Deployed(NamedTuple):
    """A service whose certificate is in place."""

    service: certs.ServiceFiles
    config: ServiceDescription
    change: ServiceChange
    before: _Before
    status: ServiceStatus
    leaf: LeafSummary
    local_names: Sequence[NameResolution]


def apply(
    ctx: CLIContext, service: certs.ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> int:
    """Make the change, print the result, and return the exit status."""
    return print_outcome(ctx, lockstep.run(ctx, deploy(ctx, service, config, change)))


def deploy(
    ctx: CLIContext, service: certs.ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> Task[Deployed]:
    before = _Before(service.read_config(), service.read_leaf())
    config = yield from announcing.decide(ctx, service, config, change.names)
    steps: list[UndoableStep] = []
    if not change.keeps_setup:  # no wait follows, so this sees what other services have set up
        config, steps = plan_setup(ctx, service, config, before.config, change)
    own_sites = certs.list_protected_sites(ctx, service) if change.removed else []

    is_granted = _try_grant(ctx, service, config, change)
    request = CommandRequest(
        names=() if is_granted else change.names,
        reset_crl_test=change.reset_crl_test,
        changed_at=wall_clock_s(),
        takes_source=change.takes_source,
        defers_reload=change.is_interim and bool(config.paused_probes),
    )
    status = _read_settled_status(service, config, change, before)
    removed = change.removed
    if before.config and before.leaf and not set(request.names) <= set(before.leaf.names):
        # The names may be approved only after this command has exited.
        previous = replace(before.config, announced=config.announced, yielded=config.yielded)
        status, removed = yield from service_names.request_more(
            ctx, service, config, previous, change
        )

    _set_up_host(ctx, config, before.config, change, steps)

    is_deployed = status is not None and (
        status.report.verdict in {"served", "installed"} or status.report.is_backend_down
    )
    is_due = not is_deployed or config != before.config or bool(request.reset_crl_test)
    if change.site and removed and service_names.is_ready_to_drop(removed, service.read_status()):
        # The site was just checked, and a probe would fail for the names that it has lost.
        status = yield from node_requests.submit(ctx, service, config, request, released=removed)
        is_due = service.read_config() != config
        removed = ()
    if is_due:
        status = yield from node_requests.submit(ctx, service, config, request)
    if removed and service_names.is_ready_to_drop(removed, status):
        status = yield from node_requests.submit(ctx, service, config, request, released=removed)
    elif removed:
        ctx.screen.print_note("no name was removed; repeat this command once the rest succeeds")
    if status is not None and (status.is_withdrawn or (status.is_refused and request.names)):
        raise service_names.withdraw(ctx, service, config, request, status)
    ended = yield from _end_removed_sites(ctx, service, config, request, change.removed, own_sites)
    status = ended or status

    known = (*change.names, *(before.leaf.names if before.leaf else ()))
    config = yield from announcing.decide_granted(ctx, service, config, known)
    leaf = _require_deployed(ctx, service, config, status, change.names)
    assert status is not None
    local_names = [] if change.is_interim else (yield from announcing.confirm(ctx, service))
    return Deployed(service, config, change, before, status, leaf, local_names)


def _read_settled_status(
    service: certs.ServiceFiles, config: ServiceDescription, change: ServiceChange, before: _Before
) -> ServiceStatus | None:
    """Return the status of a service whose site was just checked, if it needs no deployment.

    That spares the proxy a reload, and a probe for a name that the site has already given up.
    """
    if change.site is None or config != before.config or (change.is_edit and not change.removed):
        return None
    status = service.read_status()
    return status if status.report.state == "served" else None


def _set_up_host(
    ctx: CLIContext,
    config: ServiceDescription,
    previous: ServiceDescription | None,
    change: ServiceChange,
    steps: list[UndoableStep],
) -> None:
    destination.apply(ctx, steps)
    if not change.keeps_command:
        _update_polkit_rule(ctx, config, previous)
    output.warn_about_copies(ctx, config, previous)
    if change.container and not (ctx.json or change.site):
        service_container.print_notes(ctx, config, change.container)


def print_outcome(ctx: CLIContext, deployed: Deployed, *, checks_dns: bool = True) -> int:
    """Print the result, and return the exit status."""
    service, config, change, before, status, leaf, local_names = deployed
    report = status.report
    is_new = leaf != before.leaf
    use = source_use.inspect(config, change.preset)
    used = replace(leaf, names=tuple(name for name in leaf.names if name not in use.other_names))
    site = change.site
    instructions = presets.Instructions("")
    if site is None:
        instructions = _build_instructions(config, used, change.preset, change.container)
    changes = []
    if before.config and before.leaf and not (site and site.is_first):
        changes = service_changes.list_changes(
            before.config, config, before.leaf.names, leaf.names, change
        )
    if ctx.json:
        announcing.print_results(ctx, config, local_names)
        payload: dict[str, object] = {"service": config.label}
        payload |= {"not_after": format_rfc3339(leaf.not_after)}
        is_in_doubt = report.is_backend_down or report.is_unverified
        if site:
            is_in_doubt = bool(site.verdict.problem or site.verdict.untested)
        served = "installed" if is_in_doubt and report.state == "served" else report.state
        payload |= {"files": report.place, "served": served, **instructions._asdict()}
        payload |= {"dns": [*map(to_json_value, dns.check_names(ctx, service, local_names))]}
        payload |= {"local_names": [*map(to_json_value, local_names)]}
        payload |= {"site": output.describe_site(site) if site else None}
        changed = is_new or config != before.config or bool(site and site.is_changed)
        schema = "cert-edit" if change.is_edit else "cert-add"
        ctx.screen.print_json_at_end(schema, payload | {"changed": changed, "changes": changes})
    else:
        output.print_result(
            ctx, service, config, status, leaf, change, is_new=is_new, local_names=local_names
        )
        for line in changes:
            ctx.screen.line(f"changed {line}")
        announcing.print_results(ctx, config, local_names)
        if site and checks_dns:
            new = [one for one in local_names if site.is_first or one.name in change.names]
            dns.print_own_lookup(ctx, new if site.is_changed else [])
        if checks_dns:
            _print_dns_notes(ctx, service, change, before.config, config, before.leaf)
        output.print_names_without_site(ctx, change.preset, report, before.leaf, used)
    if site:
        return output.print_site_problems(ctx, service, report, site)
    if not change.is_edit:
        output.warn_about_ineffective_options(ctx, service, config, change.names, leaf)
    report = _warn_about_dropped_probes(ctx, config, report)
    code = output.print_next_steps(ctx, service, config, report, change.preset, instructions)
    if not config.source or config.container:
        return code
    return source_use.advise(ctx, config, report, use, instructions, is_edit=change.is_edit) or code


def _end_removed_sites(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    request: CommandRequest,
    removed: tuple[str, ...],
    own_sites: list[str],
) -> Task[ServiceStatus | None]:
    """Stop testing the sites of the names that are gone. Return the status, if it has changed."""
    if not removed or (leaf := service.read_leaf()) is None:
        return None
    protected_sites.end(ctx, protected_sites.list_removed(own_sites, removed, leaf.names))
    ended = tuple(
        site.label
        for site in read_sites(service.path) or ()
        if site.is_required and protected_sites.is_removed(site.name, removed, leaf.names)
    )
    if not ended:
        return None
    # While the old certificate was live, a site could have passed its test and undone the reset.
    required = tuple(site for site in config.require_crl_test if site not in ended)
    config = replace(config, require_crl_test=required)
    protected_sites.print_ended(ctx, ", ".join(ended))
    request = replace(request, reset_crl_test=ended)
    return (yield from node_requests.submit(ctx, service, config, request))


def _warn_about_dropped_probes(
    ctx: CLIContext, config: ServiceDescription, report: DeploymentReport
) -> DeploymentReport:
    """Return the report without a fault that only says that the service has no probes left.

    The command did what it was asked to, and scripts rely on its exit status 0.
    """
    if config.probes or not report.fails_crl_test:
        return report
    ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, read_commands(report.detail), config.label)
    return replace(report, detail="")


def _print_dns_notes(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    change: ServiceChange,
    previous: ServiceDescription | None,
    config: ServiceDescription,
    before: LeafSummary | None,
) -> None:
    """An edit needs other records only if it adds a name, or probes another address."""
    keeps_probes = previous is not None and previous.probes == config.probes
    has_new_site = bool(change.site and change.names)  # its certificate came first
    if ctx.verbose or before is None or has_new_site or not (change.is_edit and keeps_probes):
        dns.print_notes(ctx, service, has_site=bool(change.site))
    elif (leaf := service.read_leaf()) and set(leaf.names) - set(before.names):
        dns.print_notes(ctx, service, skipped=before.names)


def plan_setup(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    previous: ServiceDescription | None,
    change: ServiceChange,
) -> tuple[ServiceDescription, list[UndoableStep]]:
    """Return the description as it will be stored, and root's steps. Nothing is changed."""
    source.require_separate_place(config)
    config, steps = destination.plan(ctx, config, previous)
    if config.place and not change.owns_place:
        host_dir = ctx.paths.certificates / service.host
        destination.require_no_unrelated_files_overwritten(
            config, change.names, list_configs(service.directory), host_dir
        )
    return config, steps


def _try_grant(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    change: ServiceChange,
) -> bool:
    """Grant the names if this host may, and return whether nothing is left to ask for."""
    if not change.names and (change.is_edit or config.use != "client"):
        return True
    api = ctx.create_api_client()
    is_granted = service_grants.try_grant(
        api, config, change.names, service.host, share=change.share
    )
    if change.share and not is_granted:
        ctx.screen.print_note("on this host, a shared name still needs an operator's approval")
    return is_granted


def _build_instructions(
    config: ServiceDescription,
    leaf: LeafSummary,
    preset: str | None,
    container: Container | None,
) -> presets.Instructions:
    instructions = presets.Instructions("")
    if preset:
        with run_as_root_if_started_as_root():
            instructions = presets.load()[preset].build_instructions(config, leaf.names)
    elif container:
        instructions = service_container.build_instructions(config, container)
    return instructions


def _update_polkit_rule(
    ctx: CLIContext, config: ServiceDescription, previous: ServiceDescription | None
) -> None:
    """Add a polkit rule if the service's command needs one, as `hook add` does."""
    if previous is not None and previous.command not in {(), config.command}:
        polkit.remove_polkit_rule_for_hook(ctx.home, config.label)
    if not config.command:
        return
    try:
        if grant := polkit.find_polkit_grant_for_command(ctx.settings, config.command):
            applied = polkit.install_polkit_rule_for_hook(ctx.home, config.label, grant)
            ctx.screen.print_note(applied.description)
    except MeshError as error:
        ctx.screen.warn(
            ProblemCode.POLKIT_RULE_FAILED,
            t"{error.detail}; {Command('sudo certmesh cert add --reload UNIT')} needs no rule",
        )


def _require_deployed(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceDescription,
    status: ServiceStatus | None,
    names: tuple[str, ...],
) -> LeafSummary:
    """Return the live certificate if it has all names and only a port may still lack it."""
    label = config.label
    leaf = service.read_leaf()
    if leaf is None:
        raise certs.build_incomplete_error(ctx, f"{label} has no certificate yet", status)
    if status is None or not _is_in_place(service, config, status):
        raise certs.build_incomplete_error(
            ctx, f"the certificate of {label} is not deployed", status
        )
    if missing := [name for name in names if name not in leaf.names]:
        summary = f"the certificate of {label} lacks {', '.join(missing)}"
        if status.awaits_approval or status.report.step == "issue":
            raise certs.build_incomplete_error(ctx, summary, status)
        options = output.format_repeated_option("--name", missing)
        grant = Command(f"certmesh cert grant {label}@{service.host} {options}", on="the primary")
        raise ConflictError(summary, hint=t"run {grant}; then repeat this command")
    if status.report.step == "issue" and not config.source:
        raise certs.build_incomplete_error(
            ctx, f"the certificate of {label} was not renewed", status
        )
    return leaf


def _is_in_place(
    service: certs.ServiceFiles, config: ServiceDescription, status: ServiceStatus
) -> bool:
    """Return whether the files were copied and loaded, whether or not a port serves them yet.

    A distribution's service often serves a placeholder certificate until it is configured.
    """
    report = status.report
    if report.state == "stale":
        result = read_last_deployment_result(service.path)
        return result.is_partial or (config.destination.has_reload and not result.is_final)
    return report.state in {"served", "installed"}
