"""Compare a check against full lists of people with the last release's check of one label."""

import contextlib
import socket
from collections.abc import Iterator

from bench import baseline
from bench.https_load_generator import measure_requests_per_s
from bench.loopback_nodes import (
    BenchNode,
    require_reply_type,
    running_primary_and_member,
    wait_until,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.revocation_check import CHECK_PORT, CHECKS, CONNECTIONS, CheckClient
from broker.wire.certificates import guests
from broker.wire.people.sites import SiteListStarted, StartSiteList
from tests.support.mesh.in_process_broker import make_csr
from tests.support.revocation.clients import encode_header

PEOPLE = tuple(f"person-{number}" for number in range(100))
SITES = tuple(f"site-{number}" for number in range(20))
ROUNDS = 21


def compare() -> list[BenchmarkResult]:
    """Alternate short rounds, so that other load slows both releases alike."""
    new_python, old_python = baseline.get_pythons()
    with (
        running_primary_and_member(members=(), python=old_python, network="10.99.1") as (old,),
        running_primary_and_member(members=(), python=new_python, network="10.99.0") as (new,),
    ):
        old_headers = _make_devices(old)
        new_headers = _make_devices(new)
        _fill_lists(new)
        old_path = "/check/caddy/person-0"
        new_path = f"/check/caddy/site:{SITES[-1]}"
        with (
            _connect(old, old_path, old_headers[0]) as old_clients,
            _connect(new, new_path, new_headers[0]) as new_clients,
        ):
            old_bodies = [[old_headers[0]] * CHECKS] * CONNECTIONS
            new_bodies = [(new_headers * CHECKS)[:CHECKS]] * CONNECTIONS
            ratios = [
                measure_requests_per_s(old_clients, old_path, old_bodies)
                / measure_requests_per_s(new_clients, new_path, new_bodies)
                for _ in range(ROUNDS)
            ]
    return [summarize_samples("list_check_ratio", ratios, "", at_most=1.1)]


def _make_devices(node: BenchNode) -> list[bytes]:
    """Give each person a device, and return the header that a proxy would send for each."""
    headers = []
    with contextlib.closing(node.client()) as client:
        for name in PEOPLE:
            request = guests.IssueGuestCertificate(
                name, make_csr(name), use="client", person=name, operator="bench"
            )
            answer = require_reply_type(client.ask(request), guests.GuestCertificateIssued)
            headers.append(encode_header("caddy", answer.issued.leaf).encode())
    return headers


def _fill_lists(node: BenchNode) -> None:
    with contextlib.closing(node.client()) as client:
        for site in SITES:
            names = (f"{site}.home.arpa",)
            service = guests.AuthorizeServiceCertificate(
                label=site, host=node.name, names=names, operator="bench"
            )
            require_reply_type(client.ask(service), guests.GuestView)
            require_reply_type(client.ask(StartSiteList(names=PEOPLE, label=site)), SiteListStarted)


@contextlib.contextmanager
def _connect(node: BenchNode, path: str, header: bytes) -> Iterator[list[CheckClient]]:
    node.certmesh("trust", "check", "--enable", "--listen", f"{node.address}:{CHECK_PORT}")
    with contextlib.ExitStack() as stack:
        clients = [
            CheckClient(
                stack.enter_context(socket.create_connection((node.address, CHECK_PORT), 10))
            )
            for _ in range(CONNECTIONS)
        ]

        def is_ready() -> bool:
            clients[0].send(path, header)
            return b" 200 " in clients[0].tls_socket.recv(4096)

        wait_until(is_ready, "the check's data")
        yield clients
