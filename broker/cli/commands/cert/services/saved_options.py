"""The options that a service has now, for `cert edit` and `cert show`."""

import shlex
from collections.abc import Sequence
from typing import Any

from msgspec.structs import asdict, replace

from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service import root_helper
from broker.common.deploy.service import ServiceCertificateConfig
from broker.common.duration import Duration, format_duration_exact

_CONFIG_FIELDS = {"directory": "place", "timeout_ms": "hook_timeout_ms", "command": "root_command"}
_FLAGS = {"place": "--to", "user": "--user", "probes": "--probe", "names": "--name"}


def read_from_root(
    ctx: CLIContext, config: ServiceCertificateConfig
) -> ServiceCertificateConfig | None:
    """Return `config` with the destination that root has recorded, if the caller can read one."""
    with run_as_root_if_started_as_root():
        helper = root_helper.find(ctx.home)
        recorded = helper.read_description(config.label) if helper else None
    if recorded is None:
        return None
    fields = {_CONFIG_FIELDS.get(name, name): value for name, value in asdict(recorded).items()}
    if not recorded.directory:
        fields["user"] = ""  # root records an owner even without files
    return replace(config, **fields)


def to_options(config: ServiceCertificateConfig) -> dict[str, Any]:
    """Return the parameters of the `cert add` that leads to `config`, without label and names."""
    defaults, setup = ServiceCertificateConfig(config.label), config.setup
    return {
        "use": config.use,
        "place": config.place,
        "user": config.user,
        "group_readable": config.group_readable,
        "pkcs12": config.pkcs12,
        "reload": () if config.restart else setup.units,
        "restart": setup.units if config.restart else (),
        "container": setup.container,
        "crl_reload": config.crl_reload,
        "key": config.key,
        "dns_common_name": config.dns_common_name,
        "probes": config.probes,
        "probe_wait": _to_duration(config.probe_wait_ms, defaults.probe_wait_ms),
        "probe_interval": _to_duration(config.probe_interval_ms, defaults.probe_interval_ms),
        "require_crl_test": config.require_crl_test,
        "hook_timeout": _to_duration(config.hook_timeout_ms, defaults.hook_timeout_ms),
        "run_as": setup.run_as,
        "command": config.root_command or config.command,
    } | _list_restart_waits(config)


def _to_duration(value_ms: int, default_ms: int) -> Duration | None:
    return None if value_ms == default_ms else Duration(value_ms)


def _list_restart_waits(config: ServiceCertificateConfig) -> dict[str, Duration | None]:
    """A restarted container has other defaults, so its waits are always spelled out."""
    if not (config.container and config.restart):
        return {}
    probe_wait = Duration(config.probe_wait_ms) if config.probes else None
    return {"hook_timeout": Duration(config.hook_timeout_ms), "probe_wait": probe_wait}


def format_add_command(
    ctx: CLIContext, config: ServiceCertificateConfig, names: Sequence[str]
) -> str:
    """Return the whole `cert add` line, with the values that --for chose spelled out."""
    options = {"names": tuple(names)} | to_options(config)
    defaults = to_options(ServiceCertificateConfig(config.label))
    command = options.pop("command")
    words = ["cert", "add", config.label]
    for name, value in options.items():
        if value != defaults.get(name):
            words += _format_option(get_flag(name), value)
    if command:
        words += ["--", *command]
    return ctx.format_command(shlex.join(words))


def get_flag(parameter: str) -> str:
    return _FLAGS.get(parameter, f"--{parameter.replace('_', '-')}")


def _format_option(flag: str, value: bool | Duration | str | tuple[str, ...]) -> list[str]:  # noqa: FBT001 (an option's value)
    if isinstance(value, bool):
        return [flag if value else flag.replace("--", "--no-")]
    if isinstance(value, Duration):
        return [flag, format_duration_exact(value.ms)]
    if isinstance(value, str):
        return [flag, value]
    return [word for each in value for word in (flag, each)]
