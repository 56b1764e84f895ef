"""Change the number of gateway and renewal processes while a node is running."""

import json
import os
import signal
import socket
import ssl
from collections.abc import Iterator

import pytest

from broker.cli.demo.tls import NonReconnectingTLSConnection, TLSEndpoint, fetch_served_serial
from tests.support.faults.real_node import RealNode
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

PORT = reserve_ports()
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture
def running_node() -> Iterator[RealNode]:
    """A running node."""
    node = RealNode.create(PORT)
    try:
        node.certmesh("up")
        eventually(node.is_status_ok)
        yield node
    finally:
        node.stop_and_delete()


def set_worker_counts(node: RealNode, text: str) -> None:
    """Replace the `[pool]` section of certmesh.toml with `text` and apply it."""
    settings = node.home / "certmesh.toml"
    kept = settings.read_text().partition("\n[pool]\n")[0]
    settings.write_text(f"{kept}\n[pool]\n{text}\n")
    node.certmesh("up")


def handshake_succeeds(port: int) -> bool:
    """Return whether a TLS handshake on `port` succeeds."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 2) as plain,
            context.wrap_socket(plain) as secured,
        ):
            return secured.getpeercert(binary_form=True) is not None
    except OSError:
        return False


def test_worker_counts_change_without_restarting_the_broker(running_node: RealNode) -> None:
    before = running_node.get_program_pids()
    set_worker_counts(running_node, "gateway = 2\nrenewal = 3")
    wanted = {"gateway-0", "gateway-1", "renewal-0", "renewal-1", "renewal-2"}
    eventually(lambda: wanted <= set(running_node.get_program_pids()))
    eventually(running_node.is_status_ok)
    after = running_node.get_program_pids()
    assert after["broker"] == before["broker"]
    assert after["heartbeat"] == before["heartbeat"]
    lines = running_node.certmesh("ps")["workers"]
    ready = {line["instance"] for line in lines if line["liveness"] == "ready"}
    assert wanted <= ready

    os.kill(after["gateway-0"], signal.SIGKILL)
    assert all(eventually(lambda: handshake_succeeds(PORT)) for _ in range(20))
    eventually(
        lambda: running_node.get_program_pids().get("gateway-0", 0) not in {0, after["gateway-0"]}
    )

    set_worker_counts(running_node, "gateway = 1\nrenewal = 1")
    eventually(lambda: {"gateway", "renewal-0"} <= set(running_node.get_program_pids()))
    assert not {"gateway-1", "renewal-1"} & set(running_node.get_program_pids())
    eventually(running_node.is_status_ok)
    assert running_node.get_program_pids()["broker"] == before["broker"]


def make_node_tls_context(node: RealNode) -> ssl.SSLContext:
    """Return a TLS client context that uses the node's own certificate."""
    live = (node.home / "certs" / "atlas" / "live").resolve()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(live / "chain.pem")
    context.load_cert_chain(live / "fullchain.pem", live / "key.pem")
    return context


def get_node_tls_endpoint(node: RealNode, port: int) -> TLSEndpoint:
    """Return the node's TLS endpoint on `port`, with the server name from its certificate."""
    membership = json.loads((node.home / "membership.json").read_bytes())
    return TLSEndpoint("127.0.0.1", port, membership["server_name"])


def test_all_gateways_serve_renewed_certificate_without_dropping_connections(
    running_node: RealNode,
) -> None:
    set_worker_counts(running_node, "gateway = 2")
    eventually(running_node.is_status_ok)
    endpoints = [
        get_node_tls_endpoint(running_node, PORT),
        get_node_tls_endpoint(running_node, PORT + 1),
    ]
    context = make_node_tls_context(running_node)
    kept = [
        NonReconnectingTLSConnection(endpoint, context) for endpoint in endpoints for _ in range(8)
    ]
    for connection in kept:
        connection.connect()
        assert connection.get("/healthz")[0] == 200
    before = {fetch_served_serial(endpoint, context) for endpoint in endpoints}
    assert len(before) == 1
    running_node.certmesh("cert", "renew")

    def serves_new_serial() -> bool:
        # Either gateway may accept a connection, so require the new serial on twelve in a row.
        seen = {
            fetch_served_serial(endpoint, make_node_tls_context(running_node))
            for endpoint in endpoints
            for _ in range(6)
        }
        return len(seen) == 1 and not seen & before

    eventually(serves_new_serial)
    for connection in kept:
        assert connection.get("/healthz")[0] == 200
        connection.close()
