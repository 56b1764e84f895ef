"""The routes behind `device make --link`. They are local, so an API token opens no port."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.wire.certificates.phone_link import LINKS_PATH, CreatePhoneLinkBody, PhoneLink
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    make_json_response,
)

if TYPE_CHECKING:
    from workers.console.phone_links.server import PhoneLinks

LoadLinks = Callable[[], "PhoneLinks"]
"""Returns the console's links, whose code is imported on first use."""


def build_link_routes(load: LoadLinks) -> tuple[Route, ...]:
    async def create(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        body = request.get_typed_body(CreatePhoneLinkBody)
        return make_json_response(await load().create(body, request.caller))

    async def get(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        return make_json_response(await load().get(request.parameters["id"], request.caller))

    async def close(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        link = await load().get(request.parameters["id"], request.caller)
        await load().end(link.link_id)
        return await get(request, broker)

    return (
        Route(
            method="POST",
            path=LINKS_PATH,
            summary="Open a ten-minute link that takes a key and certificate to a phone.",
            body=CreatePhoneLinkBody,
            reply=PhoneLink,
            serve=create,
            idempotent=False,
        ),
        Route(
            method="GET",
            path=f"{LINKS_PATH}/{{id}}",
            summary="Show whether a link was used.",
            reply=PhoneLink,
            serve=get,
        ),
        Route(
            method="POST",
            path=f"{LINKS_PATH}/{{id}}/close",
            summary="Close a link.",
            reply=PhoneLink,
            serve=close,
            idempotent=False,
        ),
    )
