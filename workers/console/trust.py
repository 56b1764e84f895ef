"""The API route that exports the CA certificates and CRLs."""

from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply
from workers.shared.httpserver import routes
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache

_trust = CACertificateAndCRLCache()


async def _get_ca_certificates(
    _request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    return routes.make_json_response(await _trust.read(broker))


TRUST_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/ca/trust",
        summary="Get the root and intermediate certificates and their CRLs.",
        reply=CACertificatesAndCRLsReply,
        serve=_get_ca_certificates,
        scope="read",
    ),
)
