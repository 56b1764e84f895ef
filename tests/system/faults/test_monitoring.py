"""Health checks, metrics, service discovery and logs of a real node."""

import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import requests

from broker.common.runtime.log_events import EventName
from broker.wire.monitoring.metrics import Metric
from tests.support.faults.real_node import RealNode
from tests.support.metrics_helpers import Samples, get_metric_value, parse_prometheus_samples
from tests.support.polling import PATIENCE_S, eventually
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import find_program_or_skip_test

pytestmark = [pytest.mark.mesh]

PORT = reserve_ports()
METRICS, DASHBOARD = PORT + 2, PORT + 3
URL = f"http://127.0.0.1:{METRICS}"


@pytest.fixture(scope="module")
def running_node() -> Iterator[RealNode]:
    """A healthy single node with all listeners enabled."""
    node = RealNode.create(
        PORT,
        f'listen.metrics="127.0.0.1:{METRICS}"',
        f'listen.dashboard="127.0.0.1:{DASHBOARD}"',
    )
    try:
        node.certmesh("up")
        eventually(node.is_status_ok, within_s=60)
        yield node
    finally:
        node.stop_and_delete()


def scrape_metrics() -> Samples:
    """Fetch and parse `/metrics`."""
    return parse_prometheus_samples(requests.get(f"{URL}/metrics", timeout=PATIENCE_S).text)


def make_http_connection(port: int) -> http.client.HTTPConnection:
    return http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)


def open_unix_http_connection(path: Path) -> http.client.HTTPConnection:
    sock = socket.socket(socket.AF_UNIX)
    sock.connect(str(path))
    connection = http.client.HTTPConnection("localhost")
    connection.sock = sock
    return connection


def make_https_connection(
    node: RealNode, port: int, *, as_member: bool
) -> http.client.HTTPSConnection:
    """Connect to a gateway listener over TLS, optionally with the node's client certificate."""
    live = node.home / "certs" / node.name / "live"
    context = ssl.create_default_context(cafile=str(node.home / "trust" / "ca.pem"))
    context.check_hostname = False
    if as_member:
        context.load_cert_chain(live / "fullchain.pem", live / "key.pem")
    return http.client.HTTPSConnection("127.0.0.1", port, timeout=PATIENCE_S, context=context)


LISTENERS: dict[str, Callable[[RealNode], http.client.HTTPConnection]] = {
    "enroll": lambda pool: make_https_connection(pool, PORT, as_member=False),
    "mesh": lambda pool: make_https_connection(pool, PORT + 1, as_member=True),
    "dashboard": lambda _pool: make_http_connection(DASHBOARD),
    "metrics": lambda _pool: make_http_connection(METRICS),
    "local": lambda pool: open_unix_http_connection(pool.home / "run" / "api.sock"),
}


@pytest.mark.parametrize("listener", LISTENERS)
def test_every_listener_serves_health_checks_without_authentication(
    running_node: RealNode, listener: str
) -> None:
    """Load balancers have no credentials, so the response must reveal only the health state."""
    connection = LISTENERS[listener](running_node)
    for path in ("/healthz", "/readyz", "/readyz?role=primary"):
        for method in ("GET", "HEAD"):
            connection.request(method, path)
            answer = connection.getresponse()
            body = answer.read()
            assert answer.status == 200, (path, body)
            assert bool(body) == (method == "GET")
            if body:
                assert set(json.loads(body)) <= {"kind", "status", "reason"}
    connection.close()


def test_metrics_report_every_process_as_up_and_working(running_node: RealNode) -> None:

    def scrape_all_workers() -> Samples:
        numbers = scrape_metrics()
        rounds = Metric.WORKER_ITERATION_DURATION_SECONDS
        for program in running_node.get_program_pids():
            assert get_metric_value(numbers, Metric.WORKER_UP, worker=program) == 1, program
            assert program == "broker" or get_metric_value(numbers, rounds, worker=program), program
        return numbers

    numbers = eventually(scrape_all_workers)
    assert get_metric_value(numbers, Metric.IS_PRIMARY) == 1
    assert get_metric_value(numbers, Metric.CERTIFICATE_SERVED_MATCH, host=running_node.name) == 1
    assert get_metric_value(numbers, Metric.RENEWALS_TOTAL, result="ok") == 1


def test_metrics_pass_promtool_check(running_node: RealNode) -> None:
    assert running_node.get_program_pids()
    text = requests.get(f"{URL}/metrics", timeout=PATIENCE_S).content
    command = [find_program_or_skip_test("promtool"), "check", "metrics"]
    done = subprocess.run(command, input=text, capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


def test_service_discovery_lists_members_in_prometheus_format(running_node: RealNode) -> None:
    token = running_node.certmesh("token", "create", "prometheus", "--scope", "read")["token"]
    url = f"http://127.0.0.1:{DASHBOARD}/v1/sd"
    assert requests.get(url, timeout=PATIENCE_S).status_code == 401
    headers = {"Authorization": f"Bearer {token}"}
    (group,) = requests.get(
        url, params={"port": "9100"}, headers=headers, timeout=PATIENCE_S
    ).json()
    assert group["targets"] == ["127.0.0.1:9100"]
    labels = group["labels"]
    assert (labels["__meta_certmesh_host"], labels["__meta_certmesh_role"]) == (
        running_node.name,
        "primary",
    )
    assert int(labels["__meta_certmesh_not_after"]) > int(labels["__meta_certmesh_renew_at"])


def test_every_log_line_uses_a_known_event_name(running_node: RealNode) -> None:
    """Log collectors match on event names, so every name must be a known one."""
    lines: list[dict[str, Any]] = []
    for program in running_node.get_program_pids():
        lines += [
            json.loads(line) for line in running_node.log(program).splitlines() if line[:1] == "{"
        ]
    names = {line["event"] for line in lines}
    assert {"process.started", "certificate.installed", "listener.opened"} <= names
    assert names <= {event.value for event in EventName}


def test_counters_survive_console_restart_and_reset_on_broker_restart(
    running_node: RealNode,
) -> None:
    before = get_metric_value(scrape_metrics(), Metric.RENEWALS_TOTAL, result="ok")
    assert before

    def renewal_count_equals(count: float) -> Callable[[], bool]:
        def check() -> bool:
            try:
                return (
                    get_metric_value(scrape_metrics(), Metric.RENEWALS_TOTAL, result="ok") == count
                )
            except requests.ConnectionError:
                return False

        return check

    os.kill(running_node.get_program_pids()["console"], signal.SIGKILL)
    eventually(renewal_count_equals(before), within_s=40)
    os.kill(running_node.get_program_pids()["broker"], signal.SIGKILL)
    eventually(renewal_count_equals(0), within_s=40)
