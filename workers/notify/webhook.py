"""HTTP notification targets: a generic webhook (signed JSON) and ntfy (short text)."""

import contextlib
import hashlib
import hmac
import ssl
from collections.abc import Mapping
from pathlib import Path

import msgspec
import requests

from broker.clock import wall_clock_s
from broker.errors import MalformedMessageError
from broker.runtime.secret_file import read_secret_file
from broker.runtime.settings import NotifySettings
from broker.units import UnixSeconds
from broker.wire.notifications import Notification
from workers.notify.logic import (
    NotificationSendError,
    build_ntfy_headers,
    check_http_status_is_success,
    encode_webhook_body,
    format_push_notification_body,
)
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.shared.peers.external_post import (
    build_external_client_tls_context,
    open_session_to_external_server,
    post_to_external_server,
)

TIMESTAMP_HEADER = "X-Certmesh-Timestamp"
SIGNATURE_HEADER = "X-Certmesh-Signature"
NOTICE_HEADER = "X-Certmesh-Notice"
SIGNATURE_PREFIX = "v1="
TOKEN_BYTES_MIN = 4

_SIGNATURE_CONTEXT = b"certmesh-notice-v1"


def sign_notification(secret: bytes, timestamp: str, body: bytes) -> str:
    """Return the hex signature of a notification.

    The signature is HMAC-SHA256 over three parts joined by newlines: `certmesh-notice-v1`, the
    timestamp header and the body. The approval webhook uses the same scheme with a different first
    part, so that neither message can be replayed as the other.
    """
    text = b"\n".join((_SIGNATURE_CONTEXT, timestamp.encode(), body))
    return hmac.new(secret, text, hashlib.sha256).hexdigest()


class WebhookTarget(msgspec.Struct, frozen=True):
    """Posts notifications as JSON, signed if a secret is set. The secret is read on every send."""

    notify: NotifySettings
    home: Path
    name: str = "webhook"

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        """Post the notification and return "". Raises the same errors as `_post_notification`."""
        body = encode_webhook_body(notice)
        headers = {"Content-Type": "application/json", NOTICE_HEADER: notice.notice_id}
        if self.notify.webhook_secret_file:
            path = self.home / self.notify.webhook_secret_file
            secret = read_secret_file(path, "notify.webhook_secret_file")
            headers |= build_signature_headers(secret, body, wall_clock_s())
        _post_notification(self, self.notify.webhook, body, headers, sockets)
        return ""


class NtfyTarget(msgspec.Struct, frozen=True):
    """Posts notifications to ntfy as text, with the title, priority and tags in headers."""

    notify: NotifySettings
    home: Path
    name: str = "ntfy"

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        """Post the notification and return "". Raises the same errors as `_post_notification`."""
        headers = {"Content-Type": "text/plain; charset=utf-8", **build_ntfy_headers(notice)}
        if self.notify.ntfy_token_file:
            path = self.home / self.notify.ntfy_token_file
            token = read_secret_file(path, "notify.ntfy_token_file", TOKEN_BYTES_MIN)
            headers["Authorization"] = f"Bearer {_decode_bearer_token(token)}"
        _post_notification(
            self, self.notify.ntfy, format_push_notification_body(notice).encode(), headers, sockets
        )
        return ""


def build_signature_headers(secret: bytes, body: bytes, now: UnixSeconds) -> dict[str, str]:
    """Return the timestamp and signature headers for a webhook request."""
    timestamp = str(int(now))
    signature = SIGNATURE_PREFIX + sign_notification(secret, timestamp, body)
    return {TIMESTAMP_HEADER: timestamp, SIGNATURE_HEADER: signature}


def build_tls_context(notify: NotifySettings, home: Path) -> ssl.SSLContext:
    """Build the TLS client context from `notify.ca_file`, or from the system trust store.

    Raises: NotificationSendError: The CA file is unusable.
    """
    ca_file = home / notify.ca_file if notify.ca_file else None
    try:
        return build_external_client_tls_context(ca_file)
    except OSError as error:
        raise NotificationSendError(f"notify.ca_file: cannot load {ca_file}: {error}") from None


def _decode_bearer_token(token: bytes) -> str:
    """Decode a bearer token for use in a header.

    Raises: NotificationSendError: The token is not printable ASCII.
    """
    text = token.decode("ascii", errors="replace").strip()
    if not text.isascii() or not text.isprintable():
        raise NotificationSendError("notify.ntfy_token_file does not contain a valid token")
    return text


def _post_notification(
    target: WebhookTarget | NtfyTarget,
    url: str,
    body: bytes,
    headers: Mapping[str, str],
    sockets: OpenSockets,
) -> None:
    """Send the POST request and check the response status.

    Raises: NotificationSendError: The target is unreachable, timed out or rejected the
    notification.
    """
    notify = target.notify
    context = build_tls_context(notify, target.home)
    try:
        session = open_session_to_external_server(
            context, url, sockets, allow_http=notify.allow_http
        )
        with contextlib.closing(session):
            reply = post_to_external_server(session, url, body, headers, notify.timeout.seconds)
    except requests.RequestException as error:
        raise NotificationSendError(describe_request_error(error)) from None
    except MalformedMessageError as error:
        raise NotificationSendError(error.detail) from None
    check_http_status_is_success(reply.status, reply.headers.get("retry-after", ""))


def describe_request_error(error: requests.RequestException) -> str:
    """Describe a failed request without including the URL, whose path may be a secret."""
    text = str(error)
    for marker, description in (
        ("CERTIFICATE_VERIFY_FAILED", "server certificate is not trusted (see notify.ca_file)"),
        ("to a public address", "the host is not on the LAN; use https://"),
        ("timed out", "timed out"),
        ("refused", "connection refused"),
        ("NameResolution", "cannot resolve the host name"),
        ("Name or service", "cannot resolve the host name"),
        ("Network is unreachable", "network is unreachable"),
        ("No route", "no route to host"),
    ):
        if marker in text:
            return description
    return f"request failed ({type(error).__name__})"
