"""`certmesh cert remove`: undo `cert add`, and optionally revoke the service."""

from typing import Any, NamedTuple

import click

from broker.cli.api import service_grants, site_list
from broker.cli.commands.cert.services import destination, lockstep, ownership, protected_sites
from broker.cli.commands.cert.services.certs import ServiceFiles, list_protected_sites
from broker.cli.commands.cert.services.lockstep import Task
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.common import path_checks
from broker.common.deploy.service import ServiceDescription
from broker.common.display.services import build_revocation_error
from broker.common.duration import Duration
from broker.common.errors import NotFoundError, NotPrimaryError
from broker.common.proxy import site_records
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import ProblemCode


def _find_use(service: ServiceFiles, config: ServiceDescription) -> str:
    from broker.cli.commands.cert.services import usage  # noqa: PLC0415 (`cert list` is faster without)

    leaf = service.read_leaf()
    name = next(filter(is_dns_name, leaf.names if leaf else ()), "")
    return usage.find_use(config, service.path / "live" / "cert.pem", name)


@click.command("remove", cls=CommandWithGlobalOptions)
@click.argument("label", metavar="SERVICE")
@click.option("--keep-files", is_flag=True, help="Keep the service's copies, including the key.")
@click.option(
    "--revoke", is_flag=True, help="Also revoke this host's certificates and free its names."
)
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def remove(
    ctx: CLIContext,
    *,
    label: str,
    keep_files: bool,
    revoke: bool,
    dry_run: bool,
    wait: Duration,
) -> int:
    """Stop renewing a service certificate, and undo what `cert add` set up.

    This deletes the service's copies too if `cert add` created their directory, or had --for,
    --reload, --container, --pkcs12 or a command for the root helper. First remove them from the
    service's configuration: they stay if the service still seems to use them.

    A site from --backend is removed first. If you have edited its file, that and the copies stay.
    A site from `cert guard` stays closed, and the status is 3, until you have deleted its lines.

    Everybody is taken off its list, and its sites from `trust check` are no longer tested. A
    service with the same name on another host is never affected.

    With --revoke, the primary or a standby then waits for the online hosts to enforce it.
    """
    service = ServiceFiles.open(ctx, ctx.create_api_client(), label)
    if not is_dns_name(label):
        raise NotFoundError(
            f"{label!r} is not a valid service name", hint=ctx.format_command("cert list")
        )
    config = None if service.read_status().is_withdrawn else service.read_config()
    if revoke and config and config.source:
        error = build_revocation_error(label)
        error.marked_hint += "; then repeat this command without --revoke"
        raise error
    is_reported = _can_wait(ctx, service, revoke=revoke)
    existed = path_checks.exists(service.config_file)
    also, keep_files = describe(ctx, service, config, keep_files=keep_files)
    if dry_run:
        return _preview(ctx, service, also, revoke=revoke)
    if existed or revoke or site_records.read_own(ctx.home, label):
        action = "Revoke the certificates and delete" if revoke else "Delete"
        ctx.confirm(f"{action} {_name_key(service)} on this host{also}?")
    return _carry_out(
        ctx, service, config, wait if is_reported else None, revoke=revoke, keep_files=keep_files
    )


def describe(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription | None, *, keep_files: bool
) -> tuple[str, bool]:
    """Return what goes besides the key, as ", and ...", and whether the copies have to stay."""
    also = ""
    if site := site_records.read_own(ctx.home, service.label):
        also = _describe_site_removal(site, keep_files=keep_files or config is None)
    elif config and not keep_files and destination.has_own_files(config.destination):
        keep_files = _warn_if_used(ctx, config, _find_use(service, config))
        if not keep_files:
            also = f", and its files in {config.place}, without which it may not start"
    return also + _describe_list_removal(ctx, service), keep_files


def _describe_site_removal(site: site_records.SiteRecord, *, keep_files: bool) -> str:
    from broker.cli.commands.cert.services.sites import removal  # noqa: PLC0415 (`cert list` is faster without)

    if site.is_kept:
        return f", and the guard of {site.names[0]} unless your site still refers to it"
    if not (action := removal.describe(site)):
        return ""
    return ("" if keep_files else f", and its files in {site.place}") + f", and {action}"


