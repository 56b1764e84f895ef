"""Parse OCSP requests (RFC 6960, appendix A), and pass them to the broker or to a key holder."""

import asyncio
import base64
from collections.abc import Sequence

import aiohttp
import msgspec
from cryptography import x509
from cryptography.x509 import ocsp
from msgspec.structs import replace

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import MeshError
from broker.common.settings.advertised_addresses import join_host_port
from broker.wire.revocation.ocsp import GetOCSPResponse, OCSPReply
from workers.gateway.trust_page.ocsp_hold import REASON_HEADER
from workers.shared.httpserver.routes import BrokerRequester, HTTPResponse

RESPONSE_TYPE = "application/ocsp-response"
TIMEOUT_S = 4.0
CONNECT_TIMEOUT_S = 1.0
HEAD_START_S = 0.25
"""How long an address has to itself before the next one is asked too, as in RFC 8305."""
ADDRESSES_MAX = 8
RESPONSE_BYTES_MAX = 65_536
SERIAL_LIMIT = 1 << 159
"""A serial is positive and has at most 20 octets (RFC 5280, section 4.1.2.2)."""
_ERROR_STATUSES = {"malformed": 1, "off": 6, "unknown-issuer": 6}
_TRY_LATER = 3
_REQUEST_ERRORS: tuple[type[Exception], ...] = (
    *PARSE_ERRORS,
    NotImplementedError,
    msgspec.ValidationError,
)


def decode_path(text: str) -> bytes:
    """Return the request in the path of a GET, or b"" if it is not base64.

    A client whose responder URL ends with `/` may add another. No request starts with one.
    """
    try:
        return base64.b64decode(text.lstrip("/"), validate=True)
    except ValueError:
        return b""


def parse_request(der: bytes) -> GetOCSPResponse | None:
    """Parse a request for one certificate. Return None if it is malformed or asks for several."""
    try:
        request = ocsp.load_der_ocsp_request(der)
        nonces = [e.value.nonce for e in request.extensions if isinstance(e.value, x509.OCSPNonce)]
        fields = {
            "algorithm": request.hash_algorithm.name,
            "name_hash": request.issuer_name_hash,
            "key_hash": request.issuer_key_hash,
            "serial": f"{request.serial_number:x}",
            "nonce": nonces[0] if nonces else b"",
        }
        is_valid = 0 < request.serial_number < SERIAL_LIMIT
        return msgspec.convert(fields, GetOCSPResponse) if is_valid else None
    except _REQUEST_ERRORS:
        return None


async def respond(
    der: bytes,
    broker: BrokerRequester,
    turn: asyncio.Lock,
    *,
    bare: bool,
    is_enabled: bool,
    standby_port: int,
    member_port: int,
) -> HTTPResponse:
    """Answer a request, or pass it on to the port for this node's role, unless that is 0.

    A member asks the key holders, and a standby the primary. With `turn`, the broker gets one
    request at a time, so a flood cannot queue ahead of a renewal.
    """
    request = parse_request(der)
    if request is None:
        return _build_error("malformed")
    try:
        async with asyncio.timeout(TIMEOUT_S), turn:
            reply = await broker.ask(replace(request, bare=bare), OCSPReply)
    except MeshError, TimeoutError:
        return _build_error("busy")
    form = "bare" if bare else ""
    if reply.key_holders and member_port:
        answer = await _ask_any(der, reply.key_holders, member_port, f"from-member&{form}")
        return answer or _build_error("unreachable")
    if not is_enabled:
        return _build_error("off")
    if reply.response:
        return HTTPResponse(reply.response, content_type=RESPONSE_TYPE)
    answer = await _ask_any(
        der, reply.primary if standby_port else (), standby_port, f"relayed&{form}"
    )
    return answer or _build_error(reply.refusal)


async def _ask_any(
    der: bytes, addresses: Sequence[str], port: int, query: str
) -> HTTPResponse | None:
    """Return the first signed answer, or else the first refusal."""
    urls = [f"http://{join_host_port(one, port)}/ocsp?{query}" for one in addresses[:ADDRESSES_MAX]]
    running: set[asyncio.Task[HTTPResponse]] = set()
    refusal = None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while urls or running:
                if urls:
                    running.add(asyncio.create_task(_relay(der, urls.pop(0))))
                done, running = await asyncio.wait(
                    running, timeout=HEAD_START_S, return_when=asyncio.FIRST_COMPLETED
                )
                for answer in [task.result() for task in done if task.exception() is None]:
                    if REASON_HEADER not in answer.headers:
                        return answer
                    refusal = refusal or answer
    except TimeoutError:
        pass
    finally:
        for task in running:
            task.cancel()
    return refusal


async def _relay(der: bytes, url: str) -> HTTPResponse:
    """Return a key holder's answer. It is signed, so the connection needs no authentication."""
    async with aiohttp.request(
        "POST",
        url,
        data=der,
        allow_redirects=False,
        auto_decompress=False,
        raise_for_status=True,
        timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S),
    ) as response:
        is_bounded = 0 < (response.content_length or 0) <= RESPONSE_BYTES_MAX
        if response.content_type != RESPONSE_TYPE or not is_bounded:
            raise aiohttp.ClientPayloadError
        reason = response.headers.get(REASON_HEADER, "")
        headers = {REASON_HEADER: reason} if reason.replace("-", "").isalpha() else {}
        return HTTPResponse(await response.read(), content_type=RESPONSE_TYPE, headers=headers)


def _build_error(reason: str) -> HTTPResponse:
    """Build an unsigned response: a SEQUENCE that holds only the ENUMERATED responseStatus."""
    body = b"\x30\x03\x0a\x01" + bytes([_ERROR_STATUSES.get(reason, _TRY_LATER)])
    return HTTPResponse(body, content_type=RESPONSE_TYPE, headers={REASON_HEADER: reason})
