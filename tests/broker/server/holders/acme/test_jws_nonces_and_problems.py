"""ACME logic that needs no broker: JWS checks, nonces, problem documents and resources."""

import json
from typing import Any

import pytest
from joserfc.jwk import ECKey, OKPKey, RSAKey
from msgspec.structs import replace

from broker.common.errors import (
    BusyError,
    CSRRejectedError,
    MeshError,
    NameNotAllowedError,
    NotAMemberError,
    NotPrimaryError,
    ThrottledError,
)
from broker.common.units import Millis, UnixSeconds
from broker.wire.certificates.acme import ACMECertificate, ACMEOrder
from broker.wire.certificates.challenges import ACMEAuthorizationState, ProofState
from tests.support.acme.client import (
    decode_base64url,
    encode_base64url,
    generate_account_key,
    get_public_jwk,
    sign_jws,
)
from workers.acme.logic import resources
from workers.acme.logic.jws import check_protected_header, parse_jwk, parse_jws, verify_signature
from workers.acme.logic.nonces import NONCE_TTL_MS, NONCES_MAX, NonceStore
from workers.acme.logic.problems import ACMEError, build_acme_problem_response, make_bad_nonce_error
from workers.acme.logic.urls import BaseURL, build_base_url_from_host_header, parse_host_header
from workers.shared.httpserver.problem import to_http_error

URL = "https://ca.home.internal:7646/acme/new-order"
KID = f"https://ca.home.internal:7646/acme/account/{'ab' * 32}"
BASE_URL = BaseURL("https://ca.home.internal:7646")
NAMES = ("web.home.arpa", "*.apps.home.arpa")
ORDER = ACMEOrder("0f", NAMES, "ready", UnixSeconds(0), UnixSeconds(9))


def verify_jws(message: dict[str, Any], key: ECKey | RSAKey | OKPKey) -> None:
    """Parse the JWS and verify its header and signature."""
    parsed = parse_jws(json.dumps(message).encode())
    check_protected_header(parsed.header, URL)
    verify_signature(parsed, get_public_jwk(key))


@pytest.mark.parametrize(
    ("alg", "make_key"),
    [
        ("ES256", lambda: ECKey.generate_key("P-256")),
        ("ES384", lambda: ECKey.generate_key("P-384")),
        ("ES512", lambda: ECKey.generate_key("P-521")),
        ("RS256", lambda: RSAKey.generate_key(4096)),
        ("EdDSA", lambda: OKPKey.generate_key("Ed25519")),
        ("Ed25519", lambda: OKPKey.generate_key("Ed25519")),
    ],
)
@pytest.mark.filterwarnings("ignore::joserfc.errors.SecurityWarning")
def test_jws_is_accepted_for_each_supported_key_type(alg: str, make_key: Any) -> None:
    """An embedded RSA key makes the header longer than the JOSE library's default limit."""
    key = make_key()
    verify_jws(sign_jws(key, {}, alg, nonce="x", url=URL, jwk=key.as_dict(private=False)), key)


def test_jws_with_changed_payload_signature_or_key_is_rejected() -> None:
    key = generate_account_key()
    message = sign_jws(key, {"a": 1}, nonce="x", url=URL, kid=KID)
    verify_jws(message, key)
    for field, other in (
        ("payload", encode_base64url(b'{"a":2}')),
        ("signature", encode_base64url(bytes(64))),
    ):
        with pytest.raises(ACMEError, match="signature"):
            verify_jws(message | {field: other}, key)
    with pytest.raises(ACMEError, match="signature"):
        verify_jws(message, generate_account_key())


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        ({"alg": "none"}, "badSignatureAlgorithm"),
        ({"alg": "HS256"}, "badSignatureAlgorithm"),
        ({"url": "https://ca.home.internal:7646/acme/revoke-cert"}, "unauthorized"),
        ({"url": "https://evil.example/acme/new-order"}, "unauthorized"),
        ({"url": None}, "malformed"),
        ({"nonce": "a+b="}, "malformed"),
        ({"alg": "ES384"}, "badPublicKey"),
        ({"alg": "RS256"}, "badPublicKey"),
        ({"kid": None}, "malformed"),
        ({"jwk": {"kty": "EC"}}, "malformed"),
        ({"crit": ["b64"], "b64": False}, "malformed"),
        ({"nonce": 5}, "malformed"),
    ],
)
def test_invalid_jws_header_is_rejected(change: dict[str, Any], kind: str) -> None:
    """RFC 8555 section 6.2 requires an allowed algorithm, the exact URL, and `jwk` or `kid`."""
    message = sign_jws(generate_account_key(), {}, nonce="x", url=URL, kid=KID)
    header = json.loads(decode_base64url(message["protected"])) | change
    header = {name: value for name, value in header.items() if value is not None}
    with pytest.raises(ACMEError) as raised:
        verify_jws(
            message | {"protected": encode_base64url(json.dumps(header).encode())},
            generate_account_key(),
        )
    assert raised.value.kind == kind


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"[]",
        b"null",
        b"\xff",
        b'{"protected":"","payload":""}',
        b'{"protected":"e30","payload":"","signature":"","header":{}}',
        b'{"protected":"!","payload":"","signature":""}',
        b'{"protected":"e30=","payload":"","signature":""}',
        b'{"payload":"","signatures":[]}',
        b"[" * 100_000,
    ],
)
def test_parse_jws_rejects_malformed_input(raw: bytes) -> None:
    with pytest.raises(ACMEError) as raised:
        parse_jws(raw)
    assert raised.value.kind == "malformed"


