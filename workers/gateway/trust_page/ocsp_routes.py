"""The OCSP routes, which both the trust page and the revocation check serve."""

import asyncio
from functools import partial

from msgspec.structs import replace

from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Body
from workers.gateway.trust_page.ocsp_hold import RequestHold
from workers.shared.httpserver.listener import parse_host_and_port
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse, Route

REQUEST_BYTES_MAX = 8192
BARE = "bare"
"""In the path or the query, asks for a response without the intermediate."""
GO_AGENT = "Go-http-client/"


class _RawBody(Body, frozen=True):
    content: bytes


def build_ocsp_routes(settings: Settings, *, is_local: bool = False) -> tuple[Route, ...]:
    """Return the routes. A member relays only if `is_local`, so no request travels in a circle."""
    turn = asyncio.Lock()
    hold = RequestHold()
    port = parse_host_and_port(settings.listen.http)[1] if settings.listen.http else 0

    async def serve(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        from workers.gateway.trust_page import ocsp  # noqa: PLC0415 (cryptography takes memory)

        rest = request.parameters.get("request", "")  # an encoded request starts with M
        if request.body is None:
            der = ocsp.decode_path(rest.removeprefix(BARE))
        else:
            der = request.get_typed_body(_RawBody).content
        attempt = partial(
            ocsp.respond,
            der,
            broker,
            turn,
            bare=rest.startswith(BARE)
            or BARE in request.query
            or request.head.agent.startswith(GO_AGENT),
            is_enabled=settings.ocsp.enabled,
            standby_port=0 if "relayed" in request.query else port,  # key holders share the port
            member_port=settings.ocsp.relay_port if is_local else 0,
        )
        if "relayed" in request.query or "from-member" in request.query:
            return await attempt()  # the first node holds it, and may find another primary
        return await hold.answer(attempt)

    summary = "Get the status of a certificate by OCSP."
    # Many clients leave the `/` of base64 unescaped.
    get = Route(
        method="GET",
        path="/ocsp/{request}",
        takes_rest=True,
        summary=summary,
        reply=Ack,
        serve=serve,
    )
    post = replace(
        get,
        method="POST",
        body=_RawBody,
        body_bytes=REQUEST_BYTES_MAX,
        decode=lambda raw, _kind: _RawBody(raw),
    )
    return (
        get,
        post,
        *(replace(post, path=path, takes_rest=False) for path in ("/ocsp", "/ocsp/")),
    )
