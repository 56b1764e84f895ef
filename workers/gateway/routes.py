"""Route tables of the enrollment port and the mesh port, built from `broker.wire.routes`.

Only a route that does more than pass its body to the broker and return JSON has code here.
"""

import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from broker.wire import mesh_api
from broker.wire.base import Request, copy_fields
from broker.wire.cluster import copy_transfer, forwarding, replication
from broker.wire.hosts import enrollment as wire
from broker.wire.hosts import roster
from broker.wire.routes import enroll_routes, mesh_routes
from broker.wire.routes.declaration import OCTET_STREAM, AnyNodeRoute
from workers.gateway import request_rules
from workers.shared.httpserver import routes
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache
from workers.shared.trust_page.headers import HTML_HEADERS, HTML_TYPE

TEST_PAGE = b"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark"><link rel="icon" href="data:,">
<title>certmesh test page</title>
<body style="max-width: 36rem; margin: 3rem auto; padding: 1rem; font: 1rem/1.5 system-ui">
<h1>certmesh test page</h1>
<p>If this page opened without a warning, your device trusts the root certificate. You are done.
<p>If you had to click through a warning, it does not. Repeat the steps on the trust page.
"""


async def _serve_trust_test_page(
    _request: routes.HTTPRequest, _broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    return routes.HTTPResponse(TEST_PAGE, content_type=HTML_TYPE, headers=HTML_HEADERS)


def _build_anonymous_request(declared: AnyNodeRoute, request: routes.HTTPRequest) -> Request:
    caller = {"source": request.caller.source}
    return declared.build_request(request.body, request.parameters, caller)


def _build_member_request(declared: AnyNodeRoute, request: routes.HTTPRequest) -> Request:
    caller = {"source": request.caller.source, "peer": request.peer}
    return declared.build_request(request.body, request.parameters, caller)


def _build_join_request(request: routes.HTTPRequest) -> Request:
    request_rules.require_either_invite_or_totp(request.get_typed_body(mesh_api.JoinBody))
    return _build_anonymous_request(enroll_routes.JOIN, request)


def _build_poll_pending_join_request(request: routes.HTTPRequest) -> wire.PollPendingJoinRequest:
    return wire.PollPendingJoinRequest(
        ticket_id=request.parameters["ticket"],
        ticket_secret=request_rules.require_join_ticket_bearer_secret(request),
    )


def _build_root_pem_response(
    answer: wire.CACertificatesAndCRLsReply, _request: routes.HTTPRequest
) -> routes.HTTPResponse:
    pem = ssl.DER_cert_to_PEM_cert(answer.root)
    return routes.HTTPResponse(pem.encode(), content_type=enroll_routes.ROOT_PEM.media)


_trust = CACertificateAndCRLCache()


async def _serve_der_crl(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    answer = await _trust.read(broker)
    return request_rules.build_der_crl_response(answer.crl, answer.crl_number, request.etag)


async def _serve_pem_crls(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    answer = await _trust.read(broker)
    crls = (answer.crl, answer.root_crl, *answer.other_lists)
    return request_rules.build_pem_crl_response(crls, answer.crl_number, request.etag)


def _build_trust_bundle_request(request: routes.HTTPRequest) -> roster.GetTrustBundle:
    term, sequence = request_rules.parse_client_trust_bundle_version(request)
    return roster.GetTrustBundle(after=sequence, after_term=term, peer=request.caller.peer)


def _build_copy_chunk_response(
    chunk: copy_transfer.CopyChunk, _request: routes.HTTPRequest
) -> routes.HTTPResponse:
    return routes.HTTPResponse(chunk.data, content_type=OCTET_STREAM)


def _get_long_poll_wait_ms(request: routes.HTTPRequest) -> int:
    """Return how long a standby's journal request may wait for new entries."""
    return request.get_typed_body(replication.JournalLongPollBody).wait_ms


async def _serve_forwarded(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    """Pass on an operator's request under the ID that it had on the standby."""
    body = request.get_typed_body(forwarding.ForwardBody)
    reply = await broker.ask(
        copy_fields(forwarding.HandleForwardedRequest, body, peer=request.peer),
        mesh_routes.FORWARD.reply,
        timeout_ms=mesh_routes.FORWARD.timeout_ms,
        request_id=body.request_id,
    )
    return routes.make_json_response(reply)


_HAND_WRITTEN: dict[AnyNodeRoute, dict[str, Any]] = {
    enroll_routes.TEST_PAGE: {"serve": _serve_trust_test_page},
    enroll_routes.JOIN: {
        "build_request": _build_join_request,
        "render": request_rules.build_join_response,
    },
    enroll_routes.POLL_JOIN: {
        "build_request": _build_poll_pending_join_request,
        "render": request_rules.build_join_response,
    },
    enroll_routes.ROOT_PEM: {"render": _build_root_pem_response},
    enroll_routes.CRL_DER: {"serve": _serve_der_crl},
    enroll_routes.CRL_PEM: {"serve": _serve_pem_crls},
    enroll_routes.BUNDLE: {
        "build_request": _build_trust_bundle_request,
        "render": request_rules.build_trust_bundle_response,
    },
    enroll_routes.OFFER_BUNDLE: {"render": request_rules.build_trust_bundle_response},
    enroll_routes.HANDOVER: {"render": request_rules.build_trust_bundle_response},
    mesh_routes.CRL_PEM: {"serve": _serve_pem_crls},
    mesh_routes.BACKUP_COPY: {"render": _build_copy_chunk_response},
    mesh_routes.READ_JOURNAL: {
        "render": request_rules.build_journal_page_response,
        "defer": _get_long_poll_wait_ms,
    },
    mesh_routes.FORWARD: {"serve": _serve_forwarded},
}
"""The attributes of `routes.Route` that do not follow from a declaration."""


def _build_route(
    declared: AnyNodeRoute, build: Callable[[AnyNodeRoute, routes.HTTPRequest], Request]
) -> routes.Route:
    route = routes.Route(
        method=declared.method,
        path=declared.path,
        summary=declared.summary,
        body=declared.body,
        reply=declared.reply,
        build_request=partial(build, declared) if declared.request else None,
        query=tuple(
            routes.IntQueryParameter(name=name, summary=summary)
            for name, summary in declared.query.items()
        ),
        body_bytes=declared.body_bytes,
        timeout_ms=declared.timeout_ms,
        statuses=declared.statuses,
        media=declared.media,
    )
    return replace(route, **_HAND_WRITTEN.get(declared, {}))


ENROLL_ROUTES = tuple(_build_route(one, _build_anonymous_request) for one in enroll_routes.ROUTES)
MESH_ROUTES = tuple(_build_route(one, _build_member_request) for one in mesh_routes.ROUTES)
