"""`certmesh cert add`: give a service its own certificate, and deploy it."""

import os
import re
from ipaddress import ip_address
from typing import Any, NamedTuple, get_args

import click
from msgspec import to_builtins
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.services import (
    certs,
    destination,
    dns,
    output,
    presets,
    protected_sites,
    saved_options,
)
from broker.cli.commands.cert.services import changes as service_changes
from broker.cli.commands.cert.services import container as service_container
from broker.cli.commands.cert.services import names as service_names
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary, read_last_deployment_result
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session, share_option
from broker.cli.probe_option import NO_PROBE, probe_option
from broker.cli.service import hook_problems, polkit
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.user_files import expand_user_path
from broker.common.clock import wall_clock_s
from broker.common.deploy.containers import Container
from broker.common.deploy.files import KEYSTORE, TRUSTSTORE
from broker.common.deploy.service import ServiceCertificateConfig, ServiceStatus, list_configs
from broker.common.deploy.sites import read_sites
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import ConflictError, MeshError
from broker.common.text import TEXT_LENGTH_MAX
from broker.wire.deployments import DeploymentReport
from broker.wire.guests import (
    KeyType,
)
from broker.wire.hostname import normalize_dns_name
from broker.wire.problems import ProblemCode

WAIT_MS_MAX = 300_000
INTERVAL_MS_MIN, INTERVAL_MS_MAX = 40_000, 86_400_000
UNITS_MAX = 8
_UNIT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9:_.@\\-]{0,254}")
_RELOADS = ("command", "root_command", "unit", "container")
_REQUIRED_WITH = (
    ("user", "--user", ("place",), "--to DIR"),
    ("group_readable", "--group-readable", ("place",), "--to DIR"),
    ("pkcs12", "--pkcs12", ("place",), "--to DIR"),
    ("probe_wait", "--probe-wait", ("probes",), "--probe TARGET"),
    ("probe_interval", "--probe-interval", ("probes",), "--probe TARGET"),
    ("hook_timeout", "--hook-timeout", _RELOADS, "--reload UNIT, --container NAME or a COMMAND"),
    ("crl_reload", "--crl-reload", _RELOADS, "--reload UNIT, --container NAME or a COMMAND"),
)


class ServiceChange(NamedTuple):
    """What `cert add` or `cert edit` asks for, besides the configuration.

    Attributes:
        keeps_setup: The directory and the root helper stay as they are.
        keeps_command: COMMAND was read from the node's file, so root must not grant it anything.
    """

    removed: tuple[str, ...]
    share: bool
    preset: str | None
    container: Container | None
    is_edit: bool = False
    keeps_setup: bool = False
    keeps_command: bool = False


