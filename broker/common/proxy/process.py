"""Find the running proxy, on this host or in a container, and act from where it runs.

Call all of this as root.
"""

import os
import pwd
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.deploy import container_lookup, containers, programs, units
from broker.common.deploy.containers import Container
from broker.common.errors import ConflictError, NotFoundError
from broker.common.host import container_program, listeners, server_config, tools
from broker.common.host.systemd import is_systemd_running
from broker.common.proxy import obstacles, port_owner, site_records
from broker.common.proxy.obstacles import Obstacle
from broker.common.proxy.templates import HTTP_PORT, HTTPS_PORT
from broker.common.runtime import memo

KINDS = ("nginx", "caddy")
"""The proxies for which certmesh writes whole sites."""
ALL_KINDS = (*KINDS, "traefik")
_LOG_PREFIX = re.compile(r"^\d{4}/\d\d/\d\d [\d:]{8} (\[\w+\] )\d+#\d+: ")
"""The time and the process, with which nginx makes one error look like many."""
TIMEOUT_S = 60
THREADS = 8
REASON_LENGTH_MAX = 400
CONTAINERS_DIR = site_records.DIRECTORY / "containers"


class ProxyError(ConflictError):
    """The proxy has refused a configuration, or a command."""


@dataclass(frozen=True)
class Proxy:
    """A running proxy. Without `container`, it is the systemd unit with that name."""

    kind: str
    program: container_program.Process
    engine: str = ""
    container: Container | None = None

    @property
    def title(self) -> str:
        return f"{self.kind} in {self.container.plain_name}" if self.container else self.kind

    @property
    def reload_command(self) -> list[str]:
        """The program's own command for a reload, with the options that name its configuration."""
        return container_program.suggest_reload(self.program)

    @property
    def reload_hint(self) -> str:
        if self.kind == "traefik":  # only its static configuration needs this
            name = self.container.plain_name if self.container else self.kind
            return f"sudo {Path(self.engine).name or 'systemctl'} restart {name}"
        if self.container is None:
            return f"sudo systemctl reload {self.kind}"
        words = (Path(self.engine).name, "exec", self.container.plain_name, *self.reload_command)
        return f"sudo {' '.join(words)}"

    @property
    def shared_directory(self) -> Path:
        """The one directory with all sites and certificates of a container."""
        assert self.container is not None
        sources = (Path(mount.source) for mount in self.container.mounts or ())
        mounted = (source for source in sources if source.parent == CONTAINERS_DIR)
        return next(mounted, CONTAINERS_DIR / self.container.plain_name)

    @property
    def has_own_network(self) -> bool:
        return self.container is not None and self.container.host_config.network_mode != "host"

    def find_public_port(self) -> int:
        """Return the port of this host that leads to the proxy's port 443, or 0."""
        if self.container is None or not self.has_own_network:
            return HTTPS_PORT
        published = containers.find_network_provider(self.engine, self.container).published_ports
        ports = [one.port for one in published if one.inner_port == HTTPS_PORT]
        return HTTPS_PORT if HTTPS_PORT in ports else next(iter(ports), 0)

    def is_port_taken(self, port: int) -> bool:
        """Return whether another program has the port, so that the proxy could not open it."""
        own, every = container_program.list_ports(self.program.pid)
        return port in every - own

    def translate(self, path: Path | str) -> str:
        """Return where the proxy sees a directory of the host, or ""."""
        return self.container.find_directory(str(path)) if self.container else str(path)

    def locate(self, path: Path | str) -> Path:
        """Return where this command finds a path of the proxy's."""
        return Path(f"/proc/{self.program.pid}/root{path}" if self.container else path)

    def read(self, path: Path | str) -> str:
        """Return one of the proxy's files without its comments, or "" if it is unreadable."""
        with suppress(OSError):
            if path_checks.is_file(file := self.locate(path)):
                return server_config.read_one(file).text
        return ""

    def read_environment(self) -> dict[str, str]:
        text = os.fsdecode(Path(f"/proc/{self.program.pid}/environ").read_bytes())
        return dict(re.findall(r"([^=\0]+)=([^\0]*)", text))

    def find_newest_start(self) -> float:
        """Return when the proxy's newest process started, up to a second too early."""
        return wall_clock_s() - container_program.find_newest_age_s(self.program.pid)

    def look_up_in_hosts(self, name: str) -> list[str]:
        """Return the addresses that the proxy's /etc/hosts has for a name."""
        entries = (line.lower().split() for line in self.read("/etc/hosts").splitlines())
        return [entry[0] for entry in entries if name in entry[1:]]

    def run(self, *arguments: str) -> str:
        """Run the proxy's program as the proxy runs, and return its output.

        A check as root would leave log files that Caddy's own user cannot open.
        """
        if self.container and Path(self.engine).name == "podman":  # no sandbox admits it
            try:
                output = containers.run_inside(self.engine, self.container, (self.kind, *arguments))
            except units.ReloadError as error:
                raise ProxyError(str(error)) from None
            return output.decode(errors="replace")
        if self.container:
            return _run([self.engine, "exec", self.container.id, self.kind, *arguments])
        program = self.program
        options: dict[str, Any] = {"user": program.uid, "group": program.gid, "extra_groups": []}
        with suppress(KeyError):
            account = pwd.getpwuid(program.uid).pw_name
            options["extra_groups"] = os.getgrouplist(account, program.gid)
        if self.kind == "caddy":  # a Caddyfile may use the unit's variables
            options["env"] = self.read_environment()
        directory = Path(f"/proc/{program.pid}/cwd").readlink()
        return _run([programs.find(self.kind) or self.kind, *arguments], cwd=directory, **options)

    def reload(self) -> None:
        if self.kind == "traefik":  # it watches its directory
            return
        if self.container:
            self.run(*self.reload_command[1:])
        else:
            _run([programs.find("systemctl"), "reload", "--", self.kind])

    def map_in_network[T, R](self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Call a function for each item, in threads whose loopback is the proxy's."""
        pool = ThreadPoolExecutor(THREADS, initializer=self._enter_network)
        try:
            return list(pool.map(function, items))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _enter_network(self) -> None:
        if self.has_own_network:
            with Path(f"/proc/{self.program.pid}/ns/net").open("rb") as namespace:
                os.setns(namespace, os.CLONE_NEWNET)


def _run(command: Sequence[str], **options: Any) -> str:
    done = tools.run(command, TIMEOUT_S, **options)
    if done.returncode == 0:
        return done.stdout
    lines = (done.stderr + done.stdout).strip().splitlines() or [f"status {done.returncode}"]
    reason = next((line for line in lines if "[emerg]" in line), lines[-1])
    reason = _LOG_PREFIX.sub(r"\1", reason)
    raise ProxyError(reason[:REASON_LENGTH_MAX])


@memo.remembered
def find(kind: str, container: str = "", engine: str = "") -> Proxy | None:
    """Return a proxy, or None if it is not running."""
    if not container:
        pid = read_main_pid(kind)
        program = container_program.find(pid, (HTTPS_PORT, HTTP_PORT)) if pid else None
        return Proxy(kind, program) if program and program.name == kind else None
    try:
        return inspect_container(*container_lookup.find_recorded(engine, container))
    except units.ReloadError:
        return None


def inspect_container(
    engine: str, container: Container, kinds: Sequence[str] = ALL_KINDS
) -> Proxy | None:
    if container.state.status != "running":
        return None
    program = container_program.find(container.state.pid, (HTTPS_PORT, HTTP_PORT))
    if program is None or program.name not in kinds:
        raise ConflictError(
            f"the container {container.plain_name} runs neither nginx nor Caddy"
            + " nor Traefik" * ("traefik" in kinds),
            hint="give the proxy's container to --container, and the application's to --backend",
        )
    return Proxy(program.name, program, engine, container)


def build_stopped_error(kind: str, container: str) -> ConflictError:
    name = f"the container {container}" if container else kind
    start = "start it" if container else f"run sudo systemctl start {kind}"
    for other in () if container else set(KINDS) - {kind}:
        if (proxy := find(other)) and _has_https_port(proxy):
            return ConflictError(
                f"{kind} is not running, and {other} has port 443; nothing was changed",
                hint=f"use cert add with --for {other}, or stop {other} and start {kind}",
            )
    if not container and listeners.list_addresses(HTTPS_PORT):
        detail, hint = port_owner.describe(HTTPS_PORT)
        return obstacles.build_error([Obstacle(f"{kind} is not running, and {detail}", hint)])
    return ConflictError(
        f"{name} is not running, so a site cannot be checked; nothing was changed",
        hint=f"{start}, and repeat this command",
    )


@memo.remembered
def choose_on_host(kinds: Sequence[str] = KINDS) -> str:
    """Return the proxy on port 443, or else the only one that is running, or installed."""
    if not is_systemd_running():
        raise ConflictError(
            "--backend needs systemd to reload the proxy, and this host does not run it",
            hint=obstacles.BY_HAND,
        )
    states = units.show(kinds, TIMEOUT_S)
    installed = [k for k, one in zip(kinds, states, strict=True) if one.load_state == "loaded"]
    running = [proxy for kind in installed if (proxy := find(kind))]
    serving = [p for p in running if _has_https_port(p)]
    if not running and listeners.list_addresses(HTTPS_PORT):
        raise obstacles.build_error([port_owner.describe(HTTPS_PORT)])
    if not installed:
        raise NotFoundError(
            "--backend needs nginx or Caddy, and this host has neither; nothing was changed",
            hint="install nginx, as with sudo apt install nginx, or name the proxy's container "
            "with --container",
        )
    for choices in ([p.kind for p in serving], [p.kind for p in running], installed):
        if len(choices) == 1:
            return choices[0]
    raise ConflictError(
        f"this host has several proxies: {', '.join(installed)}",
        hint=f"choose one with {' or '.join(f'--for {kind}' for kind in installed)}",
    )


def _has_https_port(proxy: Proxy) -> bool:
    return HTTPS_PORT in container_program.list_ports(proxy.program.pid)[0]


def read_main_pid(unit: str) -> int:
    if not is_systemd_running():
        return 0
    show = [programs.find("systemctl"), "show", "--property=MainPID", "--value", "--", unit]
    return int(_run(show))
