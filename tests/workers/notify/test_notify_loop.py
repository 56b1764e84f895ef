"""Tests for the notify loop with a stub broker: concurrency, timeouts and shutdown."""

import logging
import re
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, override

import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import LeaseLostError, MeshError, StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.monitoring.reporters import LentTargets
from broker.wire.monitoring.sharing import GetSharedFiles, SharedFiles
from broker.wire.processes.work import (
    CompleteWork,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    NotificationResult,
    ReleaseLease,
    RequestApproval,
    SendNotification,
    WorkFailed,
)
from tests.support.polling import FOREVER_MS, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.approval_harness import ITEM
from tests.support.workers.fake_node import CannedResponse
from tests.support.workers.notify_helpers import NOTICE, PlainHTTPServer
from tests.support.workers.worker_loop_helpers import (
    FakeStopSignal,
    get_logged_event_fields,
    open_worker_context,
)
from workers.notify.loop import NotifyLoop
from workers.notify.message_formats import IDLE
from workers.shared.loop import IterationResult

TIMEOUT_DETAILS = ("timed out", "did not respond in time")


class NotifyHarness:
    """Runs the notify loop against a stub broker that hands out each given job once."""

    def __init__(self, paths: Paths, *items: SendNotification | RequestApproval) -> None:
        self.paths, self.stop = paths, FakeStopSignal()
        self.leases = [Lease(n, 60_000, item) for n, item in enumerate(items, start=1)]
        self.refusal: MeshError | None = None
        self.lent: LentTargets | None = None
        self.broker = StubBroker(
            paths,
            {
                LeaseWork: lambda _: self._handle_work_lease_request(),
                CompleteWork: lambda _: self._handle_work_completion(),
                ReleaseLease: lambda _: Ack(),
                GetSharedFiles: lambda _: SharedFiles({}, self.lent),
            },
        )

    def _handle_work_lease_request(self) -> LeaseWorkReply:
        lease = self.leases.pop(0) if self.leases else None
        return LeaseWorkReply(lease, next_in_ms=0 if lease else 4_000)

    def _handle_work_completion(self) -> Ack:
        if self.refusal is not None:
            raise self.refusal
        return Ack()

    def run_iteration(self, settings: Settings) -> IterationResult:
        """Run one iteration of the loop in this thread."""
        with (
            self.broker,
            open_worker_context(self.paths, settings, Service.NOTIFY, self.stop) as context,
        ):
            return NotifyLoop(settings, self.paths).run_iteration(context)

    def get_results_by_lease_id(self) -> dict[int, Any]:
        """Return the reported results, by lease ID."""
        return {call.lease_id: call.result for call in self.broker.received_requests(CompleteWork)}


def make_settings_with_notify(**notify: Any) -> Settings:
    """Return settings with the given `[notify]` values."""
    return parse_settings({"notify": {"timeout": "30s", **notify}}, "test settings")


def make_notification_job(*waiting: str) -> SendNotification:
    """Return a `SendNotification` job for the given targets."""
    return SendNotification("atlas", NOTICE, waiting)


@contextmanager
def run_unresponsive_http_server() -> Iterator[tuple[PlainHTTPServer, threading.Event]]:
    """Yield an HTTP server that does not respond until the block exits."""
    over = threading.Event()

    def block_until_released(_: object) -> None:
        over.wait(30)

    with PlainHTTPServer(block_until_released) as server:
        try:
            yield server, over
        finally:
            over.set()


def test_notify_loop_is_idle_without_configured_targets(paths: Paths) -> None:
    harness = NotifyHarness(paths)
    assert harness.run_iteration(make_settings_with_notify()) == IterationResult(state=IDLE)
    assert harness.broker.received_requests(LeaseWork) == []


def test_notification_accepted_by_its_target_is_reported_as_completed_work(paths: Paths) -> None:
    with PlainHTTPServer() as server:
        harness = NotifyHarness(paths, make_notification_job("webhook"))
        outcome = harness.run_iteration(make_settings_with_notify(webhook=server.url))
        assert len(server.visits) == 1
    assert harness.get_results_by_lease_id() == {1: NotificationResult(("webhook",))}
    assert (outcome.error, outcome.next_in_ms) == ("", 4_000)