@click.command(
    "add",
    cls=CommandWithGlobalOptions,
    epilog="To change a service, use `certmesh cert edit`; repeating `cert add` replaces all its "
    "options. A new name needs approval, except on the primary or a standby.\n\n"
    "Exit status: 0 done, 3 the service does not use the files yet, 7 name refused, 9 waiting for "
    "approval or not deployed.",
)
@click.argument("label", metavar="SERVICE")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="NAME",
    help="DNS name or IP address that clients use. Repeatable.",
)
@click.option(
    "--for",
    "preset",
    type=click.Choice(tuple(presets.load())),
    metavar="PROGRAM",
    help=f"Use the usual settings for one of: {', '.join(presets.load())}.",
)
@click.option(
    "--container",
    default="",
    metavar="NAME",
    help="Restart this Docker or Podman container after each renewal, or run COMMAND in it.",
)
@probe_option(
    "Keep checking that this port serves the certificate, or with none, no port. Repeatable.",
    is_service=True,
)
@click.option(
    "--to",
    "place",
    default="",
    metavar="DIR",
    help="Put fullchain.pem, key.pem and the CA's files here. With --for, --container, or "
    "--user and a unit, the default is usually /etc/ssl/certmesh/SERVICE.",
)
@click.option(
    "--user",
    "user",
    default="",
    metavar="USER[:GROUP]",
    help="Let this user read the key. Takes names or numbers.",
)
@click.option(
    "--reload",
    multiple=True,
    metavar="UNIT",
    help="Reload this systemd unit after each renewal or revocation, or restart it if it cannot "
    "reload. Repeatable.",
)
@click.option(
    "--restart",
    multiple=True,
    metavar="UNIT",
    help="Restart this systemd unit after each renewal. Repeatable.",
)
@click.option(
    "--remove-name",
    "removed",
    multiple=True,
    metavar="NAME",
    help="Give up this name, and replace the certificate that has it. Repeatable.",
)
@share_option
@click.option(
    "--use", type=click.Choice(("server", "client")), help="Certificate usage (default: server)."
)
@click.option("--group-readable", is_flag=True, help="Let the group read the copies, even the key.")
@click.option(
    "--pkcs12",
    is_flag=True,
    help=f"Also write {KEYSTORE}, {TRUSTSTORE} and their password, for Java.",
)
@click.option(
    "--run-as", default="", help="Run COMMAND as this user. A system service allows only root."
)
@click.option(
    "--crl-reload/--no-crl-reload",
    default=None,
    help="Also reload for a revocation (default: with --to or --reload, or if COMMAND is a "
    "reload, but not for a restart).",
)
@click.option(
    "--require-crl-test",
    multiple=True,
    metavar="[NAME:]PORT",
    help="Report a fault unless this site refuses revoked clients. Repeatable.",
)
@click.option(
    "--reset-crl-test",
    multiple=True,
    metavar="[NAME:]PORT",
    help="Accept that this site has stopped checking the CRL. Needed only once. Repeatable.",
)
@click.option(
    "--key", type=click.Choice(get_args(KeyType)), default="p256", help="Key type (default: p256)."
)
@click.option(
    "--dns-common-name",
    is_flag=True,
    help="Use the first DNS name as the common name, for devices that check nothing else.",
)
@click.option(
    "--probe-interval",
    type=DURATION,
    help="Time between routine probes (default: 40s, 10m for a device, or 15m for mail, "
    "databases and MQTT; at most 1d).",
)
@click.option(
    "--probe-wait",
    type=DURATION,
    help="How long the port may take (default: 10s, or 2m for a restarted container; at most 5m).",
)
@click.option(
    "--hook-timeout",
    type=DURATION,
    help="How long the reload may take (default: 30s, or 2m for a restarted container; "
    "at most 5m).",
)
@pass_session
def add(
    ctx: CLIContext, /, *, preset: str | None, share: bool, removed: tuple[str, ...], **options: Any
) -> int:
    """Give a service a certificate, and keep it deployed.

    This host renews it, reloads the service, and checks its port. SERVICE is what you will call it
    in other commands. COMMAND, after --, is another way to make it load the files.
    """
    has_user = bool(options["user"])
    container = complete_options(ctx, options, preset)
    if has_user and options["unit"]:
        _fill_in_place(options)
    config = build_config(options)
    removed = normalize_removed_names(removed, config)
    service = certs.ServiceFiles.open(ctx, ctx.create_api_client(), config.label)
    service_names.clear_withdrawn(ctx, service, config.place)
    previous, before = service.read_config(), service.read_leaf()
    if container and previous:
        config = service_container.keep_addresses(config, previous, container)
        if not has_user:
            recorded = saved_options.read_from_root(ctx, previous) or previous
            config = service_container.keep_owner(config, recorded, container)
    service_changes.require_still_deployed(config, previous, before, removed)
    config = service_changes.keep_probes(config, previous)
    service_changes.require_known_sites(
        config, previous, before, read_sites(service.path) or (), removed
    )
    service_changes.confirm_omissions(ctx, config, previous if previous and before else config)
    return apply(ctx, service, config, ServiceChange(removed, share, preset, container))


def apply(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    request: ServiceChange,
) -> int:
    """Obtain the names, set up this host, deploy, and print the result. Return the exit status."""
    previous, before = service.read_config(), service.read_leaf()
    names, removed, container = config.names, request.removed, request.container
    config, steps = (config, []) if request.keeps_setup else _plan(ctx, service, config, previous)
    config = replace(config, changed_at=wall_clock_s())
    own_sites = certs.list_protected_sites(ctx, service)
    is_granted = _try_grant(ctx, service, config, request)
    status = None
    if previous and before and not is_granted and not set(config.names) <= set(before.names):
        status, removed = service_names.request_more(ctx, service, config, previous, removed)
    destination.apply(ctx, steps)
    if not request.keeps_command:
        _update_polkit_rule(ctx, config, previous)
    output.warn_about_copies(ctx, config, previous)
    if container and not ctx.json:
        service_container.print_notes(ctx, config, container)
    config = replace(config, names=() if is_granted else config.names)
    is_same = previous is not None and previous.options == config.options
    status = _deploy(ctx, service, config, removed, status if is_same else None)
    status = _end_removed_sites(ctx, service, config, request.removed, own_sites) or status
    leaf = _require_deployed(ctx, service, config, status, names)
    assert status is not None
    report = status.report
    instructions = _build_instructions(config, leaf, request.preset, container)
    changes = (
        service_changes.list_changes(previous, config, before.names, leaf.names)
        if previous and before
        else []
    )
    if ctx.json:
        payload = {"service": config.label, "not_after": format_rfc3339(leaf.not_after)}
        payload |= {"files": report.place, "served": report.state, **instructions._asdict()}
        payload |= {"dns": to_builtins(dns.check_names(ctx, service))}
        changed = leaf != before or not is_same
        schema = "cert-edit" if request.is_edit else "cert-add"
        ctx.screen.print_json_at_end(schema, payload | {"changed": changed, "changes": changes})
    else:
        output.print_result(
            ctx, service, config, status, leaf, is_new=leaf != before, is_edit=request.is_edit
        )
        for change in changes:
            ctx.screen.line(f"changed {change}")
        _print_dns_notes(ctx, service, request, previous, config, before)
        output.print_names_without_site(ctx, request.preset, report, before, leaf)
    if not request.is_edit:
        output.warn_about_ineffective_options(ctx, service, config, names, leaf)
    report = _warn_about_dropped_probes(ctx, config, report)
    return output.print_next_steps(ctx, service, config, report, request.preset, instructions)


