"""A virtual LAN of hosts on this machine, isolated from the machine's own network.

Each host is a set of namespaces with one Ethernet interface. A user-space switch connects the
interfaces and injects the faults that a test requests. Everything runs under one process that exits
with the test process, even if that is killed. The hosts share only the file system, the clock and
the CPU.
"""

import functools
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import msgspec

from tests.support import node_logs
from tests.support.lab.host import ROOT, LabHost, get_env_without_certmesh_vars
from tests.support.lab.link_simulation import CUT, PERFECT, LinkQuality
from tests.support.lab.machine import IDLE, OWN_NAMESPACES
from tests.support.lab.switch_protocol import (
    PACKET_BYTES_MAX,
    BootHostRequest,
    FrameCountsReply,
    FrameCountsRequest,
    HostBootedReply,
    PowerOffHostRequest,
    RestoreAllLinksRequest,
    SetLinkQualityRequest,
    SwitchFailureReply,
    SwitchReply,
    SwitchRequest,
    decode_switch_reply,
)
from tests.support.lab.tap import DEVICE

HOSTS = ("atlas", "birch", "cedar")
NETWORK = "10.77.0"
REPLY_TIMEOUT_S = 30.0
CLOSE_S = 20.0


class LabError(Exception):
    """A request to the switch failed."""


