"""Each kind of receiver gets the request that it documents, over TLS that it can offer."""

import base64
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import ApprovalSettings
from broker.wire.monitoring.notifications import Notification
from tests.support.workers.fake_node import CannedResponse, FakeNode, RecordedRequest
from tests.support.workers.notify_helpers import (
    NOTICE,
    PlainHTTPServer,
    deliver,
    make_notify_settings,
    write_secret_file,
)
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import write_membership_file
from tests.workers.notify.recording_smtp_server import RecordingSMTPServer, make_server_tls_context
from workers.approval.webhook import load_webhook_config
from workers.notify.credentials import NOT_TRUSTED
from workers.notify.message_formats import NotificationSendError
from workers.notify.responses import check_http_response
from workers.notify.targets import build_senders
from workers.shared.peers.abortable_sockets import OpenSockets

MAIL = {"smtp_from": "ca@example.org", "smtp_to": ["ops@example.org"]}
MENTIONS = replace(NOTICE, detail="<!channel> <@U1> @everyone [x](https://example.org) me@nas")
LONGEST = replace(NOTICE, summary="\U0001f600" * 1024, detail="&*" * 512, hint="\U0001f600" * 1024)
ROUTES = {("POST", "/x"): lambda _: CannedResponse()}


def post(
    paths: Paths, kind: str, notice: Notification = NOTICE, path: str = "", **options: Any
) -> RecordedRequest:
    with PlainHTTPServer() as server:
        deliver(make_notify_settings(**{kind: server.url + path}, **options), paths, notice)
        (request,) = server.visits
    return request


@pytest.mark.parametrize("kind", ["slack", "webhook"])
def test_slack_text_has_no_mention(paths: Paths, kind: str) -> None:
    text = json.loads(post(paths, kind, MENTIONS).body)["text"]
    assert all(part in text for part in (NOTICE.summary, "&lt;!channel&gt;", "me@nas"))
    assert not any(part in text for part in ("<", "@everyone"))
    assert len(json.loads(post(paths, kind, LONGEST).body)["text"]) < 40_000


@pytest.mark.parametrize("kind", ["discord", "webhook"])
def test_discord_content_fits_and_allows_no_mention(paths: Paths, kind: str) -> None:
    body = json.loads(post(paths, kind, MENTIONS).body)
    assert (body["allowed_mentions"], r"\[x]" in body["content"]) == ({"parse": []}, True)
    longest = json.loads(post(paths, kind, LONGEST).body)["content"]
    assert 1_990 < len(longest.encode("utf-16-le")) / 2 <= 2_000


def test_discord_is_asked_to_confirm_the_message(paths: Paths) -> None:
    assert post(paths, "discord", path="/t?thread_id=1").path == "/t?thread_id=1&wait=true"


def test_teams_gets_an_adaptive_card_without_markdown(paths: Paths) -> None:
    body = json.loads(post(paths, "teams", MENTIONS).body)
    (attachment,) = body["attachments"]
    assert body["type"] == "message"
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    runs = [run for block in attachment["content"]["body"] for run in block["inlines"]]
    assert {run["type"] for run in runs} == {"TextRun"}
    assert runs[1]["text"] == MENTIONS.detail
    assert len(post(paths, "teams", LONGEST).body) < 28_000


@pytest.mark.parametrize("path", ["/push", "/push/", "/push/message"])
def test_gotify_gets_message_priority_and_token(paths: Paths, path: str) -> None:
    write_secret_file(paths, "token", b"AbCdEf")
    request = post(paths, "gotify", path=path, gotify_token_file="token")
    body = json.loads(request.body)
    assert (request.path, request.headers["X-Gotify-Key"]) == ("/push/message", "AbCdEf")
    assert (NOTICE.detail in body["message"], body["priority"]) == (True, 5)


def test_ntfy_user_logs_in_with_basic_authentication(paths: Paths) -> None:
    write_secret_file(paths, "password", "grün".encode())
    header = post(paths, "ntfy", ntfy_user="ann", ntfy_token_file="password").headers[
        "Authorization"
    ]
    assert base64.b64decode(header.removeprefix("Basic ")).decode() == "ann:grün"


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (400, b"no_text", "no_text"),
        (404, b'{"message": "Unknown Webhook", "code": 10015}', "Unknown Webhook"),
        (401, b'{"error": "Unauthorized", "errorDescription": "bad token"}', "bad token"),
        (400, b'{"error": {"code": "X", "message": "flow is off"}}', "flow is off"),
        (404, b"Cannot POST /hook/T0K3N\x1b", "Cannot POST ..."),
        (502, b"<html><title>Bad Gateway</title></html>", "Bad Gateway"),
        (429, b"rate_limited", "rate_limited"),
    ],
)
def test_refusal_has_the_receivers_reason(
    paths: Paths, status: int, body: bytes, reason: str
) -> None:
    with (
        PlainHTTPServer(lambda _: CannedResponse(body, status)) as server,
        pytest.raises(NotificationSendError) as caught,
    ):
        deliver(make_notify_settings(slack=f"{server.url}/hook/T0K3N"), paths)
    assert caught.value.detail.strip() == f"returned HTTP status {status}: {reason}"


