"""Check that this node listens on its ports and is reachable at its advertised addresses."""

import contextlib
import errno
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import msgspec

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.cli.node.certificates import fetch_leaf_from_probe_target, read_leaf_summary
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.node.reload_plan import check_endpoint_can_be_bound
from broker.common import path_checks
from broker.common.errors import MeshError
from broker.common.host import container
from broker.common.host.addresses import detect_addresses, is_local_address
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings import advertised_addresses
from broker.common.settings.probe_target import TLSProbeTarget
from broker.common.text import abbreviate_list

PROC_TCP_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")
LISTENING = "0A"
"""Source: Linux, include/net/tcp_states.h: TCP_LISTEN is 10."""


class ListeningProcess(msgspec.Struct, frozen=True):
    """A process that owns a listening socket."""

    pid: int
    program: str

    @property
    def description(self) -> str:
        """The program name and PID, for display."""
        return f"{self.program} (pid {self.pid})"


def find_listening_processes(endpoint: str) -> tuple[ListeningProcess, ...]:
    """Return the processes listening on `endpoint`. Only root can see other users' processes."""
    sockets = {
        f"socket:[{inode}]"
        for inode in _iter_listening_socket_inodes(
            *advertised_addresses.split_host_and_port(endpoint)
        )
    }
    return tuple(_find_socket_owners(sockets)) if sockets else ()


def _iter_listening_socket_inodes(address: str, port: int) -> Iterator[str]:
    for table in PROC_TCP_TABLES:
        with contextlib.suppress(OSError):
            for line in Path(table).read_text(encoding="ascii").splitlines()[1:]:
                fields = line.split()
                hex_address, _, hex_port = fields[1].rpartition(":")
                if (
                    fields[3] == LISTENING
                    and int(hex_port, 16) == port
                    and conflicts_with_proc_net_address(address, hex_address)
                ):
                    yield fields[9]


def conflicts_with_proc_net_address(address: str, hex_address: str) -> bool:
    """Return whether `address` and an address from /proc/net/tcp conflict on the same port.

    Linux prints addresses as 32-bit words in host byte order (tcp4_seq_show, tcp6_seq_show).
    """
    raw = bytes.fromhex(hex_address)
    words = [raw[start : start + 4] for start in range(0, len(raw), 4)]
    if sys.byteorder == "little":
        words = [word[::-1] for word in words]
    try:
        theirs = ip_address(b"".join(words))
        ours = ip_address(address)
    except ValueError:
        return True  # a host name could resolve to that address
    both = [getattr(ip, "ipv4_mapped", None) or ip for ip in (ours, theirs)]
    return both[0] == both[1] or any(ip.is_unspecified for ip in both)


def _find_socket_owners(sockets: set[str]) -> Iterator[ListeningProcess]:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if any(_read_fd_link(entry) in sockets for entry in (process / "fd").iterdir()):
                program = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
                yield ListeningProcess(int(process.name), program)


def _read_fd_link(entry: Path) -> str:
    """Return the target of a /proc/PID/fd link, or an empty string if it was closed."""
    try:
        return str(entry.readlink())
    except OSError:
        return ""


NAME = "ports"
ADDRESSES = "addresses"
CONNECT_TIMEOUT_S = 2.0


class PortStatus(msgspec.Struct, frozen=True):
    """The state of one `[listen]` address.

    `problem` is the error from a test bind, or empty. `others` are listening processes that do not
    belong to this node.
    """

    key: str
    address: str
    is_open: bool
    others: tuple[ListeningProcess, ...] = ()
    problem: str = ""


def check_ports_and_addresses(node: DoctorContext) -> Iterator[Finding]:
    """Check every `[listen]` address and the addresses that this node advertises."""
    programs = node.supervised_programs
    own_pids = {program.pid for program in programs or ()}
    listen = node.settings.listen
    keys = ("enroll", "mesh", "dashboard", "dashboard_https", "metrics", "workers", "http", "check")
    ports = [
        _probe_port(key, endpoint, own_pids)
        for key in keys
        if (endpoint := getattr(listen, key)) and not endpoint.endswith(":0")
    ]
    # A node does not listen until it has a certificate.
    should_listen = (
        bool(programs)
        and node.live_certificate_dir is not None
        and path_checks.exists(node.live_certificate_dir)
    )
    yield from evaluate_ports(
        ports, should_listen=should_listen, ps_command=node.format_command("ps")
    )
    configured = node.settings.node.addresses
    if not configured and container.is_on_bridge_network():
        yield Finding(
            ADDRESSES, "warn", container.BRIDGE_NETWORK_WARNING, container.BRIDGE_NETWORK_HINT
        )
    external = [
        address
        for address in configured
        if address not in advertised_addresses.filter_ip_literals(configured)
        or not is_local_address(address)
    ]
    public = [endpoint for endpoint in (listen.enroll, listen.mesh) if endpoint]
    external_endpoints = [
        advertised_addresses.join_host_port(
            address, advertised_addresses.split_host_and_port(endpoint)[1]
        )
        for address in external
        for endpoint in public
    ]
    unreachable = [
        target
        for target in external_endpoints
        if should_listen
        and not is_serving_this_nodes_certificate(node.live_certificate_dir, target)
    ]
    yield from evaluate_external_addresses(external, unreachable, should_listen=should_listen)
    detected = detect_addresses()
    yield from evaluate_address_family(
        advertised_addresses.choose_advertised_addresses(
            configured, (listen.mesh, listen.enroll), detected
        ),
        detected,
    )


