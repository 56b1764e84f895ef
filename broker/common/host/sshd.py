"""Find the running sshd, probe it and have it load its configuration.

Everything here comes from the process and its service manager, because the configuration files say
neither where sshd listens nor how it was started. It works for root, and for a node whose systemd
sandbox hides other users' processes.
"""

import contextlib
import getopt
import json
import os
import re
import signal
import socket
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, override

import msgspec

from broker.common import path_checks
from broker.common.errors import InternalError, MeshError, UnavailableError
from broker.common.host import openssh

PROC = Path("/proc")
SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
UNITS = ("ssh.service", "sshd.service", "ssh.socket", "sshd.socket")
DEFAULT_PID_FILE = "/run/sshd.pid"
PROBE_TIMEOUT_S = 5
PROBE_DELAYS_MS = (100, 400, 1_000, 2_000, 4_000)
"""Waits for sshd to listen again. There are few, since it penalizes clients that do not log in."""
OPTIONS = "C:E:b:c:f:g:h:k:o:p:u:46DGQRTVdeiqrt"
CONFIG_OPTIONS = frozenset({"-c", "-f", "-h", "-o", "-p", "-4", "-6"})
_TITLE = re.compile(r"(?:sshd[\w.]*: )?(?P<program>(?:\S*/)?sshd(?:\.\w+)?)(?P<options> -.*?)?")
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 (not a bind address)


class Endpoint(NamedTuple):
    address: str
    port: int

    @override
    def __str__(self) -> str:
        return f"{self.address} port {self.port}"

    def to_local(self) -> Endpoint:
        """Return where to connect to reach a socket that is bound here."""
        return Endpoint(_LOOPBACK.get(self.address, self.address), self.port)


class Daemon(msgspec.Struct, frozen=True):
    """A running sshd.

    Attributes:
        pid: 0 if systemd starts one process for each connection.
        arguments: The options on its command line that affect its configuration, each joined to
            its value.
        unit: Its systemd service, if any.
        sockets: Where systemd listens on its behalf, if it is socket-activated.
    """

    pid: int
    program: str = "sshd"
    arguments: tuple[str, ...] = ()
    unit: str = ""
    sockets: tuple[Endpoint, ...] = ()

    @property
    def config_file(self) -> Path:
        files = [argument[2:] for argument in self.arguments if argument.startswith("-f")]
        return Path("/", files[-1]) if files else openssh.SSH_DIR / "sshd_config"

    @property
    def reload_verb(self) -> str:
        """The systemctl command that applies a change. Neither one ends open sessions.

        On a reload, sshd loses a socket that it inherited. It then exits, or moves to another port.
        """
        return "try-restart" if self.sockets else "try-reload-or-restart"

    @property
    def reload_command(self) -> str:
        """The command with which an administrator applies a change."""
        if self.unit:
            return f"sudo systemctl {'restart' if self.sockets else 'reload'} {self.unit}"
        return f"sudo kill -HUP {self.pid}"


def find(pid_file: str = DEFAULT_PID_FILE) -> Daemon | None:
    """Return the running sshd, or None if this user sees none.

    If a socket unit has not started sshd yet, this connects to it first.
    """
    if path_checks.is_dir(SYSTEMD_RUNTIME_DIR) and (daemon := _find_in_systemd()):
        return daemon
    pid = openssh.read_file(Path(pid_file)).strip()
    if pid.isdigit() and (daemon := _read_process(int(pid))):
        return daemon
    return min(iter_processes(), key=lambda found: bool(found.arguments), default=None)


def iter_processes() -> Iterator[Daemon]:
    """Yield the listening sshd processes, except those of containers. Only root sees any."""
    for process in PROC.glob("[0-9]*") if os.geteuid() == 0 else ():
        with contextlib.suppress(OSError):
            if (
                (daemon := _read_process(int(process.name)))
                and (process / "ns/net").samefile(PROC / "self/ns/net")
                and Path(f"{process}/root{openssh.SSH_DIR}").samefile(openssh.SSH_DIR)
            ):
                yield daemon


def _read_process(pid: int) -> Daemon | None:
    # Any user can give a process this title, and root runs the program that the title names.
    if b"\nUid:\t0\t" not in openssh.read_file(PROC / f"{pid}/status"):
        return None
    title = openssh.read_file(PROC / f"{pid}/cmdline").replace(b"\0", b" ")
    return parse_title(pid, title.decode(errors="replace"))


def parse_title(pid: int, title: str) -> Daemon | None:
    """Parse the command line that `ps` shows. Return None unless it is that of a listener."""
    if (match := _TITLE.fullmatch(title.partition(" [listener]")[0].strip())) is None:
        return None
    # The title has lost its quotes, so a value extends to the next option.
    options = re.split(r" (?=-[A-Za-z46])", match["options"] or "")[1:]
    try:
        pairs, _ = getopt.getopt([word for o in options for word in _split_option(o)], OPTIONS)
    except getopt.GetoptError:
        return None
    if any(name in {"-R", "-i", "-t", "-T"} for name, _ in pairs):
        return None
    return Daemon(pid, match["program"], tuple(n + v for n, v in pairs if n in CONFIG_OPTIONS))


def _split_option(option: str) -> list[str]:
    return option.split(" ", 1) if re.match(r"-[46Deq]*[A-Za-z] ", option) else [option]


