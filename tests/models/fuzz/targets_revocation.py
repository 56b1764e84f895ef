"""Fuzz targets for the parsers of the revocation check."""

import functools

from broker.pki.crl import sign_crl
from broker.pki.csr import parse_csr
from tests.models.fuzz.target import FuzzTarget
from tests.support.pki import factories
from tests.support.revocation.clients import PROXIES, encode_header
from workers.gateway.check import logic
from workers.shared.httpserver.connection import HEADER_LINE_BYTES


@functools.cache
def _make_leaf() -> bytes:
    csr = parse_csr(factories.make_csr_der())
    return factories.get_shared_ca_issuer().sign_member_certificate(
        csr, factories.make_leaf_profile()
    )


@functools.cache
def _make_checker() -> logic.Checker:
    issuer, now = factories.get_shared_ca_issuer(), factories.NOW
    crl = sign_crl(issuer, [(1, now)], number=1, now=now, next_update=now + 1)
    return logic.Checker([issuer.issuing_der], crl)


def _fuzz_check_request(data: bytes) -> None:
    """The first line is the path, and each further line is a value of the certificate header."""
    path, *values = data.decode(errors="surrogateescape").split("\n")
    if site := logic.parse_path(path):
        _make_checker().admit(site, values, factories.NOW)


def _make_check_requests() -> tuple[bytes, ...]:
    return tuple(
        f"/check/{proxy}/a,member:b\n{encode_header(proxy, _make_leaf(), b'issuer')}".encode()
        for proxy in PROXIES
    )


def _fuzz_check_certificate(der: bytes) -> None:
    _make_checker().admit(logic.Site("caddy", None), [encode_header("caddy", der)], factories.NOW)


REVOCATION_TARGETS = (
    FuzzTarget(
        "check-request",
        _fuzz_check_request,
        _make_check_requests,
        "text",
        (logic.RefusedError,),
        2 * HEADER_LINE_BYTES,
    ),
    FuzzTarget(
        "check-certificate",
        _fuzz_check_certificate,
        lambda: (_make_leaf(),),
        expected_errors=(logic.RefusedError,),
        bytes_max=HEADER_LINE_BYTES,
    ),
)
