"""Send ACME requests to the current primary, retrying while there is none.

Clients give up immediately on a 503 but wait about 30 s for a response, so requests are held during
a switchover or a primary restart. Retrying is safe: a repeated request returns the same account
or certificate, and at worst leaves an unused order.
"""

import asyncio

from broker.common import errors
from broker.common.clock import boottime_ms
from broker.wire.base import Reply
from broker.wire.certificates.acme import ACMERelayBody, ACMERequest
from broker.wire.node import GetNode, NodeView
from broker.wire.routes import mesh_routes
from workers.shared.httpserver.routes import BrokerRequester, validate_request
from workers.shared.peers.primary_relay import PrimaryRelay

HOLD_MS = 25_000
"""How long a request is held. lego and Caddy time out after 30 s, certbot after 45 s."""
REQUEST_TIMEOUT_MS = 5_000
RETRY_DELAY_S = 0.25
TRANSIENT_ERRORS = frozenset(
    {
        errors.ErrorCode.NOT_PRIMARY,
        errors.ErrorCode.UNAVAILABLE,
        errors.ErrorCode.UNREGISTERED,
        errors.ErrorCode.PEER_UNREACHABLE,
        errors.ErrorCode.TIMEOUT,
        errors.ErrorCode.STALE_TERM,
    }
)
"""Transient errors during a change of primary, which are retried."""


class PrimaryClient:
    """Sends requests to the local broker, or relays them to the primary on a standby."""

    def __init__(
        self, broker: BrokerRequester, relay: PrimaryRelay, hold_ms: int = HOLD_MS
    ) -> None:
        self._broker = broker
        self._relay = relay
        self._hold_ms = hold_ms

    async def request[R: Reply](self, request: ACMERequest, reply_type: type[R]) -> R:
        """Return the primary's reply, retrying transient errors.

        Raises:
            MeshError: The request was rejected, or no primary was available in time.
        """
        validate_request(request)
        deadline_ms = boottime_ms() + self._hold_ms
        while True:
            left_ms = max(RETRY_DELAY_S * 1000, deadline_ms - boottime_ms())
            try:
                async with asyncio.timeout(left_ms / 1000):
                    return await self._send_locally_or_relay(request, reply_type)
            except TimeoutError:
                raise errors.NotPrimaryError("no primary is available") from None
            except errors.MeshError as error:
                if (
                    error.code not in TRANSIENT_ERRORS
                    or boottime_ms() + RETRY_DELAY_S * 1000 >= deadline_ms
                ):
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def _send_locally_or_relay[R: Reply](
        self, request: ACMERequest, reply_type: type[R]
    ) -> R:
        try:
            return await self._broker.ask(request, reply_type, timeout_ms=REQUEST_TIMEOUT_MS)
        except errors.NotPrimaryError:
            node = await self._broker.ask(GetNode(), NodeView, timeout_ms=REQUEST_TIMEOUT_MS)
            primary = node.mesh.primary if node.mesh else None
            if node.role in {"none", "member"}:
                raise errors.WithheldError(
                    f"{node.host} does not hold the CA key and cannot issue certificates",
                    hint="use the primary or a standby",
                ) from None
            if primary is None or primary.host == node.host:
                raise
        body = ACMERelayBody(request)
        reply = (await self._relay.call(primary, mesh_routes.RELAY_ACME, body)).answer
        if not isinstance(reply, reply_type):
            raise errors.InternalError("the primary sent an unexpected reply")
        return reply
