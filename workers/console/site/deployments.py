"""The deployments page: the certificates that all hosts deploy, with the problems first."""

from broker.wire.deployments import DeploymentsView
from workers.console.deployments import DEPLOYMENTS_QUERY, build_list_deployments_request
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, validate_request


async def _build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    page = validate_request(build_list_deployments_request(request))
    return {"view": await broker.ask(page, DeploymentsView)}


DEPLOYMENTS = DashboardPageSpec(
    path="/deployments",
    title="Deployments",
    template="deployments.html",
    compose=_build_page_context,
    query=DEPLOYMENTS_QUERY,
    roster=False,
)
