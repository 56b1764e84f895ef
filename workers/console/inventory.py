"""The API route that lists certificates, whatever their holder."""

from typing import cast, get_args

from broker.wire.certificates import inventory as wire
from workers.shared.httpserver import routes

CERTIFICATES_QUERY = (
    routes.StrQueryParameter(
        name="state",
        summary="Only certificates in this state. By default, all that have not expired.",
        choices=tuple(filter(None, get_args(wire.CertificateStateFilter))),
    ),
    routes.StrQueryParameter(name="kind", summary="Only certificates of this kind."),
    routes.StrQueryParameter(
        name="holder", summary="Only certificates of this host, service, device or person."
    ),
    routes.IntQueryParameter(name="limit", summary="Maximum number of certificates.", default=200),
    routes.StrQueryParameter(name="after", summary="The `next_after` value of the previous page."),
)


def build_list_certificates_request(request: routes.HTTPRequest) -> wire.ListCertificates:
    return wire.ListCertificates(
        state=cast("wire.CertificateStateFilter", request.query.get("state", "")),
        holder_kind=request.query.get("kind", ""),
        holder=request.query.get("holder", ""),
        after=request.query.get("after", ""),
        limit=request.get_int_query_parameter("limit"),
    )


INVENTORY_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/certificates",
        summary="List all certificates, earliest expiry first.",
        build_request=build_list_certificates_request,
        reply=wire.CertificatesView,
        scope="read",
        query=CERTIFICATES_QUERY,
    ),
)
