"""The `webhook` decider, which posts each join request to an external HTTPS service."""

import secrets
import ssl
from collections.abc import Callable

import msgspec
import requests

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import (
    MalformedMessageError,
    MeshError,
    PeerUnreachableError,
    SettingsError,
)
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import read_secret_file
from broker.common.settings.sections import NO_PROXY, ApprovalSettings, OutboundSettings
from broker.common.units import compute_backoff_ms
from broker.wire.base import RedactedRepr
from broker.wire.processes.work import ApprovalResult, RequestApproval
from workers.approval import webhook_protocol
from workers.approval.prompt_rules import make_leave_pending_result
from workers.shared.peers import external_post, threaded_calls
from workers.shared.peers.abortable_sockets import OpenSockets


def post_webhook_request(
    waiter: threaded_calls.Waiter,
    config: WebhookConfig,
    request: webhook_protocol.SignedRequest,
    timeout_ms: int,
) -> external_post.ExternalResponse:
    """POST a signed request to the webhook and return the HTTP response.

    `timeout_ms` covers the whole exchange. The connection is aborted if the call is abandoned.

    Raises:
        RetryableWebhookError: The webhook was unreachable or timed out.
        MalformedMessageError: The response is too large or is not valid HTTP.
        WorkerShuttingDownError: The process was asked to stop.
        LeaseLostError: The request was reassigned to another worker.
    """
    url = config.url
    context = config.get_context()
    sockets = OpenSockets()
    headers = {
        "Accept": "application/json",
        "Content-Type": "application/json",
        **request.headers,
    }

    def send_request() -> external_post.ExternalResponse:
        try:
            with external_post.open_session(context, url, sockets, config.outbound) as session:
                return external_post.post_to_external_server(
                    session, url, request.body, headers, timeout_ms / 1000
                )
        except requests.RequestException as error:
            raise webhook_protocol.RetryableWebhookError(
                f"{type(error).__name__}: {str(error)[-160:]}"
            ) from None
        except MeshError:
            raise
        except Exception as error:  # noqa: BLE001 (a library failure must not count as a decision)
            raise MalformedMessageError(
                f"the webhook request failed: {type(error).__name__}"
            ) from None

    try:
        return threaded_calls.run_with_heartbeats(waiter, sockets, send_request, timeout_ms)
    except PeerUnreachableError:
        raise webhook_protocol.RetryableWebhookError("timed out") from None


NONCE_BYTES = 16
SECRET_FILE_SETTING = "approval.webhook_secret_file"
BACKOFF_MS_MIN = 500
BACKOFF_MS_MAX = 30_000


class WebhookConfig(RedactedRepr, msgspec.Struct, frozen=True):
    """The webhook's URL, shared secret, TLS context and retry settings."""

    url: str
    secret: bytes
    get_context: Callable[[], ssl.SSLContext]
    timeout_ms: int
    retries: int
    total_ms: int
    backoff_ms: int = BACKOFF_MS_MIN
    outbound: OutboundSettings = NO_PROXY


def load_webhook_config(
    settings: ApprovalSettings, paths: Paths, outbound: OutboundSettings = NO_PROXY
) -> WebhookConfig:
    """Build the webhook configuration. A CA file replaces the system's and the mesh's CAs.

    Raises:
        SettingsError: The secret is missing, too short or readable by others, or the CA file is
            invalid.
    """
    ca_file = paths.home / settings.webhook_ca_file if settings.webhook_ca_file else None
    try:
        pinned = (
            external_post.build_tls_context(paths, ca_file, only_ca_file=True) if ca_file else None
        )
    except OSError as error:
        raise SettingsError(
            f"approval.webhook_ca_file: cannot load {ca_file}: {error}",
            hint="set it to a PEM file with the CA certificates for the webhook",
        ) from None
    return WebhookConfig(
        url=settings.webhook,
        secret=read_secret_file(paths.home / settings.webhook_secret_file, SECRET_FILE_SETTING),
        get_context=lambda: pinned or external_post.build_tls_context(paths),
        timeout_ms=settings.webhook_timeout.ms,
        retries=settings.webhook_retries,
        total_ms=settings.timeout.ms,
        outbound=outbound,
    )


class WebhookDecider:
    """Asks a webhook to decide. Without a valid answer, the request is left for an operator."""

    def __init__(self, config: WebhookConfig) -> None:
        self._config = config

    def decide(self, item: RequestApproval, waiter: threaded_calls.Waiter) -> ApprovalResult | None:
        """Return the webhook's decision, a deferral, or None if the process is stopping."""
        deadline_ms = boottime_ms() + self._config.total_ms
        last_error = "timed out"
        for attempt in range(self._config.retries + 1):
            left_ms = deadline_ms - boottime_ms()
            if left_ms <= 0:
                break
            try:
                return self._post_join_request_once(
                    item, waiter, min(left_ms, self._config.timeout_ms)
                )
            except webhook_protocol.RetryableWebhookError as error:
                last_error = str(error)
            except MalformedMessageError as error:
                last_error = error.detail
                break
            if attempt < self._config.retries:
                pause_ms = compute_backoff_ms(attempt, self._config.backoff_ms, BACKOFF_MS_MAX)
                if not _sleep_unless_stopped(
                    waiter, min(pause_ms, max(0, deadline_ms - boottime_ms()))
                ):
                    return None
        log(
            EventName.APPROVAL_DEFERRED,
            level="warning",
            host=item.host,
            approval_id=item.approval_id,
            reason=f"the webhook returned no decision: {last_error}",
        )
        return make_leave_pending_result()

    def _post_join_request_once(
        self, item: RequestApproval, waiter: threaded_calls.Waiter, timeout_ms: int
    ) -> ApprovalResult | None:
        """Post the join request to the webhook once, with a fresh nonce and signature."""
        config = self._config
        request = webhook_protocol.build_signed_request(
            item, config.secret, secrets.token_hex(NONCE_BYTES), wall_clock_s()
        )
        try:
            reply = post_webhook_request(waiter, config, request, timeout_ms)
        except threaded_calls.WorkerShuttingDownError:
            return None
        signature = reply.headers.get(webhook_protocol.SIGNATURE_HEADER.lower(), "")
        return webhook_protocol.verify_and_parse_response(
            reply.status, reply.body, signature, config.secret, request
        )


def _sleep_unless_stopped(waiter: threaded_calls.Waiter, pause_ms: int) -> bool:
    """Wait for `pause_ms`. Return False if the process was asked to stop."""
    deadline_ms = boottime_ms() + pause_ms
    while (left_ms := deadline_ms - boottime_ms()) > 0 and not waiter.stopping():
        waiter.wait(left_ms)
    return not waiter.stopping()
