"""Make a Docker or Podman container load its new certificate, and leave a stopped one alone.

No signal goes through the engine. Docker records any as a manual stop, after which a container
with the policy `unless-stopped` no longer starts with Docker.
"""

import contextlib
import os
import re
import select
import shlex
from collections.abc import Sequence
from datetime import datetime
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import msgspec
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.clock import monotonic_ms, wall_clock_s
from broker.common.deploy import commands, programs, units
from broker.common.deploy.messages import (
    CRASH_WINDOW_MS,
    Activity,
    DeployRequest,
    DeployResult,
    Destination,
)
from broker.common.deploy.units import ReloadError
from broker.common.errors import MalformedMessageError
from broker.wire.json_files import decode_json

ENGINES = ("docker", "podman")
INSPECT_MS = 20_000
INSPECT_COUNT_MAX = 50
"""So many descriptions of the usual size fit into a command's output."""
STOP_CODES = frozenset({0, 130, 137, 143})
"""How a container exits when it is told to stop."""
LOOP_RESTARTS_MIN = 2
_COMPOSE_UP = re.compile(r"docker[- ]compose (.* )?up ")
_SHELL = re.compile(rb"([^\0]*/)?([bd]a)?sh\0")
_SERVICE = re.compile(r"/system\.slice/(?:[^/\n]+\.slice/)*([^/\n]+\.service)$", re.MULTILINE)


class NoContainerError(ReloadError):
    """The engine works, and has no container of that name."""


class State(msgspec.Struct, frozen=True, rename="pascal"):
    """Whether a container runs, and how it last exited.

    Attributes:
        error: Why the engine could not start it.
        was_stopped: The exit code shows a failure, but the engine's events show no crash.
    """

    status: str
    exit_code: int = 0
    pid: int = 0
    started_at: datetime | None = None
    error: str = ""
    is_oom_killed: bool = msgspec.field(default=False, name="OOMKilled")
    was_stopped: bool = False

    @property
    def has_crashed(self) -> bool:
        has_failed = self.exit_code not in STOP_CODES or self.is_oom_killed
        return self.status in {"exited", "stopped"} and has_failed and not self.was_stopped


class Mount(msgspec.Struct, frozen=True, rename="pascal"):
    """A path on the host, and where the container sees it."""

    source: str = ""
    destination: str = ""


class Config(msgspec.Struct, frozen=True, rename="pascal"):
    """Settings from the image, or from the command that created the container."""

    user: str = ""
    labels: dict[str, str] | None = None


class Binding(msgspec.Struct, frozen=True, rename="pascal"):
    """Where a port is published."""

    host_ip: str = ""
    host_port: str = ""


class PublishedPort(msgspec.Struct, frozen=True):
    """An address and port of the host, and the container's port to which they lead."""

    address: str
    port: int
    inner_port: int

    @property
    def is_on_loopback(self) -> bool:
        return self.address in {"", "0.0.0.0", "::", "127.0.0.1"}  # noqa: S104 (nothing is bound)


class Attachment(msgspec.Struct, frozen=True, rename="pascal"):
    """A container's link to one network. An internal network has no gateway."""

    gateway: str = ""
    address: str = msgspec.field(default="", name="IPAddress")
    aliases: list[str] | None = None


class Network(msgspec.Struct, frozen=True, rename="pascal"):
    """The bindings of each port, by a name such as `443/tcp`."""

    ports: dict[str, list[Binding] | None] | None = None
    networks: dict[str, Attachment] | None = None


class HostConfig(msgspec.Struct, frozen=True, rename="pascal"):
    """`network_mode` is `container:ID` if it uses another container's network."""

    network_mode: str = ""
    port_bindings: dict[str, list[Binding] | None] | None = None


