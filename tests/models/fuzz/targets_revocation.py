"""Fuzz targets for the parsers of the revocation check and the OCSP responder."""

import functools

from broker.server.rules.pki.crl import sign_crl
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.ocsp import is_about_issuer, sign_response
from tests.models.fuzz.target import FuzzTarget
from tests.support.pki import factories
from tests.support.revocation.clients import PROXIES, build_ocsp_request, encode_header
from workers.gateway.check import admission
from workers.gateway.check.server import HEADER_LINE_BYTES
from workers.gateway.trust_page import ocsp
from workers.gateway.trust_page.ocsp_routes import REQUEST_BYTES_MAX


@functools.cache
def _make_leaf() -> bytes:
    csr = parse_csr(factories.make_csr_der())
    return factories.get_shared_ca_issuer().sign_member_certificate(
        csr, factories.make_leaf_profile()
    )


@functools.cache
def _make_checker() -> admission.CertificateChecker:
    issuer, now = factories.get_shared_ca_issuer(), factories.NOW
    crl = sign_crl(issuer, [(1, now)], number=1, now=now, next_update=now + 1)
    return admission.CertificateChecker([issuer.issuing_der], crl)


def _fuzz_check_request(data: bytes) -> None:
    """The first line is the path, and each further line is a value of the certificate header."""
    path, *values = data.decode(errors="surrogateescape").split("\n")
    if site := admission.parse_path(path):
        _make_checker().admit(site, values, factories.NOW)


def _make_check_requests() -> tuple[bytes, ...]:
    return tuple(
        f"/check/{proxy}/a,member:web\n{encode_header(proxy, _make_leaf(), b'issuer')}".encode()
        for proxy in PROXIES
    )


def _fuzz_check_certificate(der: bytes) -> None:
    _make_checker().admit(
        admission.Site("caddy", None), [encode_header("caddy", der)], factories.NOW
    )


def _fuzz_ocsp_request(der: bytes) -> None:
    """Whatever the gateway accepts, the broker must be able to sign."""
    ocsp.decode_path(der.decode("latin-1"))
    request, issuer = ocsp.parse_request(der), factories.get_shared_ca_issuer()
    if request is not None and is_about_issuer(request, issuer.issuing_der):
        sign_response(issuer, request, None, factories.NOW)


def _make_ocsp_requests() -> tuple[bytes, ...]:
    issuing = factories.authority().issuing
    return tuple(build_ocsp_request(_make_leaf(), issuing, nonce) for nonce in (b"", b"n" * 32))


REVOCATION_TARGETS = (
    FuzzTarget(
        "ocsp-request",
        _fuzz_ocsp_request,
        _make_ocsp_requests,
        expected_errors=(),
        bytes_max=REQUEST_BYTES_MAX,
    ),
    FuzzTarget(
        "check-request",
        _fuzz_check_request,
        _make_check_requests,
        "text",
        (admission.RefusedError,),
        2 * HEADER_LINE_BYTES,
    ),
    FuzzTarget(
        "check-certificate",
        _fuzz_check_certificate,
        lambda: (_make_leaf(),),
        expected_errors=(admission.RefusedError,),
        bytes_max=HEADER_LINE_BYTES,
    ),
)
