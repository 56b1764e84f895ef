"""The API route with which any node gives up names of one of its own services."""

from contextlib import closing

from broker.common.errors import ConflictError, NotFoundError
from broker.common.runtime.paths import Paths
from broker.wire.base import copy_fields
from broker.wire.certificates import guests as wire
from broker.wire.node import GetNode, NodeView
from broker.wire.routes import mesh_routes
from workers.shared.httpserver import routes
from workers.shared.peers.primary_relay import PrimaryRelay

TIMEOUT_S = 5.0


def build_release_route(paths: Paths) -> routes.Route:
    async def release(
        request: routes.HTTPRequest, broker: routes.BrokerRequester
    ) -> routes.HTTPResponse:
        label = request.parameters["name"]
        body = request.get_typed_body(wire.ReleaseServiceBody)
        own = routes.validate_request(
            copy_fields(wire.ReleaseService, body, label=label, peer=None)
        )
        node = await broker.ask(GetNode(), NodeView)
        primary = node.mesh.primary if node.mesh and node.role != "primary" else None
        if primary is None:
            return routes.make_json_response(await broker.ask(own, wire.ServiceReleased))
        route = mesh_routes.RELEASE_SERVICE_DRY_RUN if body.dry_run else mesh_routes.RELEASE_SERVICE
        with closing(PrimaryRelay(paths)) as relay:
            try:
                reply = await relay.call(primary, route, body, TIMEOUT_S, name=label)
            except NotFoundError:
                action = "ask for a dry run" if body.dry_run else "give up a service's names"
                raise ConflictError(
                    f"the primary {primary.host} runs an older release, in which a host cannot "
                    f"{action}",
                    hint=f"upgrade certmesh on {primary.host} and restart it",
                ) from None
        return routes.make_json_response(reply)

    return routes.Route(
        method="POST",
        path=wire.RELEASE_PATH,
        summary="Give up some or all names of one of this host's services. Supports dry_run.",
        body=wire.ReleaseServiceBody,
        reply=wire.ServiceReleased,
        serve=release,
    )