def _may_have_list(ctx: CLIContext, service: ServiceFiles) -> bool:
    return site_records.has_list(service.label) or bool(list_protected_sites(ctx, service))


def _describe_list_removal(ctx: CLIContext, service: ServiceFiles) -> str:
    if not _may_have_list(ctx, service):
        return ""
    names = site_list.list_names(site_list.fetch(ctx.create_api_client(), service.label))
    return f", and take {', '.join(names)} off its list" if names else ""


class Deleted(NamedTuple):
    """The directory whose copies are gone, if any, and those who were taken off the list."""

    emptied: str
    taken_off: tuple[str, ...]


def delete(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription | None,
    command: str,
    *,
    keep_files: bool,
    is_revoked: bool = False,
) -> Task[Deleted]:
    """Remove a service's site, then its files, then its list. `command` repeats this."""
    from broker.cli.commands.cert.services.guard import removal as guard_removal  # noqa: PLC0415 (as above)
    from broker.cli.commands.cert.services.sites import removal  # noqa: PLC0415

    label = service.label
    existed = path_checks.exists(service.config_file)
    sites = list_protected_sites(ctx, service)
    is_site = site_records.has_list(label) or bool(sites)
    site = site_records.read_own(ctx.home, label)
    if site and site.is_kept:
        yield from guard_removal.remove(ctx, label, command)
    elif site:
        use = yield from removal.remove(ctx, label, command)
        if config and not keep_files:
            keep_files = _warn_if_used(ctx, config, use or _find_use(service, config))
    emptied = service.delete(ctx, keep_files=keep_files or not existed)
    protected_sites.end(ctx, sites)
    if is_revoked:  # a list ends with its service
        return Deleted(emptied, ())
    return Deleted(
        emptied, protected_sites.empty_list(ctx, label, service.host, is_expected=is_site)
    )


def _warn_if_used(ctx: CLIContext, config: ServiceDescription, use: str) -> bool:
    if use:
        ctx.screen.warn(
            ProblemCode.SERVICE_FILES_ABANDONED,
            f"the copies in {config.place} will stay, because {use}; delete them once the "
            "service no longer needs them",
            config.label,
        )
    return bool(use)


def _name_key(service: ServiceFiles) -> str:
    config = service.read_config()
    owner = "certmesh's copy of " if config and config.source else ""
    return f"{owner}the key of {service.label}"


def _has_grant(ctx: CLIContext, service: ServiceFiles) -> bool:
    return service_grants.find(ctx.create_api_client(), service.label, service.host) is not None


def _can_wait(ctx: CLIContext, service: ServiceFiles, *, revoke: bool) -> bool:
    """Only key holders can read grants and reports. Refuse a `--wait` that could never succeed."""
    source = click.get_current_context().get_parameter_source("wait")
    is_asked = source is not click.core.ParameterSource.DEFAULT
    if not revoke:
        if is_asked:
            raise click.UsageError("--wait requires --revoke")
        return False
    try:
        _has_grant(ctx, service)
    except NotPrimaryError as error:
        if not is_asked:
            return False
        command = Command(
            f"certmesh cert revoke {service.label}@{service.host} --wait 1m", on="the primary"
        )
        raise NotPrimaryError(
            f"this host cannot see where a revocation is enforced ({error.detail}); "
            "nothing was changed",
            hint=t"repeat this without --wait; to wait, first run {command}",
        ) from None
    return True


def _preview(ctx: CLIContext, service: ServiceFiles, also: str, *, revoke: bool) -> int:
    label = service.label
    steps = []
    revocation = f"revoke the service {label} on {service.host}"
    try:
        if revoke and _has_grant(ctx, service):
            steps.append(revocation)
    except NotPrimaryError:
        steps.append(f"{revocation}, if the CA has granted it")
    if sites := list_protected_sites(ctx, service):
        steps.append(f"stop testing {', '.join(sites)}")
    exists = path_checks.exists(service.config_file)
    if exists or also:
        steps.append(f"delete {_name_key(service)} on this host{also}")
    text = "; ".join(f"would {step}" for step in steps)
    return revoking.finish_dry_run(
        ctx,
        text or f"this host has no certificate for {label}; nothing would change",
        "cert-remove",
        {"service": label, "state": "present" if exists else "removed", "revoked": False},
        would_change=bool(steps),
    )


