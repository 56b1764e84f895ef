"""Tests for webhook and ntfy notifications against real local servers."""

import hashlib
import hmac
import json
import ssl
from collections.abc import Callable

import msgspec
import pytest
import requests

from broker.common.clock import wall_clock_s
from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths
from tests.support.ports import reserve_ports
from tests.support.workers.fake_node import CannedResponse, FakeNode, RecordedRequest
from tests.support.workers.notify_helpers import (
    NOTICE,
    PlainHTTPServer,
    deliver,
    make_notify_settings,
    write_secret_file,
)
from tests.support.workers.small_ca import SmallCA, certificate_der_to_pem
from workers.notify.credentials import NOT_TRUSTED
from workers.notify.message_formats import NotificationSendError
from workers.notify.webhook import describe_request_error
from workers.shared.peers import external_post
from workers.shared.peers.abortable_sockets import OpenSockets

SECRET = b"5f2c9f2e41f14b8c93d15a5ce6d14a02"
MALICIOUS_NOTIFICATION = msgspec.structs.replace(
    NOTICE,
    subject="nas\r\nX-Evil: 1",
    summary="caf\u00e9\r\nBcc: everybody\x1b[2J rolled back",
    detail="line\nbreak " + "x" * 5000,
)


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The CA that signs the receiving server's certificate."""
    return SmallCA()


def write_ca_file(paths: Paths, ca: SmallCA) -> str:
    """Write the CA's root certificate to the node's home and return the file name."""
    (paths.home / "ca.pem").write_bytes(certificate_der_to_pem(ca.root))
    return "ca.pem"


def make_fixed_response_handler(
    page: CannedResponse,
) -> Callable[[RecordedRequest], CannedResponse]:
    """Return a request handler that always responds with `page`."""
    return lambda _: page


def test_webhook_posts_the_notification_as_json_over_verified_tls(
    paths: Paths, ca: SmallCA
) -> None:
    with FakeNode(ca, {("POST", "/hook"): lambda _: CannedResponse(b"", 204)}) as server:
        notify = make_notify_settings(
            webhook=f"{server.url}/hook", ca_file=write_ca_file(paths, ca)
        )
        assert deliver(notify, paths) == ""
        (request,) = server.requests_for_path("/hook")
    payload = json.loads(request.body)
    assert (payload["schema"], payload["at"]) == ("certmesh.notice/1", "2026-11-23T13:20:00Z")
    assert (payload["event"], payload["subject"]) == ("hook.failed", "nas")
    assert request.headers["X-Certmesh-Notice"] == NOTICE.notice_id
    assert "X-Certmesh-Signature" not in request.headers


def test_webhook_with_a_secret_signs_timestamp_and_body(paths: Paths) -> None:
    """The HMAC is computed as the documentation describes, not with the sender's code."""
    write_secret_file(paths, "hook.secret", SECRET)
    with PlainHTTPServer() as server:
        notify = make_notify_settings(webhook=server.url, webhook_secret_file="hook.secret")
        deliver(notify, paths)
        (request,) = server.visits
    timestamp = request.headers["X-Certmesh-Timestamp"]
    assert abs(int(timestamp) - wall_clock_s()) < 30
    text = b"\n".join((b"certmesh-notice-v1", timestamp.encode(), request.body))
    expected = hmac.new(SECRET, text, hashlib.sha256).hexdigest()
    assert request.headers["X-Certmesh-Signature"] == f"v1={expected}"


def test_webhook_sends_nothing_to_an_untrusted_server(paths: Paths, ca: SmallCA) -> None:
    with FakeNode(ca, {("POST", "/hook"): lambda _: CannedResponse()}) as server:
        notify = make_notify_settings(
            webhook=f"{server.url}/hook", ca_file=write_ca_file(paths, SmallCA())
        )
        with pytest.raises(NotificationSendError, match=NOT_TRUSTED):
            deliver(notify, paths)
        assert server.requests_for_path("/hook") == []


@pytest.mark.parametrize("mode", [0o644, 0o640])
def test_webhook_secret_file_readable_by_others_is_rejected(paths: Paths, mode: int) -> None:
    write_secret_file(paths, "hook.secret", SECRET, mode)
    with PlainHTTPServer() as server:
        notify = make_notify_settings(webhook=server.url, webhook_secret_file="hook.secret")
        with pytest.raises(SettingsError, match="accessible to other users"):
            deliver(notify, paths)
        assert server.visits == []


@pytest.mark.parametrize("status", [301, 307, 400, 403, 500, 503])
def test_webhook_fails_on_non_2xx_status_and_follows_no_redirect(paths: Paths, status: int) -> None:
    with PlainHTTPServer() as other:
        page = CannedResponse(b"", status, {"Location": other.url})
        with (
            PlainHTTPServer(lambda _: page) as server,
            pytest.raises(NotificationSendError, match=f"status {status}"),
        ):
            deliver(make_notify_settings(webhook=server.url), paths)
        assert other.visits == []