@pytest.mark.parametrize(
    "jwk",
    [
        {},
        {"kty": []},
        {"kty": "oct", "k": "AAAA"},
        {"kty": "EC", "crv": "P-256", "x": 5, "y": 6},
        {"kty": "EC", "crv": "P-256", "x": "AA", "y": "AA"},
        {"kty": "EC", "crv": "secp0", "x": "AA", "y": "AA"},
        {"kty": "EC", "crv": "P-256", "x": "é", "y": "é"},
        {"kty": "RSA", "n": "", "e": ""},
        {"kty": "RSA", "e": "AQAB", "n": encode_base64url(b"\xc0" + bytes(126) + b"\x01")},
    ],
)
def test_parse_jwk_rejects_invalid_or_weak_key(jwk: dict[str, Any]) -> None:
    with pytest.raises(ACMEError) as raised:
        parse_jwk(jwk)
    assert raised.value.kind == "badPublicKey"


def test_parse_jwk_drops_extra_and_private_members() -> None:
    """Extra JWK members must be tolerated because Proxmox VE sends the `use` member."""
    key = generate_account_key()
    plain = get_public_jwk(key)
    more = parse_jwk({**key.as_dict(private=True), "use": "sig", "kid": "mine"})
    assert (more.jwk, more.thumbprint) == (plain.jwk, plain.thumbprint)
    assert '"d"' not in more.jwk


def test_nonces_are_single_use_expire_and_are_bounded_in_number() -> None:
    numbers = iter(range(10**6))
    nonces, now = NonceStore(lambda: str(next(numbers))), Millis(1)
    first = nonces.issue(now)
    assert nonces.consume(first, now)
    assert not nonces.consume(first, now)
    assert not nonces.consume(nonces.issue(now), Millis(now + NONCE_TTL_MS))
    oldest = nonces.issue(now)
    for _ in range(NONCES_MAX):
        nonces.issue(now)
    assert len(nonces) == NONCES_MAX
    assert not nonces.consume(oldest, now)


def test_bad_nonce_problem_uses_exact_text_expected_by_acme_sh() -> None:
    problem = json.loads(build_acme_problem_response(to_http_error(make_bad_nonce_error())).body)
    assert problem["detail"] == "JWS has an invalid anti-replay nonce"
    assert problem["type"] == "urn:ietf:params:acme:error:badNonce"
    assert problem["status"] == 400


@pytest.mark.parametrize(
    ("error", "kind", "status"),
    [
        (NotAMemberError("x"), "accountDoesNotExist", 400),
        (CSRRejectedError("x"), "badCSR", 400),
        (NameNotAllowedError("x"), "rejectedIdentifier", 403),
        (ThrottledError("x", retry_after_ms=61_000), "rateLimited", 429),
        (BusyError("x"), "rateLimited", 429),
        (NotPrimaryError("x"), "serverInternal", 503),
    ],
)
def test_mesh_errors_map_to_acme_problem_type_and_status(
    error: MeshError, kind: str, status: int
) -> None:
    response = build_acme_problem_response(to_http_error(error))
    problem = json.loads(response.body)
    assert (problem["type"].rpartition(":")[2], problem["status"], response.status) == (
        kind,
        status,
        status,
    )
    assert ("Retry-After" in response.headers) == (status in {429, 503})


def test_problem_detail_contains_no_json_escapes() -> None:
    """Some ACME clients parse JSON with regular expressions, so error text must need no escapes."""
    error = NameNotAllowedError('no "quotes"\nand \\ no \x1b[2J', hint="do\tthis")
    body = build_acme_problem_response(to_http_error(error)).body
    assert b"\\" not in body
    assert json.loads(body)["detail"].startswith("no 'quotes' and / no")


