"""Sans-IO request checks and response builders of the gateway."""

import re

from broker.common import errors
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.wire.cluster.replication import JournalPageReply
from broker.wire.hosts.enrollment import JoinAnswer
from broker.wire.hosts.roster import AuthenticatedPeer, TrustBundleReply
from broker.wire.mesh_api import REPLY_JSON, JoinBody
from broker.wire.routes import enroll_routes
from broker.wire.routes.declaration import OCTET_STREAM
from workers.shared.certificates.pem import encode_crl_pem
from workers.shared.httpserver.problem import to_retry_after_seconds
from workers.shared.httpserver.routes import HTTPRequest, HTTPResponse
from workers.shared.trust_page.headers import CRL_TYPE

ACCEPTED = 202
NOT_MODIFIED = 304
PEM_TYPE = enroll_routes.CRL_PEM.media
_VERSION_TAG = re.compile(r'(?:W/)?"([0-9]{1,15})\.([0-9]{1,15})"')


def check_peer_certificate_not_expired(peer: AuthenticatedPeer, now: UnixSeconds) -> None:
    """Raise NotAMemberError if the peer's certificate has expired since the handshake.

    A certificate is still valid at exactly `not_after` (RFC 5280, 4.1.2.5).
    """
    if now > peer.not_after:
        raise errors.NotAMemberError(
            "the client certificate has expired",
            hint=t"{Command('certmesh cert renew', on='that host')}, or join again",
        )


def require_either_invite_or_totp(body: JoinBody) -> JoinBody:
    """Return `body`, or raise MalformedMessageError unless it has exactly one credential."""
    if bool(body.invite_secret) == bool(body.totp_code):
        raise errors.MalformedMessageError(
            "request body: exactly one of `invite` and `totp` is required"
        )
    return body


def require_join_ticket_bearer_secret(request: HTTPRequest) -> str:
    """Return the bearer secret with which a host polls its pending join request.

    Raises `BadCredentialError` if it is missing.
    """
    if not request.bearer:
        raise errors.BadCredentialError(
            "the ticket secret is missing", hint="send it as `Authorization: Bearer ...`"
        )
    return request.bearer


def build_join_response(answer: JoinAnswer, _request: HTTPRequest) -> HTTPResponse:
    """Return 200 with the certificate, or 202 with the URL to poll."""
    body = REPLY_JSON.encode(answer)
    if answer.issued is not None:
        return HTTPResponse(body)
    headers = {
        "Location": enroll_routes.POLL_JOIN.format_path(ticket=answer.ticket_id),
        "Retry-After": str(to_retry_after_seconds(answer.retry_after_ms)),
    }
    return HTTPResponse(body, ACCEPTED, headers=headers)


def parse_client_trust_bundle_version(request: HTTPRequest) -> tuple[int, int]:
    """Return the version (term, sequence) of the trust bundle that the client already has.

    They come from `?term=` and `?after=`, or from `If-None-Match`. A sequence without a term counts
    as older than every bundle, because another primary may have used the same number.
    """
    if "after" in request.query:
        return request.get_int_query_parameter("term", 0), request.get_int_query_parameter(
            "after", 0
        )
    tag = _VERSION_TAG.fullmatch(request.etag)
    return (int(tag[1]), int(tag[2])) if tag else (0, 0)


def build_trust_bundle_response(answer: TrustBundleReply, _request: HTTPRequest) -> HTTPResponse:
    """Return the signed trust bundle, or 304 if the client already has the current one."""
    headers = {"ETag": f'"{answer.term}.{answer.bundle_sequence}"'}
    if not answer.bundle:
        return HTTPResponse(b"", NOT_MODIFIED, OCTET_STREAM, headers)
    return HTTPResponse(answer.bundle, 200, OCTET_STREAM, headers)


def build_journal_page_response(answer: JournalPageReply, _request: HTTPRequest) -> HTTPResponse:
    """Return a page of the journal exactly as the broker encoded it."""
    return HTTPResponse(answer.page, content_type=OCTET_STREAM)


def build_der_crl_response(crl: bytes, crl_number: int, etag: str) -> HTTPResponse:
    """Return the latest CRL as DER, or raise NotFoundError if there is none."""
    if not crl:
        raise errors.NotFoundError("no CRL has been issued yet")
    return _build_crl_or_not_modified_response(crl, CRL_TYPE, crl_number, etag)


def build_pem_crl_response(crls: tuple[bytes, ...], crl_number: int, etag: str) -> HTTPResponse:
    """Return the CRLs as PEM, starting with the intermediate CA's.

    Raises:
        NotFoundError: The intermediate CA has not issued a CRL yet.
    """
    if not crls[0]:
        raise errors.NotFoundError("no CRL has been issued yet")
    text = "".join(encode_crl_pem(der) for der in crls if der)
    return _build_crl_or_not_modified_response(text.encode("ascii"), PEM_TYPE, crl_number, etag)


def _build_crl_or_not_modified_response(
    content: bytes, content_type: str, crl_number: int, etag: str
) -> HTTPResponse:
    headers = {"ETag": f'"{crl_number}"'}
    if etag.removeprefix("W/") == headers["ETag"]:
        return HTTPResponse(b"", NOT_MODIFIED, content_type, headers)
    return HTTPResponse(content, 200, content_type, headers)