class Container(msgspec.Struct, frozen=True, rename="pascal"):
    """The part of `container inspect` that both engines have in common."""

    id: str
    name: str
    state: State
    restart_count: int = 0
    mounts: list[Mount] | None = None
    config: Config = Config()
    network_settings: Network = Network()
    host_config: HostConfig = HostConfig()

    @property
    def plain_name(self) -> str:
        return self.name.removeprefix("/")

    @property
    def is_one_off(self) -> bool:
        """Whether `compose run` has created it."""
        return (self.config.labels or {}).get("com.docker.compose.oneoff") == "True"

    @property
    def compose_project(self) -> str:
        return (self.config.labels or {}).get("com.docker.compose.project", "")

    @property
    def compose_service(self) -> str:
        """The Compose service that it runs, or "", also for a container of `compose run`."""
        labels = self.config.labels or {}
        return "" if self.is_one_off else labels.get("com.docker.compose.service", "")

    @property
    def replica_group(self) -> tuple[str, str] | None:
        """The Compose project and service, which its replicas have in common."""
        project = self.compose_project
        return (project, self.compose_service) if project and self.compose_service else None

    @property
    def published_ports(self) -> list[PublishedPort]:
        """The TCP ports that it publishes, or will once it runs."""
        ports = self.network_settings.ports or self.host_config.port_bindings or {}
        return [
            PublishedPort(one.host_ip, int(one.host_port), int(port.removesuffix("/tcp")))
            for port, bindings in ports.items()
            for one in bindings or ()
            if port.removesuffix("/tcp").isdecimal() and one.host_port.isdecimal()
        ]

    @property
    def moving_ports(self) -> list[PublishedPort]:
        """The published ports that the engine chooses anew at each start, as from a range."""
        asked = self.host_config.port_bindings
        fixed = {one.host_port for bindings in (asked or {}).values() for one in bindings or ()}
        is_known = asked is not None
        return [one for one in self.published_ports if is_known and str(one.port) not in fixed]

    @property
    def gateways(self) -> list[str]:
        networks = self.network_settings.networks or {}
        return [one.gateway for one in networks.values() if one.gateway]

    @property
    def activity(self) -> Activity:
        state = self.state
        if state.status != "running":
            return "crashing" if state.status == "restarting" or state.has_crashed else "stopped"
        # A program that takes a while to crash is running nearly all the time.
        age_s = wall_clock_s() - (state.started_at.timestamp() if state.started_at else 0)
        is_looping = self.restart_count >= LOOP_RESTARTS_MIN and age_s * 1000 < CRASH_WINDOW_MS
        return "crashing" if is_looping else "running"

    def find_directory(self, directory: str) -> str:
        """Return where the container sees a directory of the host, or ""."""
        real = Path(os.path.realpath(directory))
        for path in (real, *real.parents):
            for mount in self.mounts or ():
                with contextlib.suppress(OSError):
                    if mount.source and path.samefile(mount.source):
                        return str(mount.destination / real.relative_to(path))
        return ""

    def list_mounted_files(self, directory: str) -> list[str]:
        """Return the files that are mounted singly. Such a mount does not follow a rename."""
        sources = [Path(os.path.realpath(m.source)) for m in self.mounts or () if m.source]
        real = Path(os.path.realpath(directory))
        return sorted(
            path.name for path in sources if path.parent == real and not path_checks.is_dir(path)
        )


def _has_deleted_mount(container: Container, directory: str) -> bool:
    """Return whether the container still sees a directory that has since been created anew."""
    inside = Path(container.find_directory(directory))
    with contextlib.suppress(OSError):
        table = Path(f"/proc/{container.state.pid}/mountinfo").read_text(errors="replace")
        mounts = (line.split()[3:5] for line in table.splitlines())
        return any(root.endswith("//deleted") and inside.is_relative_to(at) for root, at in mounts)
    return False


def is_engine_stopped(engine: str) -> bool:
    """Return whether Docker's daemon is stopped. Any request would start it, through its socket."""
    if Path(engine).name != "docker" or not commands.has_systemd():
        return False
    daemon = units.show(["docker.service"], INSPECT_MS / 1000)[0]
    return daemon.load_state == "loaded" and not daemon.is_running


def inspect(engine: str, name: str) -> Container:
    """Return the container with exactly this name, or raise `ReloadError`."""
    try:
        found = decode_json(_query(engine, "container", "inspect", name), list[Container])
    except ReloadError as error:
        if "no such container" not in str(error).lower():
            raise
        found = []
    except MalformedMessageError:
        raise ReloadError(f"{engine} did not describe the container {name}") from None
    # The engines also take a name such as `db` for the start of another container's ID.
    if not found or found[0].plain_name != name:
        raise NoContainerError(f"{Path(engine).name} has no container with the name {name}")
    state = replace(found[0].state, was_stopped=_was_stopped(engine, found[0]))
    return replace(found[0], state=state)