def _end_removed_sites(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    removed: tuple[str, ...],
    own_sites: list[str],
) -> ServiceStatus | None:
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
    request = service.submit(replace(config, reset_crl_test=ended, require_crl_test=required))
    protected_sites.print_ended(ctx, ", ".join(ended))
    return service.wait(ctx, request)


def _warn_about_dropped_probes(
    ctx: CLIContext, config: ServiceCertificateConfig, report: DeploymentReport
) -> DeploymentReport:
    """Return the report without a fault that only says that the service has no probes left.

    The command did what it was asked to, and scripts rely on its exit status 0.
    """
    if config.probes or not report.fails_crl_test:
        return report
    ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, report.detail, config.label)
    return replace(report, detail="")


def _print_dns_notes(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    request: ServiceChange,
    previous: ServiceCertificateConfig | None,
    config: ServiceCertificateConfig,
    before: LeafSummary | None,
) -> None:
    """An edit needs other records only if it adds a name, or probes another address."""
    keeps_probes = previous is not None and previous.probes == config.probes
    if ctx.verbose or before is None or not (request.is_edit and keeps_probes):
        dns.print_notes(ctx, service)
    elif (leaf := service.read_leaf()) and set(leaf.names) - set(before.names):
        dns.print_notes(ctx, service, skipped=before.names)


def _plan(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    previous: ServiceCertificateConfig | None,
) -> tuple[ServiceCertificateConfig, list[UndoableStep]]:
    config, steps = destination.plan(ctx, config, previous)
    if config.place:
        host_dir = ctx.paths.certificates / service.host
        destination.require_no_unrelated_files_overwritten(
            config, config.names, list_configs(service.directory), host_dir
        )
    return config, steps


def _try_grant(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    request: ServiceChange,
) -> bool:
    """Grant the names if this host may, and return whether nothing is left to ask for."""
    if not config.names and (request.is_edit or config.use != "client"):
        return True
    api = ctx.create_api_client()
    is_granted = service_grants.try_grant(api, config, service.host, share=request.share)
    if request.share and not is_granted:
        ctx.screen.print_note("on this host, a shared name still needs an operator's approval")
    return is_granted