def test_base_url_uses_host_header_only_if_certificate_covers_it() -> None:
    names = frozenset({"atlas.home.internal", "ca.home.internal", "10.0.0.5", "fd00::5"})
    for host in ("atlas.home.internal:7646", "10.0.0.5:7646", "[fd00::5]:7646", "CA.home.internal"):
        assert build_base_url_from_host_header(host, names, 7646).origin == f"https://{host}"
    for host in (
        "evil.example",
        "",
        "[",
        "ca.home.internal:1/x",
        "ca.home.internal.evil.example:7646",
    ):
        assert (
            build_base_url_from_host_header(host, names, 7646).origin
            == "https://ca.home.internal:7646"
        )
    assert build_base_url_from_host_header("", names, 443).origin == "https://ca.home.internal"
    assert parse_host_header("[fd00::5]:1") == "fd00::5"


def test_challenge_fields_are_in_order_expected_by_acme_sh() -> None:
    """acme.sh extracts fields by position and fails on an empty `error`."""
    for at, kind in enumerate(("http-01", "dns-01")):
        shown = resources.build_challenge_object(BASE_URL, ORDER, at, kind)
        assert list(shown)[:4] == ["type", "status", "url", "token"]
        assert (shown["type"], shown["status"], "error" in shown) == (kind, "valid", False)


def test_wildcard_authorization_uses_the_base_domain_as_its_identifier() -> None:
    """RFC 8555 section 7.1.4 requires the identifier without `*.`, plus `wildcard: true`."""
    plain, wild = (resources.build_authorization_object(BASE_URL, ORDER, at) for at in (0, 1))
    assert plain["identifier"] == {"type": "dns", "value": "web.home.arpa"}
    assert "wildcard" not in plain
    assert wild["identifier"] == {"type": "dns", "value": "apps.home.arpa"}
    assert wild["wildcard"] is True


def test_parse_identifiers_requires_ip_type_for_addresses() -> None:
    given = [{"type": "ip", "value": "10.0.0.5"}, {"type": "dns", "value": "a.home.arpa"}]
    assert resources.parse_identifiers({"identifiers": given}) == ("10.0.0.5", "a.home.arpa")
    with pytest.raises(ACMEError, match="not a valid identifier of type dns") as raised:
        resources.parse_identifiers({"identifiers": [{"type": "dns", "value": "10.0.0.5"}]})
    assert raised.value.hint == "use the type ip"
    wrongs: tuple[object, ...] = (None, [], ["x"], [{}] * 65)
    for wrong in wrongs:
        with pytest.raises(ACMEError):
            resources.parse_identifiers({"identifiers": wrong})


def test_pem_chain_has_no_blank_lines() -> None:
    """Synology's certificate import stops at a blank line in a PEM chain."""
    cross = 2 * b"0\x03\x02\x01\x01"
    chain = resources.encode_pem_chain(ACMECertificate(b"leaf", b"issuing", cross))
    assert chain.count(b"BEGIN") == 4
    assert b"\n\n" not in chain
    assert (
        resources.encode_pem_chain(ACMECertificate(b"leaf", b"issuing", cross), short=True) in chain
    )


def test_challenge_reports_status_and_has_error_field_only_when_invalid() -> None:
    """acme.sh treats any occurrence of `error` as a failure."""
    states: tuple[tuple[ProofState, str, str], ...] = (
        ("pending", "pending", "pending"),
        ("processing", "pending", "processing"),
        ("valid", "valid", "valid"),
        ("invalid", "invalid", "invalid"),
        ("deactivated", "deactivated", "invalid"),
    )
    for state, of_name, of_challenge in states:
        is_bad = state == "invalid"
        proof = ACMEAuthorizationState(state, "http-01" if state != "pending" else "")
        if is_bad:
            proof = replace(proof, problem="connection", detail='a "quoted" word')
        order = replace(ORDER, names=("a.home.arpa",), state="pending", proofs=(proof,))
        shown = resources.build_authorization_object(BASE_URL, order, 0)
        challenge = resources.build_challenge_object(BASE_URL, order, 0, "http-01")
        assert (shown["status"], challenge["status"]) == (of_name, of_challenge)
        assert len(shown["challenges"]) == (3 if state == "pending" else 1)
        assert ("error" in resources.build_order_object(BASE_URL, order)) is is_bad
        assert ("error" in challenge) is is_bad
        assert list(challenge)[:4] == ["type", "status", "url", "token"]
        if is_bad:
            assert list(challenge)[-1] == "error"
            assert challenge["error"]["detail"] == "a 'quoted' word"


def test_pending_authorization_of_invalid_order_is_expired() -> None:
    order = replace(
        ORDER, names=("a.home.arpa",), state="invalid", proofs=(ACMEAuthorizationState("pending"),)
    )
    assert resources.build_authorization_object(BASE_URL, order, 0)["status"] == "expired"