@pytest.mark.parametrize(
    ("header", "wait_ms"),
    [("1.25", 1_250), ("Thu, 01 Jan 1970 00:02:00 GMT", 20_000), ("9" * 5000, 3_600_000)],
    ids=["fraction", "date", "huge"],
)
def test_retry_after_is_honored_whatever_the_status(header: str, wait_ms: int) -> None:
    with pytest.raises(NotificationSendError) as caught:
        check_http_response(403, header, b"", now=100)
    assert caught.value.retry_after_ms == wait_ms


def test_mesh_roots_are_trusted_and_follow_a_rollover(paths: Paths) -> None:
    old, new = SmallCA(), SmallCA()
    membership = write_membership_file(paths, root_pem=old.root_pem)
    write_secret_file(paths, "secret", b"s" * 32)
    settings = ApprovalSettings(webhook="https://127.0.0.1/x", webhook_secret_file="secret")
    approval = load_webhook_config(settings, paths)
    with FakeNode(new, ROUTES) as server:
        (sender,) = build_senders(make_notify_settings(ntfy=f"{server.url}/x"), paths).values()
        with pytest.raises(NotificationSendError, match=r"not trusted.*--ca-file"):
            sender.deliver(NOTICE, OpenSockets())
        during = replace(membership, other_roots=(new.root_pem,))
        paths.membership.write_bytes(msgspec.json.encode(during))
        sender.deliver(NOTICE, OpenSockets())
        assert len(server.requests_for_path("/x")) == 1
    assert {old.root, new.root} <= set(approval.get_context().get_ca_certs(binary_form=True))


def test_ca_file_adds_to_the_system_store_for_its_target_only(
    paths: Paths, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public, private = SmallCA(), SmallCA()
    (tmp_path / "system.pem").write_text(public.root_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    (paths.home / "ca.pem").write_text(private.root_pem)
    paths.membership.write_text("damaged")
    with (
        FakeNode(private, ROUTES) as server,
        RecordingSMTPServer(implicit=make_server_tls_context(public)) as sink,
    ):
        url, mail = f"{server.url}/x", {"smtp": f"smtps://{sink.address}", **MAIL}
        notify = make_notify_settings(
            ntfy=url, ntfy_ca_file="ca.pem", slack=url, smtp_ca_file="ca.pem", **mail
        )
        senders = build_senders(notify, paths)
        for name in ("ntfy", "smtp"):
            senders[name].deliver(NOTICE, OpenSockets())
        with pytest.raises(NotificationSendError, match=NOT_TRUSTED):
            senders["slack"].deliver(NOTICE, OpenSockets())
        with pytest.raises(NotificationSendError, match=r"notify\.ca_file replaces"):
            deliver(make_notify_settings(ca_file="ca.pem", **mail), paths)
        assert (len(server.requests_for_path("/x")), len(sink.mails)) == (1, 1)


@pytest.mark.parametrize("mechanism", [b"PLAIN", b"LOGIN"])
def test_smtp_password_is_sent_as_utf8(paths: Paths, mechanism: bytes) -> None:
    ca = SmallCA()
    write_membership_file(paths, root_pem=ca.root_pem)
    write_secret_file(paths, "password", "grün".encode())
    login = {"smtp_user": "ann", "smtp_password_file": "password"}
    with RecordingSMTPServer(starttls=make_server_tls_context(ca), auth=mechanism) as sink:
        deliver(make_notify_settings(smtp=f"smtp://{sink.address}", **MAIL, **login), paths)
        assert sink.mails[0].login == "|ann|grün"


@pytest.mark.parametrize("reply", [b"451 later", b"550 never"])
def test_smtp_refusal_has_the_servers_reply(paths: Paths, reply: bytes) -> None:
    with RecordingSMTPServer(mail=reply) as sink, pytest.raises(NotificationSendError) as caught:
        deliver(make_notify_settings(smtp=f"smtp+plain://{sink.address}", **MAIL), paths)
    assert reply.decode().replace(" ", ": ") in caught.value.detail


def test_shared_ca_file_does_not_cut_off_a_chat_service(
    paths: Paths, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public = SmallCA()
    (tmp_path / "system.pem").write_text(public.root_pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    (paths.home / "ca.pem").write_text(SmallCA().root_pem)
    with FakeNode(public, ROUTES) as server:
        deliver(make_notify_settings(teams=f"{server.url}/x", ca_file="ca.pem"), paths)
        assert len(server.requests_for_path("/x")) == 1


def test_malformed_response_header_does_not_put_the_url_into_the_log(
    paths: Paths, caplog: pytest.LogCaptureFixture
) -> None:
    routes = {("POST", "/T0K3N"): lambda _: CannedResponse(headers={"Not a name": "x"})}
    ca = SmallCA()
    write_membership_file(paths, root_pem=ca.root_pem)
    with FakeNode(ca, routes) as server:
        deliver(make_notify_settings(slack=f"{server.url}/T0K3N"), paths)
    assert "T0K3N" not in caplog.text