def _was_stopped(engine: str, container: Container) -> bool:
    """Tell a stop from a crash, because some programs exit with 1 for both.

    Docker keeps only its latest events, so an exit that it has forgotten counts as a stop. If the
    engine cannot list events, the exit code decides.
    """
    state = container.state
    if not state.has_crashed or state.error or state.started_at is None:
        return False
    options = [f"--filter=container={container.id}", f"--since={state.started_at.isoformat()}"]
    if Path(engine).name == "podman":
        options += ["--stream=false", "--format={{.Status}}"]
    else:
        options += [f"--until={wall_clock_s() + 1}", "--format={{.Action}}"]
    try:
        events = set(_query(engine, "events", *options).splitlines())
    except ReloadError:
        return False
    return bool(events & {b"kill", b"stop"}) or not events & {b"die", b"died"}


def _find(destination: Destination) -> Container | None:
    """Return a service's container. `compose down` and Quadlet stop one by removing it."""
    if is_engine_stopped(destination.engine):
        return None
    try:
        return inspect(destination.engine, destination.container)
    except NoContainerError:
        return None


def observe(destination: Destination) -> DeployResult:
    """Return what a service's container does, or raise `ReloadError`."""
    if (container := _find(destination)) is None:
        return DeployResult(activity="stopped", is_missing=True)
    return DeployResult(activity=container.activity, pid=container.state.pid)


def reload(destination: Destination, request: DeployRequest) -> DeployResult:
    """Reload a service's container and then its replicas, and stop at the first that fails."""
    try:
        if (container := _find(destination)) is None:
            return DeployResult(is_skipped=True, is_missing=True)
        names = [destination.container, *list_replicas(destination, container)]
    except ReloadError as error:
        detail = f"cannot reload the container {destination.container}: {error}"
        return DeployResult("reload", detail, broken=request.broken)
    reloaded: tuple[str, ...] = ()
    for index, name in enumerate(names):
        result = _reload_one(replace(destination, container=name), request)
        reloaded += result.reloaded
        if result.step:
            still_broken = (one for one in names[index + 1 :] if one in request.broken)
            broken = tuple(dict.fromkeys((*result.broken, *still_broken)))
            return replace(result, reloaded=reloaded, broken=broken)
    return DeployResult(reloaded=reloaded, is_skipped=not reloaded)


def list_replicas(destination: Destination, container: Container) -> list[str]:
    """Return the other containers of its Compose service that mount the service's files."""
    return sorted(
        other.plain_name
        for other in (list_all(destination.engine) if container.replica_group else ())
        if other.replica_group == container.replica_group
        and other.id != container.id
        and other.find_directory(destination.directory)
    )


def _reload_one(destination: Destination, request: DeployRequest) -> DeployResult:
    """Restart a container or run the command in it. Start it only if this deployment broke it."""
    engine = destination.engine
    name = destination.container
    directory = destination.directory
    touched: tuple[str, ...] = ()
    try:
        if (before := _find(destination)) is None:
            return DeployResult(is_skipped=True)
        is_broken = name in request.broken and before.state.has_crashed
        if before.state.status not in {"running", "restarting"} and not is_broken:
            return DeployResult(is_skipped=True)
        if not before.find_directory(directory):
            if request.is_adding:  # the command prints the mount
                return DeployResult(is_skipped=True)
            detail = f"the container {name} does not mount the directory {directory}"
            return DeployResult("reload", f"{detail}; add it to the container's volumes")
        needs_restart = not destination.command or before.state.status != "running"
        if needs_restart and (unit := find_unit(before)):
            detail = f"did not restart the container {name}, because {unit} now manages it"
            advice = _suggest_edit(engine, before, unit, request.label)
            return DeployResult("reload", f"{detail}; {advice}")
        touched = (name,)
        if needs_restart:
            _restart_with_network_users(engine, before, destination.timeout_ms)
        else:
            _run_command(destination, before)
    except ReloadError as error:
        detail = f"cannot reload the container {name}: {error}"
        broken = touched or request.broken
        with contextlib.suppress(ReloadError):
            if touched and not inspect(engine, name).state.has_crashed:
                broken = ()
        return DeployResult("reload", detail, reloaded=touched, broken=broken)
    return DeployResult(reloaded=touched)