@pytest.mark.long
def test_hanging_target_does_not_delay_other_targets(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    webhook_had_ended: list[bool] = []

    def record_and_respond(_: object) -> CannedResponse:
        webhook_had_ended.append(1 in harness.get_results_by_lease_id())
        return _make_empty_response()

    def read_clock_ms() -> int:
        """Skip past the webhook's timeout once the other three sends are reported."""
        return boottime_ms() + (FOREVER_MS if len(harness.get_results_by_lease_id()) >= 3 else 0)

    for module in ("workers.notify.loop", "workers.shared.peers.threaded_calls"):
        monkeypatch.setattr(f"{module}.boottime_ms", read_clock_ms)
    with (
        run_unresponsive_http_server() as (dead, _),
        PlainHTTPServer(record_and_respond) as live,
    ):
        harness = NotifyHarness(
            paths,
            make_notification_job("webhook"),
            *[make_notification_job("ntfy") for _ in range(3)],
        )
        outcome = harness.run_iteration(make_settings_with_notify(webhook=dead.url, ntfy=live.url))
        assert webhook_had_ended == [False] * 3
    # The socket timeout and the total deadline are equal, so either can fire first.
    result = harness.get_results_by_lease_id()[1]
    assert result in [NotificationResult((), why) for why in TIMEOUT_DETAILS]
    assert outcome.error == f"webhook: {result.detail}"


@pytest.mark.long
def test_slowly_trickling_response_times_out_at_the_total_deadline(paths: Paths) -> None:
    over = threading.Event()

    class SlowResponseHandler(socketserver.BaseRequestHandler):
        @override
        def handle(self) -> None:
            """Send the response one byte at a time, without ever finishing."""
            self.request.sendall(b"HTTP/1.1 200 OK\r\nX-Drip: ")
            while not over.wait(0.1):
                self.request.sendall(b"x")

    class QuietTCPServer(socketserver.ThreadingTCPServer):
        daemon_threads = True

        @override
        def handle_error(self, request: Any, client_address: Any) -> None:
            """Ignore the error, because the client is expected to disconnect."""

    with QuietTCPServer(("127.0.0.1", 0), SlowResponseHandler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        harness = NotifyHarness(paths, make_notification_job("webhook"))
        url = f"http://127.0.0.1:{server.server_address[1]}/"
        harness.run_iteration(make_settings_with_notify(webhook=url, timeout="700ms"))
        over.set()
        server.shutdown()
        thread.join()
    # The socket's own timeout fires only if the server thread is delayed.
    assert harness.get_results_by_lease_id()[1] in [
        NotificationResult((), why) for why in TIMEOUT_DETAILS
    ]


def test_shutdown_releases_the_work_lease_of_a_notification_being_sent(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.notify.loop.RELEASE_TIMEOUT_MS", 5000)
    monkeypatch.setattr("broker.client.sync_client.STOP_GRACE_MS", 5000)
    with run_unresponsive_http_server() as (dead, _):
        harness = NotifyHarness(paths, make_notification_job("webhook"))

        def stop_worker_after_first_request() -> None:
            eventually(lambda: dead.visits)
            harness.stop.trigger()

        thread = threading.Thread(target=stop_worker_after_first_request)
        thread.start()
        harness.run_iteration(make_settings_with_notify(webhook=dead.url, timeout="30s"))
        thread.join()
    assert harness.get_results_by_lease_id() == {}
    assert [call.lease_id for call in harness.broker.received_requests(ReleaseLease)] == [1]


def test_lost_work_lease_is_logged_and_does_not_fail_the_iteration(
    paths: Paths, caplog: Any
) -> None:
    caplog.set_level(logging.INFO, logger="certmesh")
    with PlainHTTPServer() as server:
        harness = NotifyHarness(paths, make_notification_job("webhook"))
        harness.refusal = LeaseLostError("lease 1 is over")
        assert harness.run_iteration(make_settings_with_notify(webhook=server.url)).error == ""
    (line,) = get_logged_event_fields(caplog, EventName.NOTICE_FAILED)
    assert line["notice_id"] == NOTICE.notice_id


@pytest.mark.parametrize(
    "refusal", [StorageError("the disk is full"), LeaseLostError("lease 1 is over")]
)
def test_sent_notification_is_not_resent_if_recording_the_result_failed(
    paths: Paths, refusal: MeshError
) -> None:
    """Otherwise a full disk would page the operator every minute."""
    with PlainHTTPServer() as server:
        settings = make_settings_with_notify(webhook=server.url)
        loop = NotifyLoop(settings, paths)
        harness = NotifyHarness(paths, make_notification_job("webhook"))
        with (
            harness.broker,
            open_worker_context(paths, settings, Service.NOTIFY, harness.stop) as context,
        ):
            harness.refusal = refusal
            assert loop.run_iteration(context).error == ""
            harness.leases = [Lease(2, 60_000, make_notification_job("webhook"))]
            loop.run_iteration(context)
            harness.refusal, harness.leases = (
                None,
                [Lease(3, 60_000, make_notification_job("webhook"))],
            )
            loop.run_iteration(context)
            assert len(server.visits) == 1
            assert harness.get_results_by_lease_id()[3] == NotificationResult(("webhook",))
            harness.leases = [Lease(4, 60_000, make_notification_job("webhook"))]
            loop.run_iteration(context)
            assert len(server.visits) == 2, (
                "a new lease after the result was recorded sends it again"
            )


@pytest.mark.long
def test_failure_to_record_one_result_does_not_abort_other_sends(paths: Paths) -> None:
    def respond_after_the_other_result(_: object) -> CannedResponse:
        eventually(harness.get_results_by_lease_id)
        return _make_empty_response()

    with PlainHTTPServer(respond_after_the_other_result) as first, PlainHTTPServer() as second:
        harness = NotifyHarness(
            paths, make_notification_job("webhook"), make_notification_job("ntfy")
        )
        harness.refusal = StorageError("the disk is full")
        harness.run_iteration(make_settings_with_notify(webhook=first.url, ntfy=second.url))
    assert harness.get_results_by_lease_id() == {
        1: NotificationResult(("webhook",)),
        2: NotificationResult(("ntfy",)),
    }


@pytest.mark.parametrize("wrong", [make_notification_job("pigeon"), make_notification_job(), ITEM])
def test_job_without_a_configured_target_is_reported_as_failed(paths: Paths, wrong: Any) -> None:
    harness = NotifyHarness(paths, wrong)
    harness.run_iteration(make_settings_with_notify(webhook="http://127.0.0.1:9/x"))
    assert isinstance(harness.get_results_by_lease_id()[1], WorkFailed)


def test_unreadable_secret_file_fails_only_its_own_target(paths: Paths) -> None:
    with PlainHTTPServer() as server:
        harness = NotifyHarness(
            paths, make_notification_job("webhook"), make_notification_job("ntfy")
        )
        settings = make_settings_with_notify(
            webhook=server.url, webhook_secret_file="missing.secret", ntfy=server.url
        )
        harness.run_iteration(settings)
    results = harness.get_results_by_lease_id()
    assert "missing.secret is missing" in results[1].detail
    assert results[2] == NotificationResult(("ntfy",))


def test_target_error_is_reported_until_a_send_succeeds(paths: Paths) -> None:
    pages = [_make_empty_response(500), _make_empty_response()]
    with PlainHTTPServer(lambda _: pages.pop(0)) as server:
        settings = make_settings_with_notify(webhook=server.url)
        loop = NotifyLoop(settings, paths)
        harness = NotifyHarness(paths, make_notification_job("webhook"))
        with (
            harness.broker,
            open_worker_context(paths, settings, Service.NOTIFY, harness.stop) as context,
        ):
            assert re.fullmatch("webhook: .*500", loop.run_iteration(context).error)
            harness.leases = [Lease(2, 60_000, make_notification_job("webhook"))]
            assert loop.run_iteration(context).error == ""


def _make_empty_response(status: int = 204) -> CannedResponse:
    return CannedResponse(b"", status)


@pytest.mark.long
def test_burst_is_spaced_out_and_a_refusal_is_reported(paths: Paths) -> None:
    arrivals_ms = []

    def refuse(_: object) -> CannedResponse:
        arrivals_ms.append(boottime_ms())
        return CannedResponse(b"gone", 410)

    harness = NotifyHarness(paths, make_notification_job("teams"), make_notification_job("teams"))
    with PlainHTTPServer(refuse) as server:
        harness.run_iteration(make_settings_with_notify(teams=server.url))
    assert arrivals_ms[1] - arrivals_ms[0] >= 250  # a lower bound, which load cannot break
    assert [sent.taken for sent in harness.get_results_by_lease_id().values()] == [(), ()]


@pytest.mark.parametrize("own", [{}, {"webhook": "http://127.0.0.1:1/own"}])
def test_lent_target_is_used_with_its_own_secret(paths: Paths, own: dict[str, str]) -> None:
    harness = NotifyHarness(paths, make_notification_job("mesh:webhook"))
    with PlainHTTPServer() as server:
        values = {"webhook": server.url, "webhook_secret_file": "shared:key", "newer": True}
        harness.lent = LentTargets(values, {"shared:key": b"0123456789abcdef" * 2})
        harness.run_iteration(make_settings_with_notify(**own))
    assert harness.get_results_by_lease_id()[1].taken == ("mesh:webhook",)
    (visit,) = server.visits
    assert "x-certmesh-signature" in {name.lower() for name in visit.headers}
