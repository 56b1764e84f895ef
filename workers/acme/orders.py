"""ACME orders, authorizations, challenges, certificates, revocation and renewal information."""

import re
from typing import cast

import msgspec

from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import AlreadyEnrolledError, ConflictError, NotFoundError, RevokedError
from broker.wire.base import Ack
from broker.wire.certificates import acme as wire
from broker.wire.certificates.challenges import ChallengeKind, get_challenge_types_for_name
from workers.acme.accounts import get_sanitized_user_agent
from workers.acme.authentication import JWSVerifier, VerifiedJWS
from workers.acme.logic import problems, resources
from workers.acme.logic.jws import decode_base64url
from workers.acme.logic.urls import BaseURL
from workers.acme.primary_client import PrimaryClient
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse

CREATED = 201
PEM_CHAIN = "application/pem-certificate-chain"
RENEWAL_INFO_RETRY_S = 21_600
CHALLENGE_RETRY_S = 2
NOT_BEFORE_SKEW_S = 300
REVOCATION_REASONS = frozenset({0, 1, 3, 4, 5})
"""Revocation reason codes that a subscriber may use (RFC 5280, 5.3.1)."""
_AUTHORIZATION_ID = re.compile(r"([0-9a-f]{1,128})-([0-9]{1,2})")
_CHALLENGE_ID = re.compile(r"([0-9a-f]{1,128}-([0-9]{1,2}))(?:-(http-01|dns-01|tls-alpn-01))?")


