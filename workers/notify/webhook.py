"""HTTP notification targets: the signed webhook, ntfy and the chat services."""

import base64
import contextlib
import hashlib
import hmac
import ssl
from urllib.parse import parse_qsl, urlsplit

import msgspec
import requests

from broker.common.clock import wall_clock_s
from broker.common.errors import MalformedMessageError
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import SECRET_BYTES_MIN
from broker.common.settings.notify_targets import OPTION_KEYS, NotifyTarget, is_valid_token
from broker.common.settings.sections import OutboundSettings
from broker.common.units import UnixSeconds
from broker.wire.monitoring.notifications import Notification
from workers.notify import chat, credentials, message_formats
from workers.notify.responses import check_http_response
from workers.shared.peers import external_post
from workers.shared.peers.abortable_sockets import OpenSockets

TIMESTAMP_HEADER = "X-Certmesh-Timestamp"
SIGNATURE_HEADER = "X-Certmesh-Signature"
NOTICE_HEADER = "X-Certmesh-Notice"
SIGNATURE_PREFIX = "v1="
URL_SECRET_LENGTH_MIN = 12
"""A shorter segment of a URL's path is taken to be an ordinary word."""

_SIGNATURE_CONTEXT = b"certmesh-notice-v1"


def sign_notification(secret: bytes, timestamp: str, body: bytes) -> str:
    """Return the hex signature of a notification.

    The signature is HMAC-SHA256 over three parts joined by newlines: `certmesh-notice-v1`, the
    timestamp header and the body. The approval webhook uses the same scheme with a different first
    part, so that neither message can be replayed as the other.
    """
    text = b"\n".join((_SIGNATURE_CONTEXT, timestamp.encode(), body))
    return hmac.new(secret, text, hashlib.sha256).hexdigest()


class HTTPSender(msgspec.Struct, frozen=True):
    """Posts notifications to a target in the format of its kind."""

    target: NotifyTarget
    paths: Paths
    timeout_s: float
    outbound: OutboundSettings

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        """Post the notification and return "".

        Raises:
            NotificationSendError: The target is unreachable or refused the notification.
            SettingsError: The secret file is unusable.
        """
        target = self.target
        if target.kind == "ntfy":
            body = message_formats.format_push_notification_body(notice).encode()
            headers = {
                "Content-Type": "text/plain; charset=utf-8",
                **message_formats.build_ntfy_headers(notice),
            }
        else:
            body = msgspec.json.encode(chat.BODY_BUILDERS[target.kind](notice))
            headers = {"Content-Type": "application/json", NOTICE_HEADER: notice.notice_id}
        authentication = self._build_authentication_headers(body)
        url = _build_post_url(target)
        context = credentials.build_tls_context(target, self.paths)
        try:
            session = external_post.open_session(
                context, url, sockets, self.outbound, allow_http=target.allow_http
            )
            with contextlib.closing(session):
                reply = external_post.post_to_external_server(
                    session, url, body, headers | authentication, self.timeout_s
                )
        except requests.RequestException as error:
            if rejection := _find_certificate_error(error):
                detail = credentials.describe_certificate_error(target, rejection)
                raise message_formats.NotificationSendError(detail) from None
            raise message_formats.NotificationSendError(describe_request_error(error)) from None
        except MalformedMessageError as error:
            raise message_formats.NotificationSendError(error.detail) from None
        # Error pages may repeat the request, and the reason is logged.
        tokens = [value.rpartition(" ")[2] for value in authentication.values()]
        secrets = (*_list_url_secrets(target.url), *tokens)
        retry_after = reply.headers.get("retry-after", "")
        check_http_response(reply.status, retry_after, reply.body, wall_clock_s(), secrets)
        return ""

    def _build_authentication_headers(self, body: bytes) -> dict[str, str]:
        target = self.target
        if not target.secret_file:
            return {}
        if target.kind == "webhook":
            secret = credentials.read_secret(target, self.paths, SECRET_BYTES_MIN)
            return build_signature_headers(secret, body, wall_clock_s())
        secret = credentials.read_secret(target, self.paths)
        if target.user:
            login = base64.b64encode(target.user.encode() + b":" + secret)
            return {"Authorization": f"Basic {login.decode()}"}
        token = secret.decode(errors="replace").strip()
        if not is_valid_token(token):
            key = OPTION_KEYS[target.kind]["secret_file"]
            raise message_formats.NotificationSendError(
                f"notify.{key} does not contain a valid token"
            )
        if target.kind == "gotify":
            return {"X-Gotify-Key": token}
        return {"Authorization": f"Bearer {token}"}


def _build_post_url(target: NotifyTarget) -> str:
    parts = urlsplit(target.url)
    if target.kind == "gotify":
        path = parts.path.rstrip("/").removesuffix("/message")
        return parts._replace(path=f"{path}/message").geturl()
    if target.kind == "discord" and "wait" not in dict(parse_qsl(parts.query)):
        # Otherwise Discord reports success even if it did not save the message.
        return parts._replace(query=f"{parts.query}&wait=true".lstrip("&")).geturl()
    return target.url


def _list_url_secrets(url: str) -> list[str]:
    parts = urlsplit(url)
    words = [*parts.path.split("/"), *(value for _, value in parse_qsl(parts.query))]
    return [parts.path, parts.query, *(w for w in words if len(w) >= URL_SECRET_LENGTH_MIN)]


def _find_certificate_error(error: BaseException | None) -> ssl.SSLCertVerificationError | None:
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__context__
    return error


def build_signature_headers(secret: bytes, body: bytes, now: UnixSeconds) -> dict[str, str]:
    """Return the timestamp and signature headers for a webhook request."""
    timestamp = str(int(now))
    signature = SIGNATURE_PREFIX + sign_notification(secret, timestamp, body)
    return {TIMESTAMP_HEADER: timestamp, SIGNATURE_HEADER: signature}


def describe_request_error(error: requests.RequestException) -> str:
    """Describe a failed request without including the URL, whose path may be a secret."""
    if isinstance(error, requests.exceptions.ProxyError):
        return "outbound.proxy is unreachable, or refused the connection"
    text = str(error)
    for marker, description in (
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
