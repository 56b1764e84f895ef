"""Find the program that serves in a container, its user on the host, and how it reloads.

An image's `USER` is not enough: many start as root and then change their user, and a user
namespace gives each user another number on the host.
"""

import contextlib
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from broker.common.clock import boottime_ms
from broker.common.runtime import memo

PROC = Path("/proc")
COMMAND_LINE_LENGTH_MAX = 4096
_LISTEN = "0A"
_START_TIME = 19
"""The index of `starttime` among the fields of /proc/PID/stat that follow the name."""
_LAUNCHER = re.compile(r".*init|tini.*|s6-.*|runsv.*|supervisord|su|sudo|runuser|([bd]?a|.*\.)?sh")
_RELOADS = {
    "nginx": ("nginx -s reload", "-c|-p"),
    "caddy": ("caddy reload --force", "--config|--adapter"),
    "httpd": ("httpd -k graceful", "-f|-d"),
    "apache2": ("apache2ctl -k graceful", "-f|-d"),
    "dovecot": ("dovecot reload", ""),
}
"""Each server's reload command, and the server's own options that it has to repeat."""
_RELOAD_SIGNALS = {"haproxy": "USR2", "mosquitto": "HUP", "postgres": "HUP"}


class Process(NamedTuple):
    """All numbers are the host's, except `inner_pid`."""

    pid: int
    parent: int
    inner_pid: int
    name: str
    uid: int
    gid: int


def find(main_pid: int, ports: Collection[int]) -> Process | None:
    """Return the process that reads the key, given the ports at which it may serve TLS.

    A master comes before the workers that inherit its sockets, so they get no access to the key.
    """
    family = _list_family(main_pid)
    sockets = _read_listening_sockets(main_pid)
    wanted = {name for name, port in sockets.items() if port in ports}
    for candidates in (wanted, set(sockets)):
        for process in family:
            if candidates & _list_open_files(process.pid):
                return process
    return next((one for one in family if not _LAUNCHER.fullmatch(one.name)), None)


@memo.remembered
def list_ports(pid: int) -> tuple[set[int], set[int]]:
    """Return the TCP ports at which a process listens, and all those in its network namespace."""
    sockets = _read_listening_sockets(pid)
    return {sockets[name] for name in sockets.keys() & _list_open_files(pid)}, set(sockets.values())


def find_listener(pid: int | str, port: int) -> Process | None:
    """Return the process that listens on a port in the network namespace of `pid`."""
    wanted = {name for name, at in _read_listening_sockets(pid).items() if at == port}
    pids = sorted(int(path.name) for path in PROC.glob("[0-9]*")) if wanted else []
    owners = [one for one in pids if wanted & _list_open_files(one)]
    owners.sort(key=lambda one: one == 1)  # systemd keeps a socket that it has passed on
    return _read_process(owners[0]) if owners else None


def shares_network(pid: int | str) -> bool:
    """Return whether a process is in this one's network namespace."""
    with contextlib.suppress(OSError):
        return (PROC / str(pid) / "ns/net").readlink() == (PROC / "self/ns/net").readlink()
    return False


def read_arguments(pid: int) -> str:
    """Return a process's command line, with a NUL after each word."""
    return _read(pid, "cmdline")[:COMMAND_LINE_LENGTH_MAX]


def find_newest_age_s(pid: int) -> float:
    """Return how long ago the newest of a process and its descendants started."""
    rows = (_read(process.pid, "stat").rpartition(")")[2].split() for process in _list_family(pid))
    ticks = max((int(row[_START_TIME]) for row in rows if row), default=0)
    return boottime_ms() / 1000 - ticks / os.sysconf("SC_CLK_TCK")


def map_to_host(pid: int, table: str, number: int) -> int:
    """Translate a container's ID with the `uid_map` or `gid_map` of one of its processes."""
    for line in _read(pid, table).splitlines():
        inside, outside, count = map(int, line.split())
        if inside <= number < inside + count:
            return outside + number - inside
    return number


def suggest_reload(process: Process) -> list[str]:
    """Return the command that reloads a well-known server from inside its container, if any."""
    line = read_arguments(process.pid).replace("\0", " ")
    if process.name == "haproxy" and " -W" not in line:
        return []  # only a master reloads
    if process.name in _RELOAD_SIGNALS and process.inner_pid == 1:
        return ["sh", "-c", f"kill -{_RELOAD_SIGNALS[process.name]} 1"]
    command, options = _RELOADS.get(process.name, ("", ""))
    pairs = re.findall(rf" ({options})[ =]([\w./-]+)(?= |$)", line) if options else []
    return [*command.split(), *(word for pair in pairs for word in pair)]


def _list_family(main_pid: int) -> list[Process]:
    """Return a process and its descendants, parents first."""
    pids = sorted(int(path.name) for path in PROC.glob("[0-9]*"))
    children: dict[int, list[Process]] = {}
    family = []
    for process in filter(None, map(_read_process, pids)):
        children.setdefault(process.parent, []).append(process)
        if process.pid == main_pid:
            family.append(process)
    for process in family:
        family.extend(children.pop(process.pid, ()))
    return family


def _read_process(pid: int) -> Process | None:
    fields = dict(re.findall(r"(?m)^(\w+):\t(.*)$", _read(pid, "status")))
    if not fields:
        return None
    # The last UID and GID are those for file access, and the last PID is the innermost.
    uid, gid, inner_pid = (int(fields.get(key, "0").split()[-1]) for key in ("Uid", "Gid", "NSpid"))
    return Process(pid, int(fields["PPid"]), inner_pid, fields["Name"], uid, gid)


def _read_listening_sockets(pid: int | str) -> dict[str, int]:
    """Return the port of each listening socket in a process's network namespace."""
    rows = map(str.split, (_read(pid, "net/tcp") + _read(pid, "net/tcp6")).splitlines())
    return {f"socket:[{row[9]}]": int(row[1][-4:], 16) for row in rows if row[3] == _LISTEN}


def _list_open_files(pid: int) -> set[str]:
    names = set()
    with contextlib.suppress(OSError):
        for link in (PROC / str(pid) / "fd").iterdir():
            with contextlib.suppress(OSError):
                names.add(str(link.readlink()))
    return names


def _read(pid: int | str, name: str) -> str:
    try:
        return (PROC / str(pid) / name).read_bytes().decode(errors="replace")
    except OSError:  # the process has exited
        return ""
