"""The defaults and configuration lines for `cert add --for`, which are data in `presets.toml`."""

import contextlib
import functools
import hashlib
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Literal, NamedTuple

import click
import msgspec
from msgspec.structs import replace

from broker.cli.commands.cert.services import proxy_advice, setup_script, virtual_hosts
from broker.cli.node.system_tools import TOOL_PATH
from broker.common import path_checks
from broker.common.deploy import units
from broker.common.deploy.service import ServiceDescription
from broker.common.duration import Duration
from broker.common.errors import NotFoundError
from broker.common.host import distro, listeners, server_config
from broker.common.proxy import nginx_files
from broker.common.runtime import memo
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.hostname import is_dns_name

SYSTEMCTL_TIMEOUT_S = 10
_NGINX_SPECIFIC_ADDRESS = r"\blisten\s+(?!(?:\*:|0\.0\.0\.0:|\[::\]:)?\d+[\s;])\S"
_PLAIN_PATH = re.compile(r"[A-Za-z0-9/._@+-]+")
"""Paths that need no quoting in a shell or in any of the services' configuration files."""


class Instructions(NamedTuple):
    """How to make a service use its certificate: shell commands, or settings to edit in.

    `site_lines` has what an nginx site lacks apart from the certificate's `settings`, and `reason`
    says why there is no `setup`.
    """

    advice: Wording
    setup: str = ""
    settings: str = ""
    site_lines: str = ""
    reason: str = ""