def _find_in_systemd() -> Daemon | None:
    units = _show_units()
    listening = [unit for unit in units if "Listen" in unit and unit["ActiveState"] == ["active"]]
    sockets = tuple(
        endpoint
        for unit in listening
        for text in unit["Listen"]
        if (endpoint := parse_endpoint(text))
    )
    if any(unit["Accept"] == ["yes"] for unit in listening):
        return Daemon(0, sockets=sockets)
    if sockets and all(unit.get("MainPID", ["0"]) == ["0"] for unit in units):
        any(answers(endpoint.to_local()) for endpoint in sockets)
        units = _show_units()
    for unit in units:
        name = unit["Id"][0]
        pid = int(unit.get("MainPID", ["0"])[0])
        if pid and (daemon := _read_process(pid) or _read_unit_process(name, pid)):
            return msgspec.structs.replace(daemon, unit=name, sockets=sockets)
    return None


def _show_units() -> list[dict[str, list[str]]]:
    properties = "--property=Id,ActiveState,MainPID,Listen,Accept"
    output = openssh.run_openssh_or_systemctl(("systemctl", "show", properties, *UNITS))
    units = []
    for section in output.strip().split("\n\n"):
        unit: dict[str, list[str]] = {}
        for line in section.splitlines():
            name, _, value = line.partition("=")
            unit.setdefault(name, []).append(value)
        if unit not in units:  # one name is an alias of the other
            units.append(unit)
    return units


def _read_unit_process(unit: str, pid: int) -> Daemon | None:
    """Ask systemd for the command line of a process that is hidden from this user."""
    manager = ("org.freedesktop.systemd1", "/org/freedesktop/systemd1")
    method = ("org.freedesktop.systemd1.Manager", "GetUnitProcesses", "s", unit)
    try:
        output = openssh.run_openssh_or_systemctl(
            ("busctl", "--json=short", "call", *manager, *method)
        )
        titles = {number: title for _, number, title in json.loads(output)["data"][0]}
    except MeshError, ValueError:
        return None
    return parse_title(pid, titles.get(pid, "").replace('"', ""))


def parse_endpoint(text: str) -> Endpoint | None:
    """Parse `ADDRESS:PORT` as systemd and `sshd -T` print it. Return None for other sockets."""
    match = re.match(r"(?:([0-9.]+)|\[([^]]+)]):([0-9]+)\b", text)
    return match and Endpoint(match[1] or match[2], int(match[3]))


def answers(endpoint: Endpoint) -> bool:
    """Return whether a server sends its greeting. An open port alone may be systemd's."""
    return read_greeting(endpoint).startswith(b"SSH-")


def read_greeting(endpoint: Endpoint) -> bytes:
    """Return a server's identification string (RFC 4253, section 4.2), or b"" if it sends none."""
    try:
        with socket.create_connection(endpoint, PROBE_TIMEOUT_S) as connection:
            return connection.recv(255)
    except OSError:
        return b""


def serves(endpoint: Endpoint, certificate: str) -> bool:
    """Return whether sshd presents this certificate. False if it does not answer."""
    key_type, _, blob = certificate.strip().partition(" ")
    family = next((name for name in ("ed25519", "ecdsa") if name in key_type), "rsa")
    options = ("-c", "-T", str(PROBE_TIMEOUT_S), "-t", family, "-p", str(endpoint.port))
    try:
        output = openssh.run_openssh_or_systemctl(("ssh-keyscan", *options, endpoint.address))
    except InternalError:
        return False
    return blob in output.split()


def wait_for(
    endpoints: Iterable[Endpoint], probe: Callable[[Endpoint], bool], wait: Callable[[int], object]
) -> list[Endpoint]:
    """Probe sshd a few times after a reload, and return the endpoints at which that still fails.

    `wait` sleeps for the given number of milliseconds.
    """
    failing = list(endpoints)
    for delay_ms in PROBE_DELAYS_MS:
        if failing:
            wait(delay_ms)
            failing = [endpoint for endpoint in failing if not probe(endpoint)]
    return failing


def reload(daemon: Daemon) -> None:
    """Have sshd load its configuration again. Open sessions are not affected.

    Raises:
        MeshError: The configuration is invalid, or this user may not reload sshd.
    """
    if not daemon.pid:
        return
    if os.geteuid() == 0:
        # sshd exits if it loads an invalid configuration.
        openssh.run_openssh_or_systemctl((daemon.program, "-t", *daemon.arguments))
        if daemon.sockets:
            # Restarts count toward a rate limit, at which systemd closes the socket.
            openssh.run_openssh_or_systemctl(("systemctl", "reset-failed", daemon.unit))
    if daemon.unit:
        command = ("systemctl", "--no-ask-password", daemon.reload_verb, daemon.unit)
        openssh.run_openssh_or_systemctl(command)
        return
    try:
        os.kill(daemon.pid, signal.SIGHUP)
    except OSError as error:
        raise UnavailableError(
            f"cannot reload sshd: {error.strerror}", hint=daemon.reload_command
        ) from None


def get_load_time_ns(pid_file: str) -> int:
    """Return when sshd last loaded its configuration and wrote this file, or 0 if it is missing."""
    try:
        return Path(pid_file).stat().st_mtime_ns if Path(pid_file).is_absolute() else 0
    except OSError:
        return 0