class OrderHandler:
    """Handlers for ACME orders and their related resources."""

    def __init__(self, primary: PrimaryClient, verifier: JWSVerifier) -> None:
        self._primary = primary
        self._verifier = verifier

    async def create_order(self, request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        """Create an order. Its names may be granted already, need a challenge or need approval."""
        content = signed.decoded_payload
        if content.get("profile"):
            raise problems.ACMEError(
                "invalidProfile",
                problems.BAD_REQUEST,
                "this CA does not support certificate profiles",
            )
        not_before = resources.parse_timestamp(content, "notBefore")
        if not_before is not None and abs(not_before - wall_clock_s()) > NOT_BEFORE_SKEW_S:
            raise problems.make_malformed_error(
                "notBefore must be the current time", hint="omit notBefore"
            )
        replaces = content.get("replaces") or ""
        replaced_serial = resources.parse_certificate_id(replaces)[1] if replaces else ""
        broker_request = wire.PlaceACMEOrder(
            signer=signed.signing_account,
            names=resources.parse_identifiers(content),
            source=request.caller.source,
            client=get_sanitized_user_agent(request),
            not_after=resources.parse_timestamp(content, "notAfter"),
            replaces=replaces,
            replaced_serial=replaced_serial,
        )
        try:
            view = await self._primary.request(broker_request, wire.ACMEOrderView)
        except AlreadyEnrolledError as error:
            raise problems.ACMEError(
                "alreadyReplaced", problems.CONFLICT, error.detail, hint=error.hint
            ) from None
        except ConflictError as error:  # elsewhere, a conflict means orderNotReady
            raise problems.ACMEError(
                "rejectedIdentifier", problems.FORBIDDEN, error.detail, hint=error.hint
            ) from None
        if view.order is None:
            raise problems.ACMEError(
                "userActionRequired",
                problems.FORBIDDEN,
                f"an operator must approve these names; verification words: {' '.join(view.words)}",
                hint="compare them (on the CA: certmesh approval list), approve the request and "
                "try again",
            )
        return _build_order_response(signed.base_url, view.order, CREATED)

    async def get_order(self, request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        return _build_order_response(
            signed.base_url, await self._load_order(signed, request.parameters["order"])
        )

    async def finalize_order(self, request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        """Submit the CSR and return the order with its certificate URL."""
        csr = signed.decoded_payload.get("csr")
        if not isinstance(csr, str):
            raise problems.make_malformed_error("the csr field is missing")
        order_id = request.parameters["order"]
        csr_der = decode_base64url(csr, "csr")
        own_key = signed.key.spki_hash
        broker_request = wire.FinalizeACMEOrder(signed.signing_account, order_id, csr_der, own_key)
        return _build_order_response(
            signed.base_url, await self._request_order_from_primary(broker_request)
        )

    async def certificate(self, request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        """Return the certificate chain. The `/short` form omits the path to a previous root."""
        order_id = request.parameters["order"]
        short = "form" in request.parameters
        if short and request.parameters["form"] != "short":
            raise NotFoundError("no such certificate chain")
        broker_request = wire.GetACMECertificate(signed.signing_account, order_id)
        certificate = await self._primary.request(broker_request, wire.ACMECertificate)
        alternate_url = signed.base_url.url("cert", order_id, *([] if short else ["short"]))
        headers = {"Link": f'<{alternate_url}>;rel="alternate"'} if certificate.cross else {}
        return HTTPResponse(
            resources.encode_pem_chain(certificate, short=short), 200, PEM_CHAIN, headers
        )

    async def get_or_deactivate_authorization(
        self, request: HTTPRequest, signed: VerifiedJWS
    ) -> HTTPResponse:
        """Return or deactivate an authorization."""
        order, index = await self._load_order_for_authorization_id(
            signed, request.parameters["name"]
        )
        if signed.decoded_payload.get("status") == "deactivated":
            broker_request = wire.DeactivateACMEAuthorization(
                signed.signing_account, order.order_id, index
            )
            order = await self._request_order_from_primary(broker_request)
        return _build_json_response(
            resources.build_authorization_object(signed.base_url, order, index),
            headers=_build_retry_header(order, index),
        )

    async def challenge(self, request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        """Return a challenge, starting its validation unless the request is a POST-as-GET.

        certbot fails without the `Link: rel="up"` header.
        """
        match = _CHALLENGE_ID.fullmatch(request.parameters["name"])
        if match is None:
            raise NotFoundError("no such challenge")
        name = match[1]
        order, index = await self._load_order_for_authorization_id(signed, name)
        kind = match[3] or get_challenge_types_for_name(order.names[index])[0]
        if not resources.is_challenge_type_offered(order, index, kind):
            raise NotFoundError("no such challenge")
        if signed.message.payload and resources.is_challenge_pending(order, index):
            signed.message.decode_json_payload()
            broker_request = wire.StartACMEChallenge(
                signed.signing_account, order.order_id, index, cast("ChallengeKind", kind)
            )
            order = await self._request_order_from_primary(broker_request)
        up = {"Link": f'<{signed.base_url.url("authz", name)}>;rel="up"'}
        return _build_json_response(
            resources.build_challenge_object(signed.base_url, order, index, kind),
            headers=up | _build_retry_header(order, index),
        )

    async def revoke(self, _request: HTTPRequest, signed: VerifiedJWS) -> HTTPResponse:
        """Revoke a certificate. The request is signed by an account or by the certificate's key."""
        content = signed.decoded_payload
        certificate = content.get("certificate")
        reason = content.get("reason")
        if not isinstance(certificate, str):
            raise problems.make_malformed_error("the certificate field is missing")
        if reason is not None and (type(reason) is not int or reason not in REVOCATION_REASONS):
            raise problems.ACMEError(
                "badRevocationReason",
                problems.BAD_REQUEST,
                "the revocation reason must be 0, 1, 3, 4 or 5 (RFC 5280 5.3.1)",
            )
        broker_request = wire.RevokeACMECertificate(
            certificate=decode_base64url(certificate, "certificate"),
            signer=signed.signing_account if signed.account_id else None,
            by_key="" if signed.account_id else signed.key.spki_hash,
            reason=reason or 0,
        )
        try:
            await self._primary.request(broker_request, Ack)
        except RevokedError as error:
            if signed.account_id:  # the error may be about the account
                await self._verifier.load_valid_account(signed)
            raise problems.ACMEError("alreadyRevoked", problems.BAD_REQUEST, error.detail) from None
        return HTTPResponse(b"")

    async def get_renewal_info(
        self, request: HTTPRequest, _broker: BrokerRequester
    ) -> HTTPResponse:
        """Return the suggested renewal window (RFC 9773). This request is not authenticated."""
        issuer, serial = resources.parse_certificate_id(request.parameters["certificate"])
        broker_request = wire.GetRenewalWindow(issuer, serial)
        suggested = await self._primary.request(broker_request, wire.RenewalWindow)
        window = {
            "start": format_rfc3339(suggested.start),
            "end": format_rfc3339(suggested.end),
        }
        # The printed client setups read this extension, because a rollover moves the window too.
        return _build_json_response(
            {"suggestedWindow": window, "revoked": suggested.is_revoked},
            headers={"Retry-After": str(RENEWAL_INFO_RETRY_S)},
        )

    async def _load_order(self, signed: VerifiedJWS, order_id: str) -> wire.ACMEOrder:
        return await self._request_order_from_primary(
            wire.GetACMEOrder(signed.signing_account, order_id)
        )

    async def _request_order_from_primary(self, broker_request: wire.ACMERequest) -> wire.ACMEOrder:
        view = await self._primary.request(broker_request, wire.ACMEOrderView)
        assert view.order is not None
        return view.order

    async def _load_order_for_authorization_id(
        self, signed: VerifiedJWS, text: str
    ) -> tuple[wire.ACMEOrder, int]:
        """Parse the authorization ID `text`; return its order and the index of its name."""
        match = _AUTHORIZATION_ID.fullmatch(text)
        if match is None:
            raise NotFoundError("no such authorization")
        order = await self._load_order(signed, match[1])
        if int(match[2]) >= len(order.names):
            raise NotFoundError("no such authorization")
        return order, int(match[2])


def _build_retry_header(order: wire.ACMEOrder, index: int) -> dict[str, str]:
    """Tell the client when to poll a validation that is in progress (RFC 8555, 8.2)."""
    is_processing = resources.is_challenge_processing(order, index)
    return {"Retry-After": str(CHALLENGE_RETRY_S)} if is_processing else {}


def _build_order_response(
    base_url: BaseURL, order: wire.ACMEOrder, status: int = 200
) -> HTTPResponse:
    """Return an order with a `Location` header, which some clients also expect after finalize."""
    headers = {"Location": base_url.url("order", order.order_id)}
    return _build_json_response(resources.build_order_object(base_url, order), status, headers)


def _build_json_response(
    content: resources.JSONObject, status: int = 200, headers: dict[str, str] | None = None
) -> HTTPResponse:
    return HTTPResponse(msgspec.json.encode(content), status, headers=headers or {})
