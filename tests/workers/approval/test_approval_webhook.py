"""The webhook decider against a real HTTPS server. Only a correctly signed reply counts."""

import hashlib
import hmac
import logging
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import asdict

from broker.common.clock import boottime_ms
from broker.common.errors import LeaseLostError, SettingsError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import read_secret_file
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.wire.base import Reply, Request
from broker.wire.processes.liveness import WorkerHeartbeat
from broker.wire.processes.work import ApprovalResult, CompleteWork, ExtendLease, ReleaseLease
from tests.support.polling import FOREVER_MS, FOREVER_S, PATIENCE_MS, eventually
from tests.support.workers.approval_harness import ITEM, ApprovalHarness
from tests.support.workers.fake_node import CannedResponse, FakeNode, RecordedRequest
from tests.support.workers.small_ca import SmallCA, certificate_der_to_pem
from tests.support.workers.worker_loop_helpers import get_logged_event_fields, start_worker_process
from workers.approval.loop import ApprovalLoop
from workers.approval.webhook import WebhookConfig, WebhookDecider, load_webhook_config
from workers.approval.webhook_protocol import SIGNATURE_HEADER, TIMESTAMP_HEADER

SECRET = b"5f2c9f2e41f14b8c93d15a5ce6d14a02"
DEFERRED = ApprovalResult(approve=None, operator="", reason="")
YES = {"decision": "approve", "operator": "anna", "reason": ""}


@dataclass
class FakeWebhookReceiver:
    """A fake webhook receiver. It uses its responders in order and repeats the last one."""

    responders: list[Callable[[RecordedRequest], CannedResponse | None]] = field(
        default_factory=list
    )
    released: threading.Event = field(default_factory=threading.Event)

    def respond(self, request: RecordedRequest) -> CannedResponse | None:
        """Answer one POST."""
        turn = self.responders.pop(0) if len(self.responders) > 1 else self.responders[0]
        return turn(request)

    def hang(self, _visit: RecordedRequest) -> None:
        """Send no response until the test ends."""
        self.released.wait(FOREVER_S)

    def signed_responder(
        self, answer: object, secret: bytes = SECRET
    ) -> Callable[[RecordedRequest], CannedResponse]:
        """Return a responder that sends `answer`, signed for the request it receives."""

        def send_signed_reply(request: RecordedRequest) -> CannedResponse:
            body = answer if isinstance(answer, bytes) else msgspec.json.encode(answer)
            asked = request.headers[SIGNATURE_HEADER].removeprefix("v1=")
            # Computed from the documentation, as a third-party receiver would do it.
            text = b"\n".join((b"certmesh-approval-answer-v1", asked.encode(), body))
            signature = hmac.new(secret, text, hashlib.sha256).hexdigest()
            return CannedResponse(body, headers={SIGNATURE_HEADER: f"v1={signature}"})

        return send_signed_reply


@dataclass
class WebhookHarness:
    """The webhook decider together with its stub broker and fake receiver."""

    approval: ApprovalHarness
    server: FakeNode
    fake_receiver: FakeWebhookReceiver
    config: WebhookConfig

    def decide(
        self, *turns: Callable[[RecordedRequest], CannedResponse | None], **changes: Any
    ) -> ApprovalResult:
        """Run one iteration with these responders and return the reported decision."""
        self.run_iteration(*turns, **changes)
        return self.approval.get_reported_decision()

    def run_iteration(
        self, *turns: Callable[[RecordedRequest], CannedResponse | None], **changes: Any
    ) -> None:
        """Run one iteration of the approval loop with these responders."""
        self.fake_receiver.responders = list(turns)
        receiver = WebhookConfig(**{**_webhook_config_fields(self.config), **changes})
        self.approval.run_iteration(ApprovalLoop(WebhookDecider(receiver)))

    @property
    def received_requests(self) -> list[RecordedRequest]:
        """The requests that the receiver got."""
        return self.server.requests_for_path("/hook")


