"""What a repeated `cert add` changes. An option that is left out usually changes too."""

import shlex
from collections.abc import Sequence
from pathlib import Path

import click
from click.core import ParameterSource
from msgspec.structs import replace

from broker.cli.commands.certificates.services.container import RESTART_WAIT
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary
from broker.deploy.service import ServiceCertificateConfig
from broker.settings.probe_target import list_server_names, parse_tls_probe_target
from broker.wire.problems import ProblemCode


def require_still_deployed(
    config: ServiceCertificateConfig,
    previous: ServiceCertificateConfig | None,
    leaf: LeafSummary | None,
    removed: Sequence[str],
) -> None:
    """Raise a usage error if a certificate with other names would not reach the service.

    The options cannot be taken from `previous`, because the node can write that file.
    """
    if previous is None or leaf is None or not (previous.place or previous.has_reload):
        return
    is_ended = not (config.place or config.has_reload)
    is_reduced = previous.place not in {"", config.place} or (
        previous.has_reload and not config.has_reload
    )
    if (removed and is_reduced) or (is_ended and not set(config.names) <= set(leaf.names)):
        raise click.UsageError(
            f"with these options, the new certificate would not reach {config.label}; also give "
            "those that you added it with, such as --for, or --to and --reload"
        )


def require_known_sites(
    config: ServiceCertificateConfig,
    previous: ServiceCertificateConfig | None,
    leaf: LeafSummary | None,
) -> None:
    """Raise a usage error if --reset-crl-test names a site that is not probed."""
    if not config.reset_crl_test:
        return
    names = (*config.names, *(leaf.names if leaf else ()))
    sites: set[str] = set()
    for target in (*config.probes, *(previous.probes if previous else ())):
        port = parse_tls_probe_target(target).port
        sites |= {
            str(port),
            *(f"{name}:{port}" for name in list_server_names(target, names) if name),
        }
    if unknown := set(config.reset_crl_test) - sites:
        advice = f"choose from {', '.join(sorted(sites))}" if sites else "it has no --probe"
        raise click.UsageError(
            f"--reset-crl-test: {config.label} has no site {min(unknown)!r}; {advice}"
        )


def confirm_omissions(
    ctx: CLIContext, config: ServiceCertificateConfig, previous: ServiceCertificateConfig
) -> None:
    """Ask before dropping an option that may just be forgotten. A script only gets the warning."""
    defaults = ServiceCertificateConfig(config.label)
    if previous.container and previous.restart:
        defaults = replace(defaults, hook_timeout_ms=RESTART_WAIT.ms)
        if previous.probes:
            defaults = replace(defaults, probe_wait_ms=RESTART_WAIT.ms)
    old, new, default = (_format_options(each, ()) for each in (previous, config, defaults))
    given = _list_given_options() | {"--name"}
    if given & {"--reload", "--restart"}:  # one replaces the other
        given |= {"--reload", "--restart"}
    lost = [
        f"{key} {old[key]}"
        for key in old
        if key not in given and old[key] not in {new[key], default[key]}
    ]
    if lost:
        text = f"{config.label} may stop working or go unchecked without: {'; '.join(lost)}"
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, text, config.label)
        if ctx.is_interactive and not ctx.json:
            ctx.confirm("Drop these options?")


def _list_given_options() -> set[str]:
    context = click.get_current_context()
    return {
        parameter.opts[0] if isinstance(parameter, click.Option) else parameter.opts[0].upper()
        for parameter in context.command.params
        if context.get_parameter_source(name := parameter.name or "") is ParameterSource.COMMANDLINE
        and context.params.get(name) != ()
    }


def keep_probes(
    config: ServiceCertificateConfig, previous: ServiceCertificateConfig | None
) -> ServiceCertificateConfig:
    """Go on probing a service whose deployment ends, so that its stale certificate is noticed."""
    if previous is None or config.probes or config.place or config.has_reload or not previous.place:
        return config
    return replace(config, probes=previous.probes)


def list_changes(
    before: ServiceCertificateConfig,
    after: ServiceCertificateConfig,
    names_before: Sequence[str],
    names_after: Sequence[str],
) -> list[str]:
    """Return one line for each option whose value differs."""
    old, new = _format_options(before, names_before), _format_options(after, names_after)
    return [
        f"{key}: {old[key] or 'none'} -> {new[key] or 'none'}"
        for key in old
        if old[key] != new[key]
    ]


def _format_options(config: ServiceCertificateConfig, names: Sequence[str]) -> dict[str, str]:
    units, flag = ", ".join(config.destination.units), {True: "on", False: "off", None: "default"}
    return {
        "--name": ", ".join(names),
        "--to": config.place,
        "--user": config.owner,
        "--group-readable": flag[config.group_readable],
        "--pkcs12": flag[config.pkcs12],
        "--reload": "" if config.restart else units,
        "--restart": units if config.restart else "",
        "--crl-reload": flag[config.crl_reload],
        "--key": config.key,
        "--dns-common-name": flag[config.dns_common_name],
        "--probe": ", ".join(config.probes),
        "--probe-wait": f"{config.probe_wait_ms / 1000:g}s",
        "--hook-timeout": f"{config.hook_timeout_ms / 1000:g}s",
        "--run-as": "root" if config.root_command and not config.container else config.run_as,
        "--container": config.container and f"{Path(config.engine).name}:{config.container}",
        "COMMAND": shlex.join(config.command or config.root_command),
    }
