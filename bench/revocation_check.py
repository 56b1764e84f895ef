"""Benchmark the revocation check: its throughput, and the time that it adds behind Caddy."""

import contextlib
import re
import socket
import ssl
import statistics
import time
from pathlib import Path

from bench.https_load_generator import HTTPSClient, measure_requests_per_s
from bench.loopback_nodes import (
    BenchNode,
    running_single_node_mesh,
    wait_until,
)
from bench.report import BenchmarkResult, summarize_samples
from tests.support.revocation.clients import encode_header
from tests.support.services import proxies
from tests.support.services.third_party_programs import DOWNLOAD_DIR

CHECK_PORT = 14749
CHECKED_PORT = 14750
PLAIN_PORT = 14751
ROUNDS = 5
CONNECTIONS = 8
CHECKS = 250
REQUESTS = 200


class CheckClient(HTTPSClient):
    """A proxy's plain connection to the check. The body of a request is its certificate header."""

    def send(self, path: str, body: bytes) -> None:
        head = f"GET {path} HTTP/1.1\r\nHost: a\r\nX-Client-Cert: ".encode()
        self.tls_socket.sendall(head + body + b"\r\n\r\n")


def measure() -> list[BenchmarkResult]:
    """Measure cached checks per second, and a request through Caddy with and without the check."""
    if not (DOWNLOAD_DIR / "usr/bin/caddy").exists():
        raise RuntimeError("Caddy is missing; run: make services")
    with running_single_node_mesh() as node:
        directory = node.paths.home / "site"
        node.certmesh("cert", "add", "photos", "--name", proxies.SITE, "--to", str(directory))
        options = ("--listen", str(CHECK_PORT), "--site", f"{proxies.SITE}:{CHECKED_PORT}")
        site = node.certmesh(
            "trust", "check", "--enable", "--for", "caddy", "--allow", "everyone", *options
        )
        rates = _measure_checks_per_s(node)
        added_ms = _measure_added_ms(node, site["configuration"], directory)
    return [
        summarize_samples("checks_per_s", rates, "/s"),
        summarize_samples("check_added", added_ms, "ms", at_most=2),
    ]


def _measure_checks_per_s(node: BenchNode) -> list[float]:
    leaf = (node.paths.certificates / node.name / "live/cert.pem").read_text()
    header = encode_header("caddy", ssl.PEM_cert_to_DER_cert(leaf)).encode()
    with contextlib.ExitStack() as stack:
        clients = [
            CheckClient(
                stack.enter_context(socket.create_connection(("127.0.0.1", CHECK_PORT), 10))
            )
            for _ in range(CONNECTIONS)
        ]

        def is_ready() -> bool:
            clients[0].send("/check", header)
            return b" 200 " in clients[0].tls_socket.recv(4096)

        wait_until(is_ready, "the check's CRL")
        bodies = [[header] * CHECKS] * CONNECTIONS
        return [measure_requests_per_s(clients, "/check", bodies) for _ in range(ROUNDS)]


def _measure_added_ms(node: BenchNode, site: str, directory: Path) -> list[float]:
    """Alternate between two sites that differ only in the check, and that Caddy answers itself."""
    checked = re.sub(r"(?s)reverse_proxy .*?\n\t}", "respond ok", site)
    checked = checked.replace(proxies.SITE_DIRECTORY, str(directory))
    plain = re.sub(r"(?s)\tforward_auth .*? 502\n\t}\n", "", checked)
    plain = plain.replace(str(CHECKED_PORT), str(PLAIN_PORT))
    live = node.paths.certificates / node.name / "live"
    identity = node.paths.home / "client.pem"
    identity.write_bytes((live / "key.pem").read_bytes() + (live / "fullchain.pem").read_bytes())
    with (
        proxies.running_proxy("caddy", checked + plain, CHECKED_PORT, node.paths.home),
        proxies.Browser(CHECKED_PORT, directory / "ca.pem", identity) as with_check,
        proxies.Browser(PLAIN_PORT, directory / "ca.pem", identity) as without_check,
    ):
        added_ms = []
        for _ in range(ROUNDS):
            pairs = [(_time_ms(with_check), _time_ms(without_check)) for _ in range(REQUESTS)]
            slow_ms, fast_ms = map(statistics.median, zip(*pairs, strict=True))
            added_ms.append(slow_ms - fast_ms)
        return added_ms


def _time_ms(browser: proxies.Browser) -> float:
    began = time.perf_counter()
    if (answer := browser.get()) != "ok":
        raise RuntimeError(f"Caddy answered {answer}")
    return (time.perf_counter() - began) * 1000