def _webhook_config_fields(receiver: WebhookConfig) -> dict[str, Any]:
    return asdict(receiver)


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The CA that signs the receiver's certificate."""
    return SmallCA()


@pytest.fixture
def webhook_harness(paths: Paths, settings: Settings, ca: SmallCA) -> Iterator[WebhookHarness]:
    """A webhook receiver on loopback and one pending join request."""
    ticketing, approval = FakeWebhookReceiver(), ApprovalHarness(paths, settings)
    ca_file = paths.home / "hook-ca.pem"
    ca_file.write_bytes(certificate_der_to_pem(ca.root))
    with FakeNode(ca, {("POST", "/hook"): ticketing.respond}) as server:
        receiver = WebhookConfig(
            url=f"{server.url}/hook",
            secret=SECRET,
            get_context=lambda: ssl.create_default_context(cafile=ca_file),
            timeout_ms=5000,
            retries=2,
            total_ms=20_000,
            backoff_ms=10,
        )
        yield WebhookHarness(approval, server, ticketing, receiver)
        ticketing.released.set()
    approval.stop.close()


def test_signed_approval_is_recorded_with_operator_name(webhook_harness: WebhookHarness) -> None:
    found = webhook_harness.decide(webhook_harness.fake_receiver.signed_responder(YES))

    assert found == ApprovalResult(approve=True, operator="anna (by webhook)", reason="")


def test_signed_denial_is_recorded_with_sanitized_reason(webhook_harness: WebhookHarness) -> None:
    answer = {"decision": "deny", "operator": "anna", "reason": "unknown box\x1b[2J"}
    found = webhook_harness.decide(webhook_harness.fake_receiver.signed_responder(answer))

    assert (found.approve, found.operator) == (False, "anna (by webhook)")
    assert found.reason == "unknown box\N{REPLACEMENT CHARACTER}[2J"


def test_signed_defer_reply_leaves_the_join_request_pending(
    webhook_harness: WebhookHarness,
) -> None:
    assert (
        webhook_harness.decide(
            webhook_harness.fake_receiver.signed_responder({"decision": "defer"})
        )
        == DEFERRED
    )


@pytest.mark.parametrize("echo", [{}, {"method": "service"}])
def test_approval_is_for_a_service_only_if_the_webhook_says_so(
    webhook_harness: WebhookHarness, echo: dict[str, str]
) -> None:
    reply = {"decision": "approve", "operator": "inventory", **echo}
    result = webhook_harness.decide(webhook_harness.fake_receiver.signed_responder(reply))
    assert (result.approve, result.method) == (True, echo.get("method", ""))


def test_unsigned_http_202_leaves_request_pending(webhook_harness: WebhookHarness) -> None:
    assert webhook_harness.decide(lambda _: CannedResponse(b"", 202)) == DEFERRED
    assert len(webhook_harness.received_requests) == 1


def test_webhook_request_has_documented_signature_and_fields(
    webhook_harness: WebhookHarness,
) -> None:
    webhook_harness.approval.items = [
        msgspec.structs.replace(ITEM, note="replaces nas", mesh="home")
    ]
    webhook_harness.run_iteration(webhook_harness.fake_receiver.signed_responder(YES))

    (post,) = webhook_harness.received_requests
    stamp = post.headers[TIMESTAMP_HEADER]
    text = b"certmesh-approval-question-v1\n" + stamp.encode() + b"\n" + post.body
    expected = hmac.new(SECRET, text, hashlib.sha256).hexdigest()
    assert post.headers[SIGNATURE_HEADER] == f"v1={expected}"
    asked = msgspec.json.decode(post.body)
    assert asked.pop("nonce")
    assert asked == {
        "approval_id": ITEM.approval_id,
        "mesh": "home",
        "host": ITEM.host,
        "sans": list(ITEM.sans),
        "source": ITEM.source,
        "method": "totp",
        "key_fingerprint": ITEM.key_fingerprint,
        "words": list(ITEM.words),
        "note": "replaces nas",
    }
    assert SECRET not in post.body


