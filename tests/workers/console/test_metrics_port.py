"""Tests for worker metrics, their delivery to the broker and the Prometheus endpoint."""

import errno
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests
from msgspec.structs import replace

from broker.common.errors import RevokedError, SettingsError
from broker.common.runtime.metrics import LABEL_LENGTH_MAX, OTHER, SERIES_MAX, MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.hosts.roster import WhoAmI, WhoAmIAnswer
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricSample, MetricsView
from broker.wire.processes.liveness import WorkerHeartbeat
from tests.support.metrics_helpers import (
    Samples,
    asserts_metrics_change,
    find_changed_metrics,
    find_tested_metrics,
    get_metric_value,
    parse_prometheus_samples,
)
from tests.support.polling import FOREVER_MS, PATIENCE_S, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_loop import FakeWorkerLoop
from tests.support.workers.gateway_harness import GatewayHarness
from tests.support.workers.hook_helpers import write_executable_shell_script
from tests.support.workers.server_harness import (
    EventLoopThread,
    get_listening_port,
    is_tls_client_rejected,
    open_https_client,
)
from tests.workers.console.live_console import running_console_with_broker
from workers.console.prometheus_collector import render_prometheus_text
from workers.console.service import ConsoleService
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.hookset import HookSet
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import explain_listen_error
from workers.shared.loop import run_worker_loop

BeforeAndAfter = tuple[Samples, Samples]
NOTHING: Samples = {}


def render_and_parse_samples(*readings: MetricSample) -> Samples:
    """Render metric samples for Prometheus and return the parsed result."""
    return parse_prometheus_samples(render_prometheus_text(MetricsView(readings)).decode())


def reject_as_revoked(_request: WhoAmI) -> WhoAmIAnswer:
    """A stub handler that rejects the caller as revoked."""
    raise RevokedError("nas was revoked")


def collect_heartbeat_metrics(broker: StubBroker, last: Metric) -> Samples:
    """Return the metrics from all worker heartbeats so far, asserting that `last` is among them."""
    total = MetricsRecorder()
    for beat in broker.received_requests(WorkerHeartbeat):
        total.merge_samples(beat.readings)
    found = render_and_parse_samples(*total.read())
    assert last.prometheus_name in found
    return found