@pytest.mark.long
def test_webhook_retry_after_is_parsed_and_capped_at_one_hour(paths: Paths) -> None:
    for text, wait_ms in (("7", 7_000), ("86400", 3_600_000), ("soon", 0), ("-5", 0)):
        page = CannedResponse(b"", 429, {"Retry-After": text})
        with PlainHTTPServer(make_fixed_response_handler(page)) as server:
            with pytest.raises(NotificationSendError) as found:
                deliver(make_notify_settings(webhook=server.url), paths)
            assert found.value.retry_after_ms == wait_ms


def test_oversized_webhook_response_fails_the_delivery(paths: Paths) -> None:
    with (
        PlainHTTPServer(lambda _: CannedResponse(b"x" * 200_000)) as server,
        pytest.raises(NotificationSendError, match="larger than"),
    ):
        deliver(make_notify_settings(webhook=server.url), paths)


def test_connection_refused_error_omits_the_webhook_path(paths: Paths) -> None:
    """The path often contains the webhook's only secret."""
    url = f"http://127.0.0.1:{reserve_ports(1)}/T0K3N"
    with pytest.raises(NotificationSendError) as found:
        deliver(make_notify_settings(webhook=url), paths)
    assert found.value.detail == "connection refused"


def test_describe_request_error_omits_the_url() -> None:
    message = "HTTPSConnectionPool(host='h', port=443): Max retries exceeded with url: /T0K3N (odd)"
    assert (
        describe_request_error(requests.ConnectionError(message))
        == "request failed (ConnectionError)"
    )


def test_webhook_ignores_proxy_environment_variables(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    with PlainHTTPServer() as proxy, PlainHTTPServer() as server:
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, proxy.url)
        deliver(make_notify_settings(webhook=server.url), paths)
        assert (len(proxy.visits), len(server.visits)) == (0, 1)


def test_plain_http_is_rejected_for_non_loopback_hosts() -> None:
    with pytest.raises(SettingsError, match="use https"):
        make_notify_settings(webhook="http://10.1.2.3/x")
    with pytest.raises(ValueError, match="loopback"):
        external_post.open_session(ssl.create_default_context(), "http://10.1.2.3/x", OpenSockets())


def test_allow_http_accepts_only_lan_addresses() -> None:
    for host in ("10.1.2.3", "100.101.102.103", "[fd00::1]", "ntfy.lan"):
        assert make_notify_settings(ntfy=f"http://{host}/x", allow_http=True).allow_http
    for host in ("192.0.2.1", "[2001:db8::1]", "[::ffff:192.0.2.1]"):
        with pytest.raises(SettingsError, match="use https"):
            make_notify_settings(ntfy=f"http://{host}/x", allow_http=True)


def test_plain_http_sends_nothing_if_the_name_leads_to_a_public_address(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = "workers.shared.peers"
    monkeypatch.setattr(f"{module}.external_post.is_loopback", lambda _host: False)
    with PlainHTTPServer() as server:
        notify = make_notify_settings(webhook=server.url, allow_http=True)
        deliver(notify, paths)
        monkeypatch.setattr(f"{module}.abortable_sockets.is_public_address", lambda _host: True)
        with pytest.raises(NotificationSendError, match="not on the LAN"):
            deliver(notify, paths)
        assert len(server.visits) == 1


def test_ntfy_request_has_title_priority_tags_and_token(paths: Paths) -> None:
    write_secret_file(paths, "ntfy.token", b"tk_abc")
    with PlainHTTPServer() as server:
        notify = make_notify_settings(ntfy=f"{server.url}/ops", ntfy_token_file="ntfy.token")
        deliver(notify, paths)
        (request,) = server.visits
    assert request.headers["Title"] == f"[certmesh home] {NOTICE.summary}"
    assert (request.headers["Priority"], request.headers["Tags"]) == ("4", "warning")
    assert request.headers["Authorization"] == "Bearer tk_abc"
    detail, action, *_ = request.body.decode().splitlines()
    assert detail == NOTICE.detail
    assert action.startswith("What to do: on nas: ")


def test_control_characters_in_a_notification_cannot_inject_http_headers(paths: Paths) -> None:
    with PlainHTTPServer() as server:
        deliver(make_notify_settings(ntfy=server.url), paths, MALICIOUS_NOTIFICATION)
        deliver(make_notify_settings(webhook=server.url), paths, MALICIOUS_NOTIFICATION)
        ntfy, webhook = server.visits
    assert not {"X-Evil", "Bcc"} & {*ntfy.headers, *webhook.headers}
    assert ntfy.headers["Title"].startswith("=?UTF-8?B?")
    assert ntfy.headers["Title"].isascii()
    assert len(ntfy.body) < 4096
    assert json.loads(webhook.body)["subject"] == MALICIOUS_NOTIFICATION.subject, (
        "JSON escapes control characters"
    )


def test_ntfy_token_with_a_line_break_is_rejected(paths: Paths) -> None:
    write_secret_file(paths, "ntfy.token", b"tk\r\nX-Evil: 1")
    with PlainHTTPServer() as server:
        notify = make_notify_settings(ntfy=server.url, ntfy_token_file="ntfy.token")
        with pytest.raises(NotificationSendError, match="does not contain a valid token"):
            deliver(notify, paths)
        assert server.visits == []