INVALID_REPLIES: dict[
    str, Callable[[FakeWebhookReceiver], Callable[[RecordedRequest], CannedResponse | None]]
] = {
    "no signature": lambda _: lambda _: CannedResponse(msgspec.json.encode(YES)),
    "wrong secret": lambda who: who.signed_responder(YES, b"somebody else's secret"),
    "not json": lambda who: who.signed_responder(b"yes"),
    "unknown decision": lambda who: who.signed_responder({"decision": "allow", "operator": "anna"}),
    "no operator name": lambda who: who.signed_responder({"decision": "approve"}),
    "operator name with account suffix": lambda who: who.signed_responder(
        {**YES, "operator": "anna (as root)"}
    ),
    "not allowed": lambda _: lambda _: CannedResponse(b"", 403),
    "no content": lambda _: lambda _: CannedResponse(b"", 204),
    "too large": lambda who: who.signed_responder(msgspec.json.encode(YES) + b" " * 70_000),
}


@pytest.mark.parametrize("wrong", INVALID_REPLIES)
def test_invalid_reply_leaves_request_pending_and_is_logged(
    webhook_harness: WebhookHarness, wrong: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "certmesh")

    assert webhook_harness.decide(INVALID_REPLIES[wrong](webhook_harness.fake_receiver)) == DEFERRED

    (line,) = get_logged_event_fields(caplog, EventName.APPROVAL_DEFERRED)
    assert "webhook returned no decision" in line["reason"]
    assert len(webhook_harness.received_requests) == 1
    assert SECRET.decode() not in caplog.text


def test_echoed_request_is_not_accepted_as_reply(webhook_harness: WebhookHarness) -> None:

    def echo_request_as_reply(request: RecordedRequest) -> CannedResponse:
        return CannedResponse(
            request.body, headers={SIGNATURE_HEADER: request.headers[SIGNATURE_HEADER]}
        )

    assert webhook_harness.decide(echo_request_as_reply) == DEFERRED


def test_replayed_approval_is_not_accepted(webhook_harness: WebhookHarness) -> None:
    webhook_harness.approval.items = [ITEM, ITEM]
    pages: list[CannedResponse] = []

    def save_approval_and_return_503(request: RecordedRequest) -> CannedResponse:
        pages.append(webhook_harness.fake_receiver.signed_responder(YES)(request))
        return CannedResponse(b"", 503)

    assert webhook_harness.decide(save_approval_and_return_503, lambda _: pages[0]) == DEFERRED
    before, after = webhook_harness.received_requests[:2]
    assert before.body != after.body


def test_server_error_and_dropped_connection_are_retried(webhook_harness: WebhookHarness) -> None:
    found = webhook_harness.decide(
        lambda _: CannedResponse(b"", 500),
        lambda _: None,
        webhook_harness.fake_receiver.signed_responder(YES),
        retries=3,
    )

    assert found.approve is True
    assert len(webhook_harness.received_requests) == 3


def test_request_stays_pending_after_retries_are_exhausted(webhook_harness: WebhookHarness) -> None:
    assert webhook_harness.decide(lambda _: CannedResponse(b"", 500)) == DEFERRED
    assert len(webhook_harness.received_requests) == 3