@asserts_metrics_change(
    Metric.HTTP_REQUEST_DURATION_SECONDS,
    Metric.AUTH_FAILURES_TOTAL,
    Metric.TLS_HANDSHAKE_FAILURES_TOTAL,
)
def test_server_counts_requests_auth_failures_and_handshake_failures(
    paths: Paths, settings: Settings
) -> BeforeAndAfter:
    """Unknown paths share one route label, so clients cannot create new series."""
    with (
        StubBroker(paths, {WhoAmI: reject_as_revoked}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as house,
    ):
        harness = GatewayHarness(paths, settings, house, broker)
        harness.open()
        with open_https_client(harness.mesh_port, harness.make_member_tls_context()) as client:
            assert client.ask("GET", "/v1/whoami").status == 403
            assert client.ask("GET", "/v1/made-up").status == 404
        assert is_tls_client_rejected(harness.mesh_port, harness.make_anonymous_tls_context())
        after = eventually(
            lambda: collect_heartbeat_metrics(broker, Metric.TLS_HANDSHAKE_FAILURES_TOTAL)
        )
        assert after is not None
    http, mesh = Metric.HTTP_REQUEST_DURATION_SECONDS, {"listener": "mesh", "method": "GET"}
    assert get_metric_value(after, http, **mesh, route="/v1/whoami", status="403") == 1
    assert get_metric_value(after, http, **mesh, route=OTHER, status="404") == 1
    assert (
        get_metric_value(after, Metric.AUTH_FAILURES_TOTAL, listener="mesh", reason="revoked") == 1
    )
    return NOTHING, after


@asserts_metrics_change(Metric.HOOK_RUNS_TOTAL, Metric.HOOK_DURATION_SECONDS)
def test_hook_runs_are_counted_by_result(paths: Paths, settings: Settings) -> BeforeAndAfter:
    write_executable_shell_script(paths.home / "hooks.d" / "deploy", "exit 3", "reload")
    meter = MetricsRecorder()
    HookSet(paths, settings, BlockingHookWaiter(), meter).run(
        "deploy", "renewed", {"CERTMESH_SERIAL": ""}
    )
    after = render_and_parse_samples(*meter.read())
    assert (
        get_metric_value(after, Metric.HOOK_RUNS_TOTAL, hook="deploy/reload", result="failed") == 1
    )
    return NOTHING, after


@asserts_metrics_change(Metric.WORKER_ITERATION_DURATION_SECONDS)
def test_iteration_duration_is_sent_with_the_next_worker_heartbeat(
    paths: Paths, settings: Settings
) -> BeforeAndAfter:
    with StubBroker(paths) as broker:
        run_worker_loop(FakeWorkerLoop(), settings, paths, once=True)
        readings = eventually(
            lambda: [
                one for beat in broker.received_requests(WorkerHeartbeat) for one in beat.readings
            ]
        )
    return NOTHING, render_and_parse_samples(*readings)


@pytest.mark.long
@asserts_metrics_change(Metric.BROKER_TURN_DURATION_SECONDS)
def test_metrics_port_serves_broker_and_console_metrics(home: Path) -> BeforeAndAfter:
    with running_console_with_broker(home) as live:
        url = f"{live.metrics}/metrics"

        def scrape_metrics_endpoint() -> requests.Response:
            return requests.get(url, timeout=PATIENCE_S)

        first = scrape_metrics_endpoint()
        assert first.status_code == 200
        assert first.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
        assert requests.head(url, timeout=PATIENCE_S).status_code == 200
        before = parse_prometheus_samples(first.text)
        assert get_metric_value(before, Metric.WORKER_UP, worker="broker") == 1

        def scrape_if_metrics_changed() -> Samples | None:
            after = parse_prometheus_samples(scrape_metrics_endpoint().text)
            turns = find_changed_metrics(before, after) & {Metric.BROKER_TURN_DURATION_SECONDS}
            own = {"listener": "metrics", "route": "/metrics", "method": "GET", "status": "200"}
            seen = get_metric_value(after, Metric.HTTP_REQUEST_DURATION_SECONDS, **own)
            return after if turns and seen else None

        requests.post(f"{live.local}/v1/invites", json={"host": "nas"}, timeout=PATIENCE_S)
        after = eventually(scrape_if_metrics_changed)
        assert after is not None
        return before, after


def test_every_metric_has_a_test_that_changes_it() -> None:
    assert set(Metric) - find_tested_metrics() == {
        Metric.BUILD_INFO
    }  # constant while the process runs


@pytest.fixture
def loop_thread(paths: Paths) -> Iterator[EventLoopThread]:
    """A worker harness for a console without a broker."""
    with EventLoopThread(paths, Service.CONSOLE) as found:
        yield found


def open_console_with_metrics_port(
    house: EventLoopThread, paths: Paths, settings: Settings, address: str
) -> ConsoleService:
    """Open a console whose metrics port listens on `address`."""
    chosen = replace(settings, listen=replace(settings.listen, metrics=address))
    console = house.create_listeners(
        lambda asker: ConsoleService(chosen, paths, asker, HTTPServerLimits())
    )
    house.open_or_reload_listeners(console)
    return console


@pytest.mark.long
def test_scrape_without_a_broker_reports_broker_down_and_build_info(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    console = open_console_with_metrics_port(loop_thread, paths, settings, "127.0.0.1:0")
    response = requests.get(
        f"http://127.0.0.1:{get_listening_port(console.metrics.server)}/metrics", timeout=10
    )
    numbers = parse_prometheus_samples(response.text)
    assert response.status_code == 200
    assert get_metric_value(numbers, Metric.WORKER_UP, worker="broker") == 0
    assert numbers.keys() == {Metric.WORKER_UP.prometheus_name, Metric.BUILD_INFO.prometheus_name}


@pytest.mark.long
def test_loopback_metrics_port_rejects_a_foreign_host_header(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    """Checking the Host header prevents DNS rebinding attacks."""
    console = open_console_with_metrics_port(loop_thread, paths, settings, "127.0.0.1:0")
    url = f"http://127.0.0.1:{get_listening_port(console.metrics.server)}/metrics"
    assert (
        requests.get(url, headers={"Host": "evil.example"}, timeout=PATIENCE_S).status_code == 403
    )
    assert (
        requests.get(url, headers={"Host": "localhost:7644"}, timeout=PATIENCE_S).status_code == 200
    )


def test_loopback_metrics_port_answers_a_health_check_without_a_host_header(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    console = open_console_with_metrics_port(loop_thread, paths, settings, "127.0.0.1:0")
    address = ("127.0.0.1", get_listening_port(console.metrics.server))
    with socket.create_connection(address, 10) as haproxy:
        haproxy.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert haproxy.recv(4096).split()[1] == b"200"


@pytest.mark.long
def test_non_loopback_metrics_port_accepts_any_host_header(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    console = open_console_with_metrics_port(loop_thread, paths, settings, "0.0.0.0:0")
    url = f"http://127.0.0.1:{get_listening_port(console.metrics.server)}/metrics"
    assert (
        requests.get(url, headers={"Host": "atlas.lan:7644"}, timeout=PATIENCE_S).status_code == 200
    )


def test_repeated_scrapes_use_a_cached_broker_reply(
    paths: Paths, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.console.metrics.CACHE_MS", FOREVER_MS)
    view = MetricsView((MetricSample(Metric.TERM.name, (), 7),))
    with (
        StubBroker(paths, {GetMetrics: lambda _request: view}) as broker,
        EventLoopThread(paths, Service.CONSOLE) as house,
    ):
        console = open_console_with_metrics_port(house, paths, settings, "127.0.0.1:0")
        url = f"http://127.0.0.1:{get_listening_port(console.metrics.server)}/metrics"
        texts = {requests.get(url, timeout=PATIENCE_S).text for _ in range(5)}
        assert get_metric_value(parse_prometheus_samples(texts.pop()), Metric.TERM) == 7
        assert len(broker.received_requests(GetMetrics)) == 1


def test_second_console_cannot_bind_the_same_metrics_port(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    """With SO_REUSEPORT, each scrape would reach either node at random."""
    console = open_console_with_metrics_port(loop_thread, paths, settings, "127.0.0.1:0")
    taken = f"127.0.0.1:{get_listening_port(console.metrics.server)}"
    chosen = replace(settings, listen=replace(settings.listen, metrics=taken))
    second = loop_thread.create_listeners(
        lambda asker: ConsoleService(chosen, paths, asker, HTTPServerLimits())
    )
    with pytest.raises(Exception, match="cannot listen on"):
        loop_thread.call_on_loop(second.metrics.round)


def test_address_that_the_machine_lacks_is_not_blamed_on_another_program() -> None:
    error = OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
    explained = explain_listen_error("192.0.2.9:9642", error, "listen.metrics")
    assert explained.detail.endswith("this machine does not have that address")
    assert explained.hint == "add the address, or change listen.metrics"


def test_invalid_metrics_address_raises_settings_error(
    loop_thread: EventLoopThread, paths: Paths, settings: Settings
) -> None:
    with pytest.raises(SettingsError, match="7644"):
        open_console_with_metrics_port(loop_thread, paths, settings, "7644")


def test_series_over_the_cardinality_limit_are_combined_into_one_overflow_series() -> None:
    meter = MetricsRecorder()
    for number in range(SERIES_MAX + 100):
        meter.count(Metric.HOOK_RUNS_TOTAL, f"{number}" + "x" * 100, "ok")
    readings = meter.read()
    assert len(readings) == SERIES_MAX + 1
    assert sum(reading.value for reading in readings) == SERIES_MAX + 100
    assert max(len(reading.labels[0]) for reading in readings) == LABEL_LENGTH_MAX