def _build_instructions(
    config: ServiceCertificateConfig,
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


def _deploy(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    removed: tuple[str, ...],
    status: ServiceStatus | None,
) -> ServiceStatus | None:
    """Have the node apply `config`, unless `status` shows that it just has, and remove names."""
    is_applied = status is not None and status.report.verdict in {"served", "installed"}
    if config.reset_crl_test or not is_applied:
        status = service.wait(ctx, service.submit(config))
    if removed and service_names.drop(ctx, service, removed, status):
        status = service.wait(ctx, service.submit(config))
    if status is not None and (status.is_withdrawn or (status.is_refused and config.names)):
        raise service_names.withdraw(ctx, service, config, status)
    return status


def complete_options(
    ctx: CLIContext, options: dict[str, Any], preset: str | None
) -> Container | None:
    """Add what follows from --for, --container and --run-as. Return the container, if any."""
    combine_unit_options(options)
    options["root_command"] = ()
    has_no_probe = options["probes"] == NO_PROBE
    if has_no_probe:
        options["probes"] = ()
    probe_wait = options["probe_wait"]
    container = service_container.fill_in(ctx, options, preset) if options["container"] else None
    if preset:
        presets.load()[preset].fill_in(options)
    if has_no_probe:
        options.update(probes=(), probe_wait=probe_wait)
    _choose_who_runs_command(ctx, options)
    return container


def combine_unit_options(options: dict[str, Any]) -> None:
    """Replace the values of --reload and --restart with the fields of the configuration."""
    reload, restart = options.pop("reload"), options["restart"]
    if reload and restart:
        raise click.UsageError("give either --reload or --restart, not both")
    option = "--restart" if restart else "--reload"
    units = tuple(dict.fromkeys(filter(None, reload or restart)))
    if len(units) > UNITS_MAX:
        raise click.UsageError(f"{option} takes at most {UNITS_MAX} units")
    if invalid := [unit for unit in units if not _UNIT.fullmatch(unit)]:
        raise click.UsageError(
            f"{option} takes the name of one systemd unit, not {invalid[0]!r}; put a command at "
            "the end, after --"
        )
    options.update(unit=units[0] if units else "", more_units=units[1:], restart=any(restart))


def _choose_who_runs_command(ctx: CLIContext, options: dict[str, Any]) -> None:
    """Hand COMMAND to the root helper if it is for root and the node cannot become root."""
    command = options["command"]
    is_for_helper = options["run_as"] == "root" and not hook_problems.is_root_node(ctx.settings)
    if command and polkit.is_grantable(command):
        options["run_as"] = hook_problems.choose_user_for_systemctl(ctx.settings, options["run_as"])
    elif command and is_for_helper:
        options.update(root_command=command, command=(), run_as="")
    polkit.check_hook_can_run_as_user(
        ctx.settings,
        options["run_as"],
        hint="omit --run-as, or use: --run-as root -- runuser -u USER -- COMMAND",
    )
    fill_in_root_defaults(options)


def fill_in_root_defaults(options: dict[str, Any]) -> None:
    if options["root_command"] or options["container"]:
        # Root must not read from a directory in which the node could put symlinks.
        _fill_in_place(options)
        options["user"] = options["user"] or "root"


def _fill_in_place(options: dict[str, Any]) -> None:
    options["place"] = options["place"] or f"/etc/ssl/certmesh/{options['label']}"


def build_config(options: dict[str, Any]) -> ServiceCertificateConfig:
    """Validate the options of `cert add` against each other."""
    certs.check_label(options["label"])
    for name, option, alternatives, usage in _REQUIRED_WITH:
        if options[name] and not any(options[needed] for needed in alternatives):
            raise click.UsageError(f"{option} requires {usage}")
    for name in ("probe_wait", "hook_timeout"):
        if (duration := options.pop(name)) is not None:
            if not 0 < duration.ms <= WAIT_MS_MAX:
                raise click.UsageError(f"--{name.replace('_', '-')} must be between 1ms and 5m")
            options[f"{name}_ms"] = duration.ms
    if (interval := options.pop("probe_interval")) is not None:
        if not INTERVAL_MS_MIN <= interval.ms <= INTERVAL_MS_MAX:
            raise click.UsageError("--probe-interval must be between 40s and 1d")
        options["probe_interval_ms"] = interval.ms
    if options["place"]:
        options["place"] = os.path.abspath(expand_user_path(options["place"]))  # noqa: PTH100 (do not resolve symlinks)
    options["names"] = tuple(map(_normalize_name, options["names"]))
    for name in ("reset_crl_test", "require_crl_test"):
        options[name] = tuple(dict.fromkeys(map(str.lower, options[name])))
    if any(len(word) > TEXT_LENGTH_MAX for word in options["command"] + options["root_command"]):
        raise click.UsageError(
            f"an argument of COMMAND has more than {TEXT_LENGTH_MAX} characters; put it in a script"
        )
    return ServiceCertificateConfig(**options)


def _normalize_name(name: str) -> str:
    try:
        return str(ip_address(name))
    except ValueError:
        return normalize_dns_name(name)


def normalize_removed_names(
    names: tuple[str, ...], config: ServiceCertificateConfig
) -> tuple[str, ...]:
    names = tuple(map(_normalize_name, names))
    if both := set(names) & set(config.names):
        raise click.UsageError(f"{min(both)} is in both --name and --remove-name")
    return names


def _update_polkit_rule(
    ctx: CLIContext, config: ServiceCertificateConfig, previous: ServiceCertificateConfig | None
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
            f"{error.detail}; sudo certmesh cert add --reload UNIT needs no rule",
        )


def _require_deployed(
    ctx: CLIContext,
    service: certs.ServiceFiles,
    config: ServiceCertificateConfig,
    status: ServiceStatus | None,
    names: tuple[str, ...],
) -> LeafSummary:
    """Return the live certificate if it has all names and only a port may still lack it."""
    label, leaf = config.label, service.read_leaf()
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
        raise ConflictError(
            summary,
            hint=f"run on the primary: certmesh cert grant {label} --to {service.host} "
            f"{output.format_repeated_option('--name', missing)}; then repeat this "
            "command",
        )
    if status.report.step == "issue":
        raise certs.build_incomplete_error(
            ctx, f"the certificate of {label} was not renewed", status
        )
    return leaf


def _is_in_place(
    service: certs.ServiceFiles, config: ServiceCertificateConfig, status: ServiceStatus
) -> bool:
    """Return whether the files were copied and loaded, whether or not a port serves them yet.

    A distribution's service often serves a placeholder certificate until it is configured.
    """
    report = status.report
    if report.state == "stale":
        result = read_last_deployment_result(service.path)
        return result.is_partial or (config.destination.has_reload and not result.is_final)
    return report.state in {"served", "installed"}