def _suggest_edit(engine: str, container: Container, unit: str, label: str) -> str:
    edit = f"sudo certmesh cert edit {label}"
    if list_network_users(engine, container):
        return f"other containers share its network, so reload it instead: {edit} -- COMMAND"
    return f"run {edit} --restart {shlex.quote(unit)}"


def advise(engine: str, container: Container, unit: str) -> str:
    """Return how to change the `cert add` of a container that `unit` manages.

    The unit may remove a container that rejects its certificate. Only with `--restart` does root
    then know which unit a rollback may start.
    """
    advice = "add a COMMAND that reloads it"
    if list_network_users(engine, container):
        return f"{advice}; a restart would cut off the containers that share its network"
    return (
        f"{advice}, or mount a directory DIR and use instead of --container: --to DIR --user UID "
        f"--restart {unit} --probe PORT --probe-wait 2m --hook-timeout 2m"
    )


def _run_command(destination: Destination, container: Container) -> None:
    engine = destination.engine
    if _has_deleted_mount(container, destination.directory):
        command = f"{Path(engine).name} restart {destination.container}"
        raise ReloadError(f"it still mounts a deleted directory; run {command}")
    _run(engine, destination.timeout_ms, "exec", container.id, *destination.command)
    _require_running(engine, container)


def _restart_with_network_users(engine: str, container: Container, timeout_ms: int) -> None:
    users = [(user, find_unit(user)) for user in list_network_users(engine, container)]
    _restart(engine, container, timeout_ms)
    restarted_units = set()
    for user, unit in users:
        if not unit:
            _restart(engine, user, timeout_ms)
        elif unit not in restarted_units:
            restarted_units.add(unit)
            _restart_unit(engine, user, unit, timeout_ms)


def _restart_unit(engine: str, container: Container, unit: str, timeout_ms: int) -> None:
    name = container.plain_name
    deadline_ms = monotonic_ms() + timeout_ms
    commands.run([programs.find("systemctl"), "restart", "--", unit], timeout_ms, {})
    while monotonic_ms() < deadline_ms and units.show([unit], INSPECT_MS / 1000)[0].is_running:
        with contextlib.suppress(ReloadError):  # the unit is still creating it
            if (started := inspect(engine, name)).state.status == "running":
                _require_running(engine, started)
                return
        select.poll().poll(units.SETTLE_MS)
    raise ReloadError(f"{name} did not start again; see journalctl -u {unit}")


def _restart(engine: str, container: Container, timeout_ms: int) -> None:
    name = container.plain_name
    _run(engine, timeout_ms, "restart", container.id)
    try:
        _require_running(engine, inspect(engine, name))
    except ReloadError:
        if (state := inspect(engine, name).state).status != "exited" or state.has_crashed:
            raise
        # Whatever manages the container took the restart for its end.
        _run(engine, timeout_ms, "start", container.id)
        _require_running(engine, inspect(engine, name))


def _require_running(engine: str, before: Container) -> None:
    select.poll().poll(units.SETTLE_MS)
    after = inspect(engine, name := before.plain_name)
    if after.state.status != "running" or after.restart_count > before.restart_count:
        raise ReloadError(f"{name} exited right afterward; see {Path(engine).name} logs {name}")


def list_all(engine: str) -> list[Container]:
    """Return the containers that can be inspected, also the stopped ones."""
    identifiers = _query(engine, "ps", "--all", "--quiet").decode().split()
    found = []
    for start in range(0, len(identifiers), INSPECT_COUNT_MAX):
        found += _inspect_together(engine, identifiers[start : start + INSPECT_COUNT_MAX])
    return found


def _inspect_together(engine: str, identifiers: list[str]) -> list[Container]:
    try:
        output = _query(engine, "container", "inspect", *identifiers)
        return decode_json(output, list[Container])
    except ReloadError, MalformedMessageError:  # one has just been removed, or is very large
        if len(identifiers) == 1:
            return []
    return [found for one in identifiers for found in _inspect_together(engine, [one])]


def find_network_provider(engine: str, container: Container) -> Container:
    """Return the container whose network this one uses, which is usually itself."""
    kind, _, other = container.host_config.network_mode.partition(":")
    if kind != "container":
        return container
    if not (found := _inspect_together(engine, [other])):
        raise ReloadError(f"the container whose network {container.plain_name} uses is gone")
    return found[0]


