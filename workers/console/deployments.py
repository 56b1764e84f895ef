"""The API route that lists deployments."""

from broker.wire.certificates.deployments import DeploymentsView, ListDeployments
from workers.shared.httpserver import routes

DEPLOYMENTS_QUERY = (
    routes.StrQueryParameter(name="host", summary="Only the certificates on this host."),
    routes.IntQueryParameter(
        name="limit", summary="Maximum number of hosts, up to 64.", default=50
    ),
    routes.StrQueryParameter(name="after", summary="The `next_after` value of the previous page."),
)


def build_list_deployments_request(request: routes.HTTPRequest) -> ListDeployments:
    return ListDeployments(
        host=request.query.get("host", "").lower(),
        after=request.query.get("after", ""),
        limit=request.get_int_query_parameter("limit"),
    )


DEPLOYMENT_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/deployments",
        summary="List the deployed host, service and SSH certificates with their state, by host.",
        build_request=build_list_deployments_request,
        reply=DeploymentsView,
        scope="read",
        query=DEPLOYMENTS_QUERY,
    ),
)
