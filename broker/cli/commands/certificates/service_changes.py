"""What a repeated `cert add` changes. An option that is left out usually changes too."""

import shlex
from collections.abc import Sequence

import click
from msgspec.structs import replace

from broker.cli.node.certificates import LeafSummary
from broker.deploy.service import ServiceCertificateConfig


def keep_deployment(
    config: ServiceCertificateConfig,
    previous: ServiceCertificateConfig | None,
    leaf: LeafSummary | None,
    removed: Sequence[str],
) -> ServiceCertificateConfig:
    """Keep the options of a deployed service if the command changes only its names.

    Raises:
        click.UsageError: The new certificate would not reach the service.
    """
    if previous is None or leaf is None or not (previous.place or _is_loaded(previous)):
        return config
    if not removed and set(config.names) <= set(leaf.names):
        return config
    if config == ServiceCertificateConfig(config.label, names=config.names, use=config.use):
        # `destination.plan` decides these three again.
        kept = replace(previous, created="", helper="", truststore=False)
        return replace(kept, names=config.names, use=config.use, renew=False)
    is_abandoned = previous.place not in {"", config.place}
    if removed and (is_abandoned or (_is_loaded(previous) and not _is_loaded(config))):
        raise click.UsageError(
            "--remove-name revokes the certificate in use, and with these options its replacement "
            "would not reach the service; give only the names, or repeat all options"
        )
    return config


def _is_loaded(config: ServiceCertificateConfig) -> bool:
    return bool(config.unit or config.command)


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
        "--run-as": config.run_as,
        "COMMAND": shlex.join(config.command),
    }
