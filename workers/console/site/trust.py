"""Downloads of the root certificate as PEM, DER or an Apple configuration profile."""

from broker.certfiles.root_formats import MEDIA_TYPES, ROOT_FILES, encode_root
from broker.errors import NotFoundError
from broker.wire.authority import CAInfoView, GetCAInfo
from broker.wire.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from workers.console.site.page_spec import NonJSONReplyPlaceholder
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse, Route


def build_root_cert_download_routes() -> tuple[Route, ...]:
    """Return the route that downloads the root certificate."""
    return (
        Route(
            method="GET",
            path="/trust/{name}",
            summary="Download the root certificate as PEM, DER or an Apple profile.",
            reply=NonJSONReplyPlaceholder,
            serve=_serve_root_certificate_download,
            scope="read",
        ),
    )


async def _serve_root_certificate_download(
    request: HTTPRequest, broker: BrokerRequester
) -> HTTPResponse:
    root = (await broker.ask(GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)).root
    authority = await broker.ask(GetCAInfo(), CAInfoView)
    name = request.parameters["name"]
    if name not in ROOT_FILES:
        raise NotFoundError("no such file")
    content = encode_root(root, ROOT_FILES[name], authority.mesh_name)
    headers = {"Content-Disposition": f'attachment; filename="certmesh-{name}"'}
    return HTTPResponse(content, content_type=MEDIA_TYPES[ROOT_FILES[name]], headers=headers)