@pytest.mark.long
def test_hung_receiver_times_out_while_the_worker_keeps_its_work_lease(
    webhook_harness: WebhookHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    webhook_harness.approval.ttl_ms = 300
    beats = len(webhook_harness.approval.broker.received_requests(WorkerHeartbeat))

    skipped_ms = 0
    monkeypatch.setattr(
        "workers.shared.peers.threaded_calls.boottime_ms", lambda: boottime_ms() + skipped_ms
    )

    def hang_past_the_timeout(request: RecordedRequest) -> None:
        nonlocal skipped_ms
        eventually(lambda: webhook_harness.approval.broker.received_requests(ExtendLease))
        skipped_ms += FOREVER_MS
        webhook_harness.fake_receiver.hang(request)

    found = webhook_harness.decide(
        hang_past_the_timeout, timeout_ms=FOREVER_MS, total_ms=3 * FOREVER_MS, retries=1
    )

    assert found == DEFERRED
    assert len(webhook_harness.received_requests) == 2
    assert webhook_harness.approval.broker.received_requests(ExtendLease)
    assert len(webhook_harness.approval.broker.received_requests(WorkerHeartbeat)) > beats


@pytest.mark.long
def test_retries_stop_at_total_timeout(webhook_harness: WebhookHarness) -> None:
    webhook_harness.decide(
        webhook_harness.fake_receiver.hang, timeout_ms=300, retries=20, total_ms=500
    )

    assert len(webhook_harness.received_requests) <= 2


def test_shutdown_during_webhook_call_releases_the_work_lease_promptly(
    webhook_harness: WebhookHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.approval.loop.RELEASE_TIMEOUT_MS", PATIENCE_MS)
    monkeypatch.setattr("broker.client.sync_client.STOP_GRACE_MS", PATIENCE_MS)

    def stop_worker_when_webhook_called() -> None:
        eventually(lambda: webhook_harness.received_requests)
        webhook_harness.approval.stop.trigger()

    stopping = threading.Thread(target=stop_worker_when_webhook_called)
    stopping.start()
    webhook_harness.run_iteration(
        webhook_harness.fake_receiver.hang, timeout_ms=FOREVER_MS, total_ms=FOREVER_MS
    )
    stopping.join()

    assert webhook_harness.approval.broker.received_requests(ReleaseLease)
    assert not webhook_harness.approval.broker.received_requests(CompleteWork)
    eventually(lambda: not [t for t in threading.enumerate() if t.name == "webhook"])


def test_webhook_call_is_aborted_when_the_work_lease_is_lost(
    webhook_harness: WebhookHarness,
) -> None:
    webhook_harness.approval.ttl_ms = 300

    def raise_lease_lost(_: Request) -> Reply:
        raise LeaseLostError("lease 7 ended")

    webhook_harness.approval.extra[ExtendLease] = raise_lease_lost
    webhook_harness.run_iteration(webhook_harness.fake_receiver.hang, timeout_ms=30_000)

    assert not webhook_harness.approval.broker.received_requests(CompleteWork)
    eventually(lambda: not [t for t in threading.enumerate() if t.name == "webhook"])


def test_redirect_is_not_followed(webhook_harness: WebhookHarness) -> None:
    elsewhere = {"Location": f"{webhook_harness.server.url}/elsewhere"}

    assert webhook_harness.decide(lambda _: CannedResponse(b"", 307, dict(elsewhere))) == DEFERRED
    assert len(webhook_harness.received_requests) == 1
    assert not webhook_harness.server.requests_for_path("/elsewhere")


def test_nothing_is_sent_to_receiver_with_untrusted_certificate(
    webhook_harness: WebhookHarness, paths: Paths
) -> None:
    other = paths.home / "other-ca.pem"
    other.write_bytes(certificate_der_to_pem(SmallCA("evil").root))

    foreign = {"get_context": lambda: ssl.create_default_context(cafile=other), "retries": 0}
    assert (
        webhook_harness.decide(webhook_harness.fake_receiver.signed_responder(YES), **foreign)
        == DEFERRED
    )
    assert webhook_harness.received_requests == []


def test_nothing_is_sent_when_certificate_does_not_match_url_host(
    webhook_harness: WebhookHarness,
) -> None:
    url = webhook_harness.config.url.replace("127.0.0.1", "localhost")

    assert (
        webhook_harness.decide(
            webhook_harness.fake_receiver.signed_responder(YES), url=url, retries=0
        )
        == DEFERRED
    )
    assert webhook_harness.received_requests == []


def test_proxy_and_ca_bundle_environment_variables_are_ignored(
    webhook_harness: WebhookHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:9")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", "/nowhere")

    assert (
        webhook_harness.decide(webhook_harness.fake_receiver.signed_responder(YES)).approve is True
    )


def make_webhook_decider_settings(**fields: str) -> Settings:
    """Return settings whose decider is the webhook."""
    usual = {"webhook": "https://tickets.home.arpa/hook", "webhook_secret_file": "hook.secret"}
    return parse_settings({"approval": {"decider": "webhook", **usual, **fields}}, "test")


@pytest.mark.parametrize(
    "fields",
    [
        {"webhook": "http://tickets.home.arpa/hook"},
        {"webhook": "tickets.home.arpa"},
        {"webhook": "https:///hook"},
        {"webhook": "https://anna:secret@tickets.home.arpa/hook"},
        {"webhook": ""},
        {"webhook_secret_file": ""},
    ],
)
def test_settings_reject_webhook_without_https_or_secret(fields: dict[str, str]) -> None:
    with pytest.raises(SettingsError, match="webhook"):
        make_webhook_decider_settings(**fields)


@pytest.mark.long
def test_worker_with_plain_http_webhook_exits_78(paths: Paths) -> None:
    with paths.settings.open("a") as file:
        file.write('[approval]\ndecider = "webhook"\nwebhook = "http://tickets.home.arpa/"\n')
    process = start_worker_process("workers.approval", paths, "--once")
    output, _ = process.communicate(timeout=20)

    assert process.returncode == 78, output
    assert "must be an https URL" in output


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o620])
def test_secret_file_accessible_to_others_is_rejected(home: Path, mode: int) -> None:
    path = home / "hook.secret"
    path.write_bytes(SECRET + b"\n")
    path.chmod(mode)
    with pytest.raises(SettingsError, match="accessible to other users") as raised:
        read_secret_file(path, "approval.webhook_secret_file")
    assert SECRET.decode() not in raised.value.detail

    path.chmod(0o600)
    assert read_secret_file(path, "approval.webhook_secret_file") == SECRET


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_secret_file_owned_by_another_user_is_rejected(home: Path) -> None:
    path = home / "hook.secret"
    path.write_bytes(SECRET)
    path.chmod(0o600)
    os.chown(path, 4711, 4711)
    with pytest.raises(SettingsError, match="owned by uid 4711"):
        read_secret_file(path, "approval.webhook_secret_file")