def evaluate_ports(
    ports: list[PortStatus], *, should_listen: bool, ps_command: Wording
) -> Iterator[Finding]:
    """Yield findings for ports that are closed, unusable or used by another program.

    `should_listen` means that the node is running and has a certificate, so its ports must be open.
    `ps_command` is the hint for a port that is closed.
    """
    healthy = []
    for port in ports:
        label = f"{port.address} ({port.key})"
        conflict_hint = f"stop that program, or change [listen] {port.key} in certmesh.toml"
        if port.others:
            yield Finding(
                NAME,
                "fail",
                f"{label} is in use by "
                f"{abbreviate_list(process.description for process in port.others)}",
                conflict_hint,
            )
        elif port.is_open and not should_listen:
            yield Finding(NAME, "fail", f"{label} is in use by another program", conflict_hint)
        elif port.problem:
            hint = f"change [listen] {port.key} in certmesh.toml"
            yield Finding(NAME, "fail", f"cannot listen on {label}: {port.problem}", hint)
        elif should_listen and not port.is_open:
            yield Finding(NAME, "fail", f"nothing is listening on {label}", ps_command)
        else:
            healthy.append(f"{port.address.rpartition(':')[2]} {port.key}")
    if healthy:
        yield Finding(NAME, "ok", f"{', '.join(healthy)}{'' if should_listen else ': free'}")


def evaluate_external_addresses(
    external: list[str], unreachable: list[str], *, should_listen: bool
) -> Iterator[Finding]:
    """Yield a finding for advertised addresses that are not assigned to this host.

    The `external` addresses are DNS names, or IP addresses that a router forwards. `unreachable`
    lists their `host:port` forms at which this node did not respond.
    """
    if unreachable:
        detail = (
            f"this host advertises {abbreviate_list(external)} but is unreachable at "
            f"{abbreviate_list(unreachable)}"
        )
        hint = (
            "forward these ports to this host, or remove [node] addresses from certmesh.toml; "
            "some routers forward only for other hosts, so also test from one"
        )
        yield Finding(ADDRESSES, "warn", detail, hint)
    elif external and should_listen:
        yield Finding(ADDRESSES, "ok", f"this host is reachable at {abbreviate_list(external)}")
    elif external:
        yield Finding(
            ADDRESSES,
            "skip",
            f"cannot test {abbreviate_list(external)} until the node is running",
        )


def evaluate_address_family(
    advertised: tuple[str, ...], detected: tuple[str, ...]
) -> Iterator[Finding]:
    """Yield a failure if the node listens only on IPv4 but the host has only IPv6 addresses."""
    if advertised or not detected:
        return
    detail = (
        "this host is unreachable: it listens only on IPv4, but its addresses are "
        f"{abbreviate_list(detected)}"
    )
    hint = Sentence(
        t'in certmesh.toml, set [listen] enroll = "[::]:7642" and mesh = "[::]:7643", then '
        t"run {Command('certmesh reload')}"
    )
    yield Finding(ADDRESSES, "fail", detail, hint)


def is_serving_this_nodes_certificate(live: Path | None, endpoint: str) -> bool:
    """Return whether the server at `endpoint` presents this node's certificate."""
    try:
        served = fetch_leaf_from_probe_target(
            TLSProbeTarget("tcp", *advertised_addresses.split_host_and_port(endpoint)),
            "",
            CONNECT_TIMEOUT_S,
        )
        return live is not None and served.serial == read_leaf_summary(live / "cert.pem").serial
    except MeshError, OSError:
        return False


def _probe_port(key: str, endpoint: str, own_pids: set[int]) -> PortStatus:
    if accepts_tcp_connections(endpoint):
        others = tuple(
            process
            for process in find_listening_processes(endpoint)
            if own_pids.isdisjoint({process.pid})
        )
        return PortStatus(key, endpoint, is_open=True, others=others)
    try:
        check_endpoint_can_be_bound(endpoint)
    except OSError as error:
        if error.errno != errno.EACCES:
            return PortStatus(key, endpoint, is_open=False, problem=error.strerror or str(error))
    return PortStatus(key, endpoint, is_open=False)
