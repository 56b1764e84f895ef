"""The page that helps a device to trust this CA, and the downloads of the root certificate."""

import asyncio

from cryptography import x509

from broker.common.certfiles import root_formats
from broker.common.certfiles.describe import list_permitted_names
from broker.common.errors import NotFoundError, SettingsError
from broker.common.host.trust_page import get_trust_page_url
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.node import GetNode, NodeView
from workers.console.site.page_spec import Content, DashboardPageSpec, NonJSONReplyPlaceholder
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse, Route


def build_root_cert_download_routes() -> tuple[Route, ...]:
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
    mesh = (await broker.ask(GetNode(), NodeView)).mesh
    name = request.parameters["name"]
    if name not in root_formats.ROOT_FILES:
        raise NotFoundError("no such file")
    content = root_formats.encode_root_certificate(
        root, root_formats.ROOT_FILES[name], mesh.name if mesh else ""
    )
    headers = {"Content-Disposition": f'attachment; filename="certmesh-{name}"'}
    return HTTPResponse(
        content,
        content_type=root_formats.MEDIA_TYPES[root_formats.ROOT_FILES[name]],
        headers=headers,
    )


def build_trust_page_spec(settings: Settings, paths: Paths) -> DashboardPageSpec:
    """Return the dashboard page that explains how to trust the root certificate.

    Its statement about name constraints is read from the certificates.
    """

    def read_url() -> str:
        """A restart for this setting would end the session in which somebody turns the page on."""
        try:
            return get_trust_page_url(load_settings(paths.settings))
        except SettingsError:
            return get_trust_page_url(settings)

    async def build_page_context(_request: HTTPRequest, broker: BrokerRequester) -> Content:
        trust = await broker.ask(GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
        return {
            "url": await asyncio.to_thread(read_url),
            "fingerprints": root_formats.compute_root_fingerprints(trust.root),
            "next_root": root_formats.compute_root_fingerprints(trust.next_root)
            if trust.next_root
            else None,
            "root_permits": _list_constraints(trust.root),
            "issuing_permits": _list_constraints(trust.issuing),
        }

    return DashboardPageSpec(
        path="/trust",
        title="Trust",
        template="trust.html",
        compose=build_page_context,
        roster=False,
    )


def _list_constraints(certificate: bytes) -> list[str]:
    return list_permitted_names(x509.load_der_x509_certificate(certificate)) if certificate else []