@functools.cache
def lab_skip_reason() -> str:
    """Return why this machine cannot run the lab, or "" if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [name for name in ("unshare", "nsenter", "ip", "sh") if shutil.which(name) is None]
    if missing:
        return f"not installed: {', '.join(missing)}"
    try:
        os.close(os.open(DEVICE, os.O_RDWR))
    except OSError as error:
        return f"{DEVICE}: {error.strerror}"
    probe = (*OWN_NAMESPACES, *IDLE[:-2], "ip", "link", "set", "lo", "up")
    done = subprocess.run(
        probe, capture_output=True, text=True, check=False, timeout=REPLY_TIMEOUT_S
    )
    return f"cannot create namespaces: {done.stderr.strip()}" if done.returncode else ""


class Lab:
    """A virtual LAN: its hosts and the links between them."""

    def __init__(self, control: socket.socket, switch_pid: int, home: Path) -> None:
        self._control = control
        self._lock = threading.Lock()
        self._switch_pid = switch_pid
        self._home = home
        self._hosts: dict[str, LabHost] = {}

    @classmethod
    @contextmanager
    def open(cls, hosts: Sequence[str] = HOSTS, seed: int = 1) -> Iterator[Lab]:
        """Boot hosts with the given names, and remove them completely on exit."""
        home = Path(tempfile.mkdtemp(prefix="cml-", dir="/tmp"))
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.settimeout(REPLY_TIMEOUT_S)
        with ours:
            with theirs:
                outer = _start_ethernet_switch_process(theirs, seed, home)
            try:
                lab = cls(ours, outer.pid, home)
                for name in hosts:
                    lab.add_host(name)
                yield lab
            finally:
                node_logs.save(home)
                ours.close()
                _wait_or_kill(outer)
                shutil.rmtree(home, ignore_errors=True)

    @property
    def hosts(self) -> tuple[LabHost, ...]:
        """All hosts, running or not, in the order of their addresses."""
        return tuple(self._hosts.values())

    def host(self, name: str) -> LabHost:
        return self._hosts[name]

    def add_host(self, name: str) -> LabHost:
        """Add and boot a host with the next free address."""
        address = f"{NETWORK}.{len(self._hosts) + 1}"
        host = self._hosts[name] = LabHost(self, name, address, self._home / name)
        node_logs.watch(host.home)
        known = {"localhost": "127.0.0.1"} | {host.name: host.address for host in self.hosts}
        # Rewrite in place, because this inode is bind-mounted into every running host.
        lines = (f"{address} {name}\n" for name, address in known.items())
        (self._home / "hosts").write_text("".join(lines))
        host.power_on()
        return host

    def run_on_hosts_concurrently[T](
        self, task: Callable[[LabHost], T], hosts: Sequence[str] = ()
    ) -> list[T]:
        """Call `task` concurrently for the named hosts (default: all) and return the results."""
        chosen = [self.host(name) for name in hosts or self._hosts]
        with ThreadPoolExecutor(len(chosen)) as executor:
            return list(executor.map(task, chosen))

    def set_link_quality(
        self, one: str, other: str, quality: LinkQuality, *, one_way: bool = False
    ) -> None:
        """Set the link quality between two hosts, in both directions unless `one_way`."""
        for source, target in [(one, other)] if one_way else [(one, other), (other, one)]:
            self._send_switch_request(SetLinkQualityRequest(source, target, quality))

    def set_all_link_qualities(self, quality: LinkQuality) -> None:
        """Set the quality of every link."""
        for one in self._hosts:
            for other in self._hosts:
                if one != other:
                    self.set_link_quality(one, other, quality, one_way=True)

    def cut(self, one: str, other: str, *, one_way: bool = False) -> None:
        """Drop all frames from `one` to `other`, and in the reverse direction unless `one_way`."""
        self.set_link_quality(one, other, CUT, one_way=one_way)

    def isolate_host(self, host: str) -> None:
        """Isolate a host from all others. Its interface stays up."""
        for other in self._hosts:
            if other != host:
                self.cut(host, other)

    def set_blocked_inbound_ports(self, host: str, *ports: int) -> None:
        """Block inbound traffic to these TCP ports of a host. With no ports, unblock them all."""
        for other in self._hosts:
            if other != host:
                self.set_link_quality(other, host, LinkQuality(shut=ports), one_way=True)

    def restore_link(self, one: str, other: str) -> None:
        """Remove the faults from the link between two hosts."""
        self.set_link_quality(one, other, PERFECT)

    def restore_all_links(self) -> None:
        """Remove the faults from all links."""
        self._send_switch_request(RestoreAllLinksRequest())

    def frames(self, source: str, target: str) -> FrameCountsReply:
        """Return the counts of forwarded and dropped frames from `source` to `target`."""
        answer = self._send_switch_request(FrameCountsRequest(source, target))
        assert isinstance(answer, FrameCountsReply)
        return answer

    def boot(self, host: LabHost) -> int:
        """Create a host's namespaces and interface.

        Return its init PID in this process's namespace.
        """
        answer = self._send_switch_request(BootHostRequest(host.name, host.address))
        assert isinstance(answer, HostBootedReply)
        return _translate_pid_from_namespace(self._switch_pid, answer.pid)

    def power_off_host(self, host: LabHost) -> None:
        """Disconnect a host, then kill all its processes."""
        self._send_switch_request(PowerOffHostRequest(host.name))

    def _send_switch_request(self, request: SwitchRequest) -> SwitchReply:
        """Send a request to the switch and return the reply, once the request has taken effect.

        Raises:
            LabError: The request failed or the switch has exited.
        """
        with self._lock:
            self._control.send(msgspec.json.encode(request))
            packet = self._control.recv(PACKET_BYTES_MAX)
        if not packet:
            raise LabError("the switch has exited; see its output above")
        answer = decode_switch_reply(packet)
        if isinstance(answer, SwitchFailureReply):
            raise LabError(f"{request}: {answer.reason}")
        return answer


def _start_ethernet_switch_process(
    control: socket.socket, seed: int, home: Path
) -> subprocess.Popen[bytes]:
    arguments = (str(control.fileno()), str(seed), str(home))
    return subprocess.Popen(
        (*OWN_NAMESPACES, sys.executable, "-m", "tests.support.lab.switch", *arguments),
        stdin=subprocess.DEVNULL,
        pass_fds=[control.fileno()],
        env=get_env_without_certmesh_vars(),
        cwd=ROOT,
        # Keep Ctrl-C from reaching the switch, which exits when the tests close its socket.
        start_new_session=True,
    )


def _wait_or_kill(outer: subprocess.Popen[bytes]) -> None:
    try:
        outer.wait(CLOSE_S)
    except subprocess.TimeoutExpired:
        outer.kill()
        outer.wait()


def _translate_pid_from_namespace(ancestor: int, inner: int) -> int:
    """Translate a host's init PID from the switch's PID namespace to this process's.

    Raises:
        LabError: The switch has no such descendant.
    """
    waiting = [ancestor]
    while waiting:
        pid = waiting.pop()
        numbers = _read_namespace_pids(pid)
        # NSpid lists the PID in our namespace, the switch's, and the host's, where it is 1.
        if numbers[1:] == [inner, 1]:
            return pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text()
        waiting.extend(int(word) for word in children.split())
    raise LabError(f"the switch has no descendant with PID {inner}")


def _read_namespace_pids(pid: int) -> list[int]:
    status = Path(f"/proc/{pid}/status").read_text().splitlines()
    (line,) = (line for line in status if line.startswith("NSpid:"))
    return [int(word) for word in line.split()[1:]]
