"""A minimal DNS server for lab tests: `python -m tests.system.lab.name_server FILE`.

Each line of FILE is a name, a record type and a value. The file is reread for every query, so an
ACME client can add records. Prints `ready` once listening, and exits when standard input closes.
"""

import select
import socket
import sys
from pathlib import Path

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

PORT = 53
TTL_S = 1
DATAGRAM_BYTES = 4096


def build_dns_response(question: bytes, records: str) -> bytes:
    """Return the response to a DNS query. A name without records gets NXDOMAIN."""
    query = dns.message.from_wire(question)
    answer = dns.message.make_response(query)
    answer.flags |= dns.flags.AA | dns.flags.RA
    (wanted,) = query.question
    lines = [line.split(None, 2) for line in records.splitlines()]
    named = [line for line in lines if dns.name.from_text(line[0]) == wanted.name]
    values = [value for _, kind, value in named if kind == dns.rdatatype.to_text(wanted.rdtype)]
    if values:
        answer.answer.append(
            dns.rrset.from_text(wanted.name, TTL_S, "IN", wanted.rdtype.name, *values)
        )
    elif not named:
        answer.set_rcode(dns.rcode.NXDOMAIN)
    return answer.to_wire()


def main() -> int:
    """Serve until standard input closes."""
    (records_file,) = map(Path, sys.argv[1:])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("0.0.0.0", PORT))  # noqa: S104 (inside a lab network namespace)
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        while True:
            readable, _, _ = select.select([sock, sys.stdin], [], [])
            if sys.stdin in readable:
                return 0
            question, source = sock.recvfrom(DATAGRAM_BYTES)
            sock.sendto(build_dns_response(question, records_file.read_text()), source)


if __name__ == "__main__":
    sys.exit(main())