def _carry_out(
    ctx: CLIContext,
    service: ServiceFiles,
    config: ServiceDescription | None,
    wait: Duration | None,
    *,
    revoke: bool,
    keep_files: bool,
) -> int:
    label = service.label
    existed = path_checks.exists(service.config_file)
    listed = site_list.fetch(ctx.create_api_client(), label) if revoke else None
    affected = () if service.read_use() == "server" else None  # its certificate opens no site
    # If the CA cannot be reached, nothing is deleted.
    revoked = revoke and service.release(ctx)
    is_lost = ctx.screen.has_problem(ProblemCode.SERVICE_PROBLEM)  # the warning of `release`
    was_issued = service.read_leaf() is not None
    had_site = site_records.read_own(ctx.home, label) is not None
    deleting = delete(
        ctx, service, config, f"cert remove {label}", keep_files=keep_files, is_revoked=revoke
    )
    emptied, taken_off = lockstep.run(ctx, deleting)
    ownership.forget_if_gone(ctx.home, service)
    had_any = existed or had_site or bool(taken_off)
    if not ctx.json:
        _print_revocation(ctx, service, existed=had_any, revoke=revoke, revoked=revoked)
        if revoked and (names := site_list.list_names(listed)):
            ctx.screen.line(f"its list has ended, and had {', '.join(names)}")
        if existed:
            print_removal(ctx, label, config, emptied, stays_valid=was_issued and not revoke)
    payload: dict[str, Any] = {
        "service": label,
        "state": "removed",
        "changed": had_any or revoked,
        "revoked": revoked,
    }
    status: int = Exit.OK
    if wait is not None:
        report = enforcement.Report(
            ctx, wait.ms, has_match=revoked and not is_lost, affected=affected
        )
        payload |= report.finish(["proxies"])
        status = Exit.ATTENTION if is_lost else report.get_exit_status()
    if ctx.json:
        ctx.screen.print_json("cert-remove", payload)
    return status or (Exit.ATTENTION if site_records.read_own(ctx.home, label) else Exit.OK)


def _print_revocation(
    ctx: CLIContext, service: ServiceFiles, *, existed: bool, revoke: bool, revoked: bool
) -> None:
    label = service.label
    if revoked:
        ctx.screen.line(f"revoked the service {label} on {service.host}")
    elif not existed:
        ctx.screen.print_note(f"this host has no certificate for {label}; nothing was changed")
    elif revoke:
        ctx.screen.print_note(f"the CA has no grant of {label} to this host, so it revoked nothing")


def print_removal(
    ctx: CLIContext,
    label: str,
    config: ServiceDescription | None,
    emptied: str,
    *,
    stays_valid: bool,
) -> None:
    if config and config.kept:
        ctx.screen.line(f"removed {label}; the certificate of {config.kept.name} is unchanged")
        return
    source = config.source if config else None
    upkeep = "deployed" if source else "renewed"
    ctx.screen.line(f"removed {label}; its certificate will no longer be {upkeep}")
    if emptied:
        ctx.screen.line(f"deleted its files in {emptied}")
        if not (config and config.backend):
            ctx.screen.print_note("if the server's settings still name them, it will not restart")
    elif config is not None and config.place:
        ctx.screen.print_note(f"the copies in {config.place}, including the key, were kept")
    if source:
        ctx.screen.print_note(
            f"{source.certificate} is unchanged and stays valid; only its own program can revoke it"
        )
    elif stays_valid:
        command = ctx.format_command(f"cert remove {label} --revoke")
        ctx.screen.print_note(
            t"its certificate stays valid, and its names reserved; to end both: {command}"
        )