def test_missing_or_empty_secret_file_is_rejected(home: Path, paths: Paths) -> None:
    settings = make_webhook_decider_settings().approval
    with pytest.raises(SettingsError, match="cannot read"):
        load_webhook_config(settings, paths)
    path = home / "hook.secret"
    path.touch(0o600)
    with pytest.raises(SettingsError, match="length of 0 bytes"):
        load_webhook_config(settings, paths)
    path.write_bytes(SECRET)
    receiver = load_webhook_config(settings, paths)
    assert receiver.secret == SECRET
    assert SECRET.decode() not in repr(receiver)
    with pytest.raises(SettingsError, match="webhook_ca_file"):
        load_webhook_config(
            make_webhook_decider_settings(webhook_ca_file="none.pem").approval, paths
        )


@pytest.mark.long
def test_worker_process_calls_webhook_from_settings(
    webhook_harness: WebhookHarness, paths: Paths
) -> None:
    secret = paths.home / "hook.secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    with paths.settings.open("a") as file:
        file.write(
            f'[approval]\ndecider = "webhook"\nwebhook = "{webhook_harness.config.url}"\n'
            'webhook_secret_file = "hook.secret"\nwebhook_ca_file = "hook-ca.pem"\n'
        )
    webhook_harness.fake_receiver.responders = [webhook_harness.fake_receiver.signed_responder(YES)]
    with webhook_harness.approval.broker:
        process = start_worker_process("workers.approval", paths, "--once")
        output, _ = process.communicate(timeout=20)

    assert process.returncode == 0, output
    assert webhook_harness.approval.get_reported_decision().operator == "anna (by webhook)"