def list_default_gateways(engine: str) -> list[str]:
    """Return this host's IPv4 addresses on Docker's default bridge, if there is one."""
    if Path(engine).name != "docker":
        return []
    template = "--format={{range .IPAM.Config}}{{.Gateway}} {{.Subnet}} {{end}}"
    with contextlib.suppress(ReloadError):
        words = _query(engine, "network", "inspect", template, "bridge").decode().split()
        # If Docker names no gateway, it uses the subnet's first address.
        return [address for word in words if (address := _parse_gateway(word))]
    return []


def _parse_gateway(text: str) -> str:
    with contextlib.suppress(ValueError):
        return str(IPv4Network(text).network_address + 1 if "/" in text else IPv4Address(text))
    return ""


def read_archive(engine: str, container: Container, path: str) -> bytes:
    """Return a file as a tar archive. The container may be stopped, and nothing runs in it."""
    return _query(engine, "cp", f"{container.id}:{path}", "-")


def run_inside(engine: str, container: Container, command: Sequence[str]) -> bytes:
    return _query(engine, "exec", container.id, *command)


def list_network_users(engine: str, container: Container) -> list[Container]:
    """Return the running containers that lose their network when this one restarts."""
    modes = {f"container:{container.id}", f"container:{container.plain_name}"}
    return [
        other
        for other in list_all(engine)
        if other.host_config.network_mode in modes and other.state.status == "running"
    ]


def find_unit(container: Container) -> str:
    """Return the running unit that would take a restart for the container's end, or "".

    Podman names it in a label. With Docker, it has a client that is attached to the container.
    """
    if not commands.has_systemd():
        return ""
    labels = container.config.labels or {}
    name = re.escape(container.plain_name)
    if label := labels.get("PODMAN_SYSTEMD_UNIT"):
        with contextlib.suppress(ReloadError):  # the label names no unit
            if (state := units.show([label], INSPECT_MS / 1000)[0]).is_running:
                return state.id
    attached = rf"\S*(docker|podman) .*(--name[ =]|\b(start|wait|attach) (-\S+ )*){name} "
    project = labels.get("com.docker.compose.project.working_dir", "")
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            line = (process / "cmdline").read_text(errors="replace").replace("\0", " ")
            is_attached = re.match(attached, line)
            is_compose = project and _COMPOSE_UP.search(line)
            unit = _read_unit(process) if is_attached or is_compose else ""
            if unit and (is_attached or f"{project}/" in line or _runs_project(process, project)):
                return unit
    return ""


def _runs_project(process: Path, project: str) -> bool:
    """Return whether a Compose process works in the project's directory, or names a file there."""
    # The root helper's own capabilities do not let it read another process's directory.
    readlink = [programs.find("readlink"), "-nv", str(process / "cwd")]
    directory = Path(os.fsdecode(commands.run(readlink, INSPECT_MS, {})))
    words = re.split(r"[\0= ]", os.fsdecode((process / "cmdline").read_bytes()))
    paths = {Path(os.path.realpath(directory / word)) for word in ("", *words)}
    parents = {path.parent for path in paths if path.suffix in {".yaml", ".yml"}}
    return Path(os.path.realpath(project)) in paths | parents


def _read_unit(process: Path) -> str:
    """Return the system service that runs this process, directly or from a shell script."""
    if not (match := _SERVICE.search((process / "cgroup").read_text())):
        return ""
    show = [programs.find("systemctl"), "show", "--property=MainPID", "--value", "--", match[1]]
    main = commands.run(show, INSPECT_MS, {}).decode().strip()
    parent = (process / "stat").read_text(errors="replace").rpartition(")")[2].split()[1]
    is_script = main == parent and _SHELL.match(Path(f"/proc/{main}/cmdline").read_bytes())
    return match[1] if main == process.name or is_script else ""


def _query(engine: str, *arguments: str) -> bytes:
    return _run(engine, INSPECT_MS, *arguments, is_query=True)


def _run(engine: str, timeout_ms: int, *arguments: str, is_query: bool = False) -> bytes:
    if problem := programs.find_problem([engine]):
        raise ReloadError(problem)
    # Podman has no daemon, so a container that it restarts is a child of this command.
    return commands.run([engine, *arguments], timeout_ms, {}, keep_children=True, is_query=is_query)
