"""ID tokens and requests, through the real server and broker, from a fake provider."""

import base64
import json
import random
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import requests
from cryptography.hazmat.primitives.asymmetric import ec
from joserfc import jwk, jws

from broker.common.clock import wall_clock_s
from broker.common.errors import BadCredentialError
from broker.server.holders.login.sign_in import TOKEN_REUSED
from broker.wire.ids import Service
from broker.wire.people import login as wire
from tests.support.login.helpers import enable, let_time_pass
from tests.support.login.servers import FakeProvider, LoginServer, serve_fake_provider, serve_login
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.support.polling import eventually
from workers.acme.login import id_token, provider_keys
from workers.shared import oidc

pytestmark = pytest.mark.long

JUNK = (None, True, -1, 1e400, 2**80, "", "\0", "é" * 2_000, [], [[]], {}, {"a": None}, ["x", 1])
P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


class Setup(NamedTuple):
    mesh: InProcessMesh
    server: LoginServer
    provider: FakeProvider

    def submit(self, token: str) -> requests.Response:
        return self.server.send("/ssh/sign", make_ssh_body(token))

    def read_refusal(self, token: str, status: int = 401) -> str:
        response = self.submit(token)
        assert response.status_code == status, response.text
        return response.json()["message"]


@pytest.fixture
def setup(make_mesh: MakeMesh, home: Path) -> Iterator[Setup]:
    mesh = make_mesh()
    broker = mesh["atlas"].broker
    with (
        serve_fake_provider(broker, home) as provider,
        serve_login(broker, home / "acme") as server,
    ):
        enable(broker, issuer=provider.issuer)
        yield Setup(mesh, server, provider)


def make_ssh_body(token: str) -> dict[str, Any]:
    return {"ott": token, "publicKey": make_ssh_public_key().split()[1], "certType": "user"}


def encode(value: Any) -> str:
    raw = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")


def test_token_for_another_issuer_client_or_purpose_is_refused(setup: Setup) -> None:
    sign, now = setup.provider.sign, wall_clock_s()
    for token, cause in (
        (sign(iss="https://127.0.0.1:1"), "is from"),
        (sign(aud="wiki"), "another client"),
        (sign(aud="wiki", azp="certmesh"), "another client"),
        (sign(aud=["certmesh", "wiki"]), "another client"),
        (sign(aud=["certmesh", "wiki"], azp="wiki"), "another client"),
        (sign(exp=now - 60), "expired"),
        (sign(nbf=now + 600), "not valid yet"),
        (sign(sub=None), "sub"),
        (sign(typ="Bearer"), "not an ID token"),
        (sign(events={}), "not an ID token"),
        (sign({"typ": "at+jwt"}), "not an ID token"),
    ):
        assert cause in setup.read_refusal(token)
    assert setup.submit(sign(aud=["certmesh", "wiki"], azp="certmesh")).status_code == 201
    assert setup.submit(sign(groups=[*map(str, range(900)), "ops"])).status_code == 201


def test_only_the_providers_own_asymmetric_signature_counts(setup: Setup) -> None:
    provider, other = setup.provider, jwk.ECKey.generate_key("P-256")
    claims, secret = provider.make_claims(), jwk.OctKey.generate_key(auto_kid=True)
    provider.documents["/keys"]["keys"] += [secret.as_dict(), {"kty": "RSA", "n": 7}]
    header = {"alg": "ES256", "kid": provider.key.kid, "jwk": other.as_dict(private=False)}
    for token in (
        f"{encode({'alg': 'none'})}.{encode(claims)}.",
        jws.serialize_compact({"alg": "HS256", "kid": secret.kid}, json.dumps(claims), secret),
        jws.serialize_compact(header, json.dumps(claims), other),
    ):
        setup.read_refusal(token)
    assert setup.submit(provider.sign()).status_code == 201


def test_used_token_stays_used_with_its_other_valid_signature(setup: Setup) -> None:
    token = setup.provider.sign()
    signed, _, signature = token.rpartition(".")
    raw = base64.urlsafe_b64decode(signature + "==")
    twin = raw[:32] + (P256_ORDER - int.from_bytes(raw[32:])).to_bytes(32)
    assert setup.submit(token).status_code == 201
    assert TOKEN_REUSED in setup.read_refusal(f"{signed}.{encode(twin)}", 403)


def test_keys_are_fetched_again_once_a_minute_at_most_and_then_expire(setup: Setup) -> None:
    provider = setup.provider
    assert setup.submit(provider.sign()).status_code == 201
    provider.rotate_key(jwk.RSAKey.generate_key(2048, auto_kid=True))
    assert setup.submit(provider.sign({"alg": "RS256"})).status_code == 201
    provider.rotate_key()
    for _ in range(5):
        setup.read_refusal(provider.sign())
    assert provider.requests.count("/keys") == 2
    let_time_pass(setup.mesh, provider_keys.REFETCH_INTERVAL_MS)
    assert setup.submit(provider.sign()).status_code == 201

    withdrawn = provider.key
    provider.rotate_key()
    provider.key = withdrawn
    let_time_pass(setup.mesh, provider_keys.MAX_AGE_MS)
    setup.read_refusal(provider.sign())


