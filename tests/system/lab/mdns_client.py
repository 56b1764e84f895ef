"""Clients for the lab: `ask NAME TYPE GROUP` as Android does, and `watch NAME` for goodbyes."""

import contextlib
import socket
import sys
from ipaddress import ip_address

from zeroconf import DNSAddress, DNSIncoming, DNSOutgoing, DNSQuestion


def ask(name, kind, group):
    """Send a one-shot query, and print the answers."""
    query = DNSOutgoing(0, multicast=False, id_=77)
    query.add_question(DNSQuestion(f"{name}.", int(kind), 1))
    family, *_, target = socket.getaddrinfo(group, 5353)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as sock, contextlib.suppress(TimeoutError):
        sock.settimeout(1)
        sock.sendto(query.packets()[0], target)
        reply = DNSIncoming(sock.recv(9000))
        assert (reply.id, len(reply.questions)) == (77, 1)
        for one in reply.answers()[: reply.num_answers]:
            sys.stdout.write(
                f"{ip_address(one.address) if isinstance(one, DNSAddress) else 'none'} "
            )


def watch(name, log):
    """Append a line to `log` for each goodbye."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, open(log, "a", 1) as file:  # noqa: PTH123
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("224.0.0.251", 5353))
        membership = socket.inet_aton("224.0.0.251") + bytes(4)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        while True:
            packet, (sender, _) = sock.recvfrom(9000)
            if any((r.name, r.ttl) == (f"{name}.", 0) for r in DNSIncoming(packet).answers()):
                file.write(f"{sender}\n")


if __name__ == "__main__":
    {"ask": ask, "watch": watch}[sys.argv[1]](*sys.argv[2:])