class Preset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One table of `presets.toml`. `starttls_only` means that every port speaks its protocol."""

    directory: str
    user: str
    unit: str
    probe: str
    setup: str = ""
    before_setup: str = ""
    after_setup: str = ""
    is_running: str = ""
    setup_restarts: bool = False
    files: tuple[str, ...] = ()
    links: tuple[str, ...] = ()
    effect: str = ""
    command: str = ""
    restart: bool = False
    probe_wait: str = ""
    crl_reload: bool | None = None
    verified: bool = True
    starttls_only: bool = False
    ipv6: str = ""
    config_file: str = ""
    settings_file: str = ""
    conflict: str = ""
    default_port_only: bool = False
    settings: str = ""
    where: str = ""
    where_https: str = ""
    keep_default: str = ""
    config_dir: str = ""
    former_directory: str = ""
    syntax: virtual_hosts.Syntax | None = None
    own_file: str = ""
    sample_file: str = ""
    proxy: Literal["caddy", "traefik"] | None = None
    advice: dict[str, str] = {}

    def fill_in(self, entered: ServiceDescription) -> ServiceDescription:
        """Add the options of `cert add` that were not given. A COMMAND replaces the reload."""
        place = entered.place or self._choose_directory(entered.label)
        user = entered.user or self.user or _inspect_unit(entered.unit or self.unit).user or "root"
        config = replace(entered, place=place, user=user)
        if not (config.unit or config.command):
            config = self._fill_in_reload(config)
        if self.probe_wait and not config.probe_wait_ms:
            config = replace(config, probe_wait_ms=Duration.parse(self.probe_wait).ms)
        if config.crl_reload is None:
            config = replace(config, crl_reload=self.crl_reload)
        scheme = self.probe.partition("://")[0] if self.starttls_only else "tcp"
        probes = tuple(probe.replace("tcp://", f"{scheme}://") for probe in config.probes)
        if not _PLAIN_PATH.fullmatch(place):
            raise click.UsageError(
                f"with --for, the path {place!r} may have only letters, digits and "
                ". _ @ + -, because it goes into the service's configuration"
            )
        return replace(config, probes=probes or (self._choose_probe(),))

    def _choose_directory(self, label: str) -> str:
        """Return the default directory, unless the former is in use or the host's paths differ."""
        directory = self.directory.format(label=label)
        if former := self.former_directory.format(label=label):
            is_in_use = os.path.lexists(former) or self.locate_file(f"{former}/")
            if is_in_use or not path_checks.is_dir(Path(directory).parents[1]):
                return former
        return directory

    def _fill_in_reload(self, config: ServiceDescription) -> ServiceDescription:
        if not self.command:
            return config.with_units((self.unit,), restart=self.restart)
        _inspect_unit(self.unit)
        script = self.command.format(directory=config.place, unit=self.unit)
        return replace(config, root_command=("sh", "-c", script))

    def _choose_probe(self) -> str:
        """Return the usual target, or the address of a server that does not listen on loopback."""
        target = parse_tls_probe_target(self.probe)
        host = listeners.choose_address(target.port, target.host)
        if target.is_loopback_only or host == target.host:
            return self.probe
        return replace(target, host=host).url

    def build_instructions(self, config: ServiceDescription, names: Sequence[str]) -> Instructions:
        """Return a sample if it cannot disturb this server, and otherwise only the settings."""
        dns_names = [n for n in names if is_dns_name(n.removeprefix("*."))] or [config.label]
        port = parse_tls_probe_target(config.probes[0] if config.probes else self.probe).port
        config_file = Path(self.config_file)
        if self.syntax == "nginx" and nginx_files.is_port_taken(config_file, port):
            free_port = server_config.find_free_port()
            return Instructions(
                Sentence(
                    t"Another program listens on port {port}. To get the lines for a free port, "
                    t"run: {Command(f'certmesh cert edit {config.label} --probe {free_port}')}"
                ),
                reason=f"Port {port} is already in use",
            )
        endpoints = nginx_files.list_endpoints(config_file, port)
        values = {
            "label": config.label,
            "directory": config.place,
            "unit": config.unit or self.unit,
            "config_dir": self.config_dir,
            "config_file": self.config_file,
            "port": port,
            "name": next(filter(is_dns_name, dns_names), config.label),
            "site": dns_names[0],
            "names": " ".join(dns_names),
            "addresses": ", ".join(f"{name}:{port}" for name in dns_names),
            "ipv6": self.ipv6.format(port=port) if listeners.has_ipv6_loopback() else "",
        }
        if not self.setup:
            settings = self.settings.format(**values)
            where = self._choose_advice(dns_names, port)
            return Instructions(where.format(**values), settings=settings)
        paths = self._list_changed_paths(config.label, values)
        if conflict := self._find_obstacle(config, dns_names, port, paths):
            where, site_lines = self._plan_edit(dns_names, port, endpoints)
            settings = self.settings.format(**values)
            return Instructions(where.format(**values), "", settings, site_lines, conflict)
        settings = ""
        if self.syntax and self._may_have_site(port):
            settings = self.settings.format(**values)
            if f"[::]:{port}" not in endpoints:
                values["ipv6"] = ""  # the sample would get the other sites' IPv6 clients
        if self.own_file:
            own_file = self._get_own_file(config.label)
            values.update(own_file=own_file, unless_written=_format_guard(own_file))
        shell, setup = self._render_setup(config.unit or self.unit, paths, values)
        return Instructions(
            f"Paste these lines into {shell}. {self.effect.format(**values)}", setup, settings
        )

    def _render_setup(
        self, unit: str, paths: Sequence[str], values: Mapping[str, object]
    ) -> tuple[str, str]:
        """Return the kind of shell to paste into, and the commands."""
        setup = setup_script.render(
            self.setup.format(**values),
            [shlex.quote(path) if path.startswith("/") else path for path in paths],
            unit,
            restart=self.restart or self.setup_restarts,
            before=self.before_setup.format(**values),
            after=self.after_setup.format(**values),
            is_running=self.is_running,
        )
        if shutil.which("sudo", path=TOOL_PATH):
            return "a shell", f"sudo {setup}"
        return "a root shell", setup

    def _list_changed_paths(self, label: str, values: Mapping[str, object]) -> list[str]:
        """Return what the setup changes. Writing to a symbolic link changes its target."""
        files = [str(self._get_own_file(label))] if self.own_file else []
        files += (file.format(**values) for file in self.files)
        targets = [os.path.realpath(file) for file in files if os.path.islink(file)]  # noqa: PTH114 (it never raises)
        return [*files, *targets, *(link.format(**values) for link in self.links)]

    def list_names_without_site(self, names: Sequence[str]) -> list[str]:
        """Return the DNS names that a web server's configuration is known not to mention."""
        if not self.syntax and self.proxy != "caddy":
            return []
        try:
            files = server_config.read(Path(self.config_file))
        except OSError:
            return []
        if server_config.locate(files, r"\bimport\s|\{\$"):  # Caddy's imports and variables
            return []
        files = [file._replace(text=file.text.replace("://", " ")) for file in files]
        return [
            name
            for name in names
            if is_dns_name(name.removeprefix("*."))
            and not server_config.locate(files, server_config.build_name_pattern([name]))
        ]

    def locate_file(self, path: str) -> str:
        """Return where the server's configuration names a file, or "" if that is not known."""
        with contextlib.suppress(OSError):
            if main := self.config_file or self.settings_file:
                return server_config.locate(server_config.read(Path(main)), re.escape(path))
        return ""

    def _choose_advice(self, names: Sequence[str], port: int) -> str:
        if self.proxy == "caddy":
            keys = proxy_advice.choose_for_caddy(Path(self.config_file), names, port)
        elif self.proxy == "traefik":
            keys = proxy_advice.choose_for_traefik(Path(self.config_dir), names)
        else:
            return self.where
        return " ".join(self.advice[key] for key in keys)

    def _plan_edit(
        self, names: Sequence[str], port: int, endpoints: Sequence[str]
    ) -> tuple[str, str]:
        """Return the template of the advice that applies, and the other lines that a site lacks."""
        if self.syntax is None:
            return self.where, ""
        files = []
        with contextlib.suppress(OSError):
            files = server_config.read(Path(self.config_file))
        sites = virtual_hosts.list_listeners(self.syntax, files, port)
        known = set(names)
        lines = ""
        if self.syntax == "nginx":
            known &= virtual_hosts.list_nginx_names(files)
        if missing := [name for name in names if name not in known]:
            lines = f"server_name {' '.join(missing)};\n"
        if known and all(virtual_hosts.has_https_site(sites, name) for name in known):
            return self.where_https.replace("{names}", " ".join(sorted(known))), lines
        advice = [self.where]
        if self.syntax == "nginx":
            lines = "".join(f"listen {one} ssl;\n" for one in endpoints) + lines
            if not files or server_config.locate(files, _NGINX_SPECIFIC_ADDRESS):
                advice.insert(0, "Listen only at addresses where this site should be reachable.")
        if self._may_have_site(port) and not virtual_hosts.has_explicit_default(sites):
            advice.insert(0, self.keep_default)
        return " ".join(advice), lines

    def _may_have_site(self, port: int) -> bool:
        try:
            files = server_config.read(Path(self.config_file))
        except OSError:
            return True
        return bool(server_config.locate(files, self.conflict.replace("{port}", str(port))))

    def _find_obstacle(
        self, config: ServiceDescription, names: Sequence[str], port: int, paths: Sequence[str]
    ) -> str:
        """Return why this host gets no setup, or ""."""
        if self.config_file and (conflict := self._find_conflict(config, names, port)):
            return conflict
        missing = setup_script.find_missing_directory(paths)
        return f"This host has no directory {missing}" if missing else ""

    def _find_conflict(self, config: ServiceDescription, names: Sequence[str], port: int) -> str:
        """Return why the sample may not be safe here, or "". A stopped server counts too."""
        try:
            files = server_config.read(Path(self.config_file))
        except OSError as error:
            return f"Its configuration could not be checked ({error})"
        sample = Path(self.config_file).parent / self.sample_file.format(label=config.label)
        placeholders = self._find_placeholders(files)
        sites = virtual_hosts.list_listeners(self.syntax, files, port) if self.syntax else []
        if sample in placeholders:  # the new sample replaces it
            files = [file for file in files if file.path != sample]
        patterns = {
            f"It already has a site for {name}": server_config.build_name_pattern([name])
            for name in names
        }
        patterns["It already uses this directory"] = re.escape(f"{config.place}/")
        for finding, pattern in patterns.items():
            if location := server_config.locate(files, pattern):
                return f"{finding}, in {location}"
        if own := [path for path, _ in files if path.stem == f"certmesh-{config.label}"]:
            return f"The file {own[0]} already exists"
        if self.own_file and self._has_users_text(own_file := self._get_own_file(config.label)):
            return f"The file {own_file} already exists"
        if virtual_hosts.can_add(sample, sites, placeholders):
            return ""
        return self._find_port_conflict(files, port)

    def _get_own_file(self, label: str) -> Path:
        return Path(self.config_file).parent / self.own_file.format(label=label)

    def _has_users_text(self, path: Path) -> bool:
        """Return whether a file, which the server may not have enabled, is more than a sample."""
        try:
            return not self._find_placeholders([server_config.read_one(path)])
        except OSError:
            return os.path.lexists(path)

    def _find_placeholders(self, files: Sequence[server_config.ConfigFile]) -> set[Path]:
        """Return the files that hold a sample of this preset, which the user has not edited."""
        if not self.sample_file:
            return set()
        template = re.sub("#.*", "", self.setup.split("<<'EOF'")[1].split("\nEOF")[0])
        blanks = dict.fromkeys(("port", "name", "directory"), "WORD") | {"names": "LIST"}
        forms = (template.format(ipv6=ipv6, **blanks) for ipv6 in ("", self.ipv6.format(**blanks)))
        pattern = "|".join(r"\s+".join(map(re.escape, form.split())) for form in forms)
        pattern = pattern.replace("WORD", _PLAIN_PATH.pattern).replace("LIST", r"[\w.* -]+")
        return {path for path, text in files if re.fullmatch(pattern, text.strip())}

    def _find_port_conflict(self, files: Sequence[server_config.ConfigFile], port: int) -> str:
        if location := server_config.locate(files, self.conflict.replace("{port}", str(port))):
            return f"It already has listener settings, in {location}"
        if listeners.list_addresses(port):
            return f"Port {port} is already in use"
        if self.default_port_only and port != parse_tls_probe_target(self.probe).port:
            return f"There is no sample for port {port}"
        return ""


def _format_guard(path: Path) -> str:
    """Return a shell line that skips the next command if the file has changed since now."""
    try:
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError:
        return f"test -e {path} ||"
    return f"sha256sum {path} | grep -qv ^{digest[:16]} ||"


@memo.remembered
def _inspect_unit(name: str) -> units.Unit:
    """Return a unit's properties, which are empty without systemd. Raise if it is not installed."""
    unit = units.Unit()
    with contextlib.suppress(units.ReloadError):
        unit = units.show([name], SYSTEMCTL_TIMEOUT_S)[0]
    if unit.load_state == "not-found":
        raise NotFoundError(
            f"this host has no systemd unit {name}",
            hint="install the service first, or use --container NAME instead of --for",
        )
    return unit


@functools.cache
def load(family: distro.Family | None = None) -> dict[str, Preset]:
    """Return the presets by name, for this host's distribution unless `family` is given."""
    family = family or distro.get_family()
    tables = msgspec.toml.decode(resources.files(__package__).joinpath("presets.toml").read_bytes())
    for table in tables.values():
        fedora = table.pop("fedora", {})
        if family != "debian":
            table.update(fedora if family == "fedora" else {"setup": ""}, verified=False)
    return msgspec.convert(tables, dict[str, Preset])
