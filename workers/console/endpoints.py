"""Routes for the endpoints that broker requests declare with `@endpoint`."""

from broker.wire import api, messages
from broker.wire.base import Request
from workers.shared.httpserver.routes import HTTPRequest, Route


def build_route(endpoint: api.Endpoint) -> Route:
    """Return the route of an endpoint. It ignores the query string, which is not validated."""

    def build_request(request: HTTPRequest) -> Request:
        caller = {
            "operator": request.caller.operator,
            "own_guests_only": request.caller.lacks_admin_scope,
            "by_token_or_session": request.caller.is_token_or_session,
            "by_page": False,
        }
        return endpoint.build_request(request.parameters, request.body, caller)

    return Route(
        method=endpoint.method,
        path=endpoint.path,
        summary=endpoint.summary,
        scope=endpoint.scope,
        body=endpoint.body,
        build_request=build_request,
        reply=endpoint.reply,
        timeout_ms=endpoint.timeout_ms,
        idempotent=endpoint.idempotent,
    )


ENDPOINT_ROUTES = tuple(map(build_route, messages.ENDPOINTS))