def test_hanging_provider_delays_nothing_else_and_is_named(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider, server = setup.provider, setup.server
    provider.is_responsive.clear()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(setup.submit, provider.sign())
        eventually(lambda: provider.requests)
        assert server.send("/acme/directory").status_code == 200
        assert not waiting.done()
        provider.is_responsive.set()
        assert waiting.result().status_code == 201
    provider.is_responsive.clear()
    monkeypatch.setattr(oidc, "TIMEOUT_S", 0.2)
    let_time_pass(setup.mesh, provider_keys.MAX_AGE_MS)
    assert f"the provider {provider.issuer}" in setup.read_refusal(provider.sign(), 502)


def test_routes_explain_that_sign_in_is_off_or_a_command_is_unsupported(setup: Setup) -> None:
    server = setup.server
    assert "does not support" in server.send("/renew", b"").json()["message"]
    host = make_ssh_body(setup.provider.sign()) | {"certType": "host"}
    assert "certmesh ssh enable" in server.send("/ssh/sign", host).json()["message"]
    setup.mesh["atlas"].ask(Service.CONSOLE, wire.DisableLogin("ann"), wire.LoginChanged)
    assert "not enabled" in setup.read_refusal(setup.provider.sign(), 403)
    assert setup.provider.requests == []


def mutate_bytes(rng: random.Random, data: bytes) -> bytes:
    at = rng.randrange(len(data))
    flipped = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
    return rng.choice(
        (flipped, flipped, data[:at], data[at + 1 :], data[:at] + b"\xff" + data[at:])
    )


def make_bad_token(rng: random.Random, provider: FakeProvider) -> str:
    """Return a token that was altered after signing, or that was signed with a wrong claim."""
    parts = provider.sign().split(".")
    match rng.randrange(5):
        case 0:
            index = rng.randrange(3)
            parts[index] = encode(mutate_bytes(rng, base64.urlsafe_b64decode(parts[index] + "==")))
        case 1:
            name = rng.choice(("alg", "kid", "typ", "crit", "b64", "jwk", "jku", "x5c", "zip"))
            parts[0] = encode({"alg": "ES256", "kid": provider.key.kid, name: rng.choice(JUNK)})
        case 2:
            parts[0] = encode({"alg": rng.choice((*oidc.ALGORITHMS, "none", "HS256"))})
        case 3:
            parts = rng.choice(([], parts[:2], parts * 2, parts[::-1], [encode(b"[" * 9_000)] * 3))
        case _:
            name = rng.choice(("iss", "aud", "exp", "iat", "groups", "sub"))
            junk = rng.choice([value for value in JUNK if (name, value) != ("sub", "\0")])
            return provider.sign(**{name: junk})
    return ".".join(parts)


def make_bad_request(rng: random.Random, provider: FakeProvider) -> tuple[str, Any]:
    csr = make_csr("alice", key=ec.derive_private_key(rng.getrandbits(200) + 1, ec.SECP256R1()))
    path, field = rng.choice((("/ssh/sign", "publicKey"), ("/sign", "csr")))
    body = make_ssh_body(provider.sign()) | {"csr": ssl.DER_cert_to_PEM_cert(csr)}
    match rng.randrange(6):
        case 0:
            body[rng.choice(("ott", field))] = rng.choice(JUNK)
        case 1:  # any 32 bytes are an Ed25519 key, so only what precedes them is altered
            key = base64.b64decode(body["publicKey"])
            body["publicKey"] = base64.b64encode(mutate_bytes(rng, key[:-32]) + key[-32:]).decode()
            middle = mutate_bytes(rng, csr[16:-90])  # the part that is signed
            body["csr"] = ssl.DER_cert_to_PEM_cert(csr[:16] + middle + csr[-90:])
        case 2:
            raw = json.dumps(body).encode()
            return path, rng.choice((raw[: rng.randrange(len(raw))], b"[" * 9_000, raw * 200))
        case _:
            body["ott"] = make_bad_token(rng, provider)
    return path, body


@pytest.mark.parametrize("seed", [1, 2])
def test_mutated_tokens_and_requests_yield_no_certificate_and_no_server_error(
    setup: Setup, seed: int, capfd: pytest.CaptureFixture[str]
) -> None:
    rng, ledger = random.Random(seed), setup.mesh["atlas"].broker.ledger
    head = ledger.head
    for number in range(250):
        path, body = make_bad_request(rng, setup.provider)
        response = setup.server.send(path, body)
        assert 400 <= response.status_code < 500, (seed, number, path, body, response.text)
        assert response.json()["message"]
    assert ledger.head == head
    assert "Traceback" not in "".join(capfd.readouterr())
    assert setup.submit(setup.provider.sign()).status_code == 201


def test_question_about_a_host_is_refused_and_is_no_server_error(setup: Setup) -> None:
    response = setup.server.send("/ssh/check-host", {"type": "host", "principal": "atlas"})
    assert response.status_code == 404
    assert "does not support" in response.json()["message"]


def test_only_google_may_omit_the_scheme_of_its_issuer() -> None:
    def check(host: str) -> wire.VerifiedClaims:
        token = id_token.parse(FakeProvider(host).sign())
        config = wire.LoginConfig(f"https://{host}", "certmesh")
        return id_token.check_claims(token, config, wall_clock_s())

    assert check("accounts.google.com").issuer == "https://accounts.google.com"
    with pytest.raises(BadCredentialError):
        check("id.example.org")
