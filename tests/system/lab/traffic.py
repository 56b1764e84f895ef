"""Generate test traffic between lab hosts: `python -m tests.system.lab.traffic COMMAND ...`.

All hosts share one clock, so a datagram's timestamp gives its one-way latency. Listening commands
print `ready` first and one JSON line at the end.
"""

import ipaddress
import json
import select
import socket
import sys
from collections.abc import Callable

from broker.common.clock import boottime_ms

QUIET_S = 0.3
"""After the sender has finished, stop waiting when nothing arrives for this long."""

TIMEOUT_S = 20.0
CHUNK = b"x" * 65_536


def collect_datagrams(address: str, port: int) -> list[tuple[int, int]]:
    """Return (number, latency) for each datagram until stdin closes and traffic stops.

    Stdin gives the number of datagrams to wait for, however late they are. If `address` is a
    multicast group, it is joined.
    """
    found: list[tuple[int, int]] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_000_000)
        sock.bind((address, port))
        if ipaddress.ip_address(address).is_multicast:
            group = socket.inet_aton(address) + bytes(4)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
        print_line("ready")
        waiting, expected = [sock, sys.stdin], sys.maxsize
        while ready := select.select(
            waiting, [], [], TIMEOUT_S if len(found) < expected else QUIET_S
        )[0]:
            if sock in ready:
                number, sent_ms = json.loads(sock.recv(2048))
                found.append((number, boottime_ms() - sent_ms))
            else:
                expected = int(sys.stdin.read())
                waiting.remove(sys.stdin)
    return found


def send(address: str, port: int, number: int) -> None:
    """Send numbered datagrams in small bursts, so that no queue overflows."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for index in range(number):
            sock.sendto(json.dumps((index, boottime_ms())).encode(), (address, port))
            if index % 50 == 49:
                select.select([], [], [], 0.005)


def receive_tcp_stream_and_count_bytes(address: str, port: int) -> int:
    """Accept one connection, read until EOF, and send back and return the byte count."""
    with socket.create_server((address, port)) as listener:
        listener.settimeout(TIMEOUT_S)
        print_line("ready")
        peer, _ = listener.accept()
        with peer:
            total = sum(map(len, iter(lambda: peer.recv(len(CHUNK)), b"")))
            peer.sendall(b"%d" % total)
    return total


def measure_tcp_send_throughput(address: str, port: int, size_bytes: int) -> float:
    """Send bytes over one connection and return the confirmed throughput in bytes per second."""
    began_ms = boottime_ms()
    with socket.create_connection((address, port), TIMEOUT_S) as peer:
        for _ in range(size_bytes // len(CHUNK)):
            peer.sendall(CHUNK)
        peer.shutdown(socket.SHUT_WR)
        total = int(peer.recv(64))
    return total * 1000 / (boottime_ms() - began_ms)


def connect_and_report_peer_state(address: str, port: int) -> str:
    """Connect, wait for stdin to close, and report the state of the connection.

    Return "closed" if the peer closed it, or "silence" if nothing arrived.
    """
    with socket.create_connection((address, port), TIMEOUT_S) as peer:
        print_line("ready")
        sys.stdin.read()
        return "closed" if select.select([peer], [], [], QUIET_S)[0] else "silence"


COMMANDS: dict[str, Callable[..., object]] = {
    "collect": collect_datagrams,
    "send": send,
    "receive-stream": receive_tcp_stream_and_count_bytes,
    "send-stream": measure_tcp_send_throughput,
    "connect": connect_and_report_peer_state,
}


def print_line(line: str) -> None:
    """Print a line for the controlling test."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> int:
    """Run the command given on the command line, converting numeric arguments."""
    command, address, *numbers = sys.argv[1:]
    print_line(json.dumps(COMMANDS[command](address, *map(int, numbers))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
