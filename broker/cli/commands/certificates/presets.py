"""The defaults and configuration lines for `cert add --for`, which are data in `presets.toml`."""

import functools
import re
from collections.abc import Sequence
from importlib import resources
from typing import Any

import click
import msgspec

from broker.deploy.service import ServiceCertificateConfig
from broker.settings.probe_target import parse_tls_probe_target
from broker.wire.hostname import is_dns_name

_PLAIN_PATH = re.compile(r"[A-Za-z0-9/._@+-]+")
"""Paths that need no quoting in a shell or in any of the services' configuration files."""


class Preset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One table of `presets.toml`. `starttls_only` means that every port speaks its protocol."""

    directory: str
    user: str
    unit: str
    probe: str
    setup: str
    starttls_only: bool = False

    def fill_in(self, options: dict[str, Any]) -> None:
        """Set the options of `cert add` that were not given. A COMMAND replaces the reload."""
        options["place"] = options["place"] or self.directory.format(label=options["label"])
        options["owner"] = options["owner"] or self.user
        options["unit"] = options["unit"] or ("" if options["command"] else self.unit)
        scheme = self.probe.partition("://")[0] if self.starttls_only else "tcp"
        probes = (probe.replace("tcp://", f"{scheme}://") for probe in options["probes"])
        options["probes"] = tuple(probes) or (self.probe,)
        if not _PLAIN_PATH.fullmatch(options["place"]):
            raise click.UsageError(
                f"with --for, the path {options['place']!r} may have only letters, digits and "
                ". _ @ + -, because it goes into the service's configuration"
            )

    def format_setup(self, config: ServiceCertificateConfig, names: Sequence[str]) -> str:
        """Return the shell commands that make the service use a certificate with these names."""
        dns_names = [name for name in names if is_dns_name(name.removeprefix("*."))]
        return self.setup.format(
            label=config.label,
            directory=config.place,
            unit=config.unit or self.unit,
            port=parse_tls_probe_target(config.probes[0]).port,
            name=next(filter(is_dns_name, dns_names), config.label),
            names=" ".join(dns_names) or config.label,
        )


@functools.cache
def load() -> dict[str, Preset]:
    """Return the presets by name."""
    text = resources.files(__package__).joinpath("presets.toml").read_bytes()
    return msgspec.toml.decode(text, type=dict[str, Preset])
