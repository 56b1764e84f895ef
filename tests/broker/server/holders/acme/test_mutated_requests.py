"""No mutation of a valid ACME request, signed or not, causes a server error.

The seed selects the mutations; keys are random, so a failure prints its request. Set TEST_ROUNDS to
run more seeds.
"""

import json
import logging
import os
import random
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.serialization import Encoding
from joserfc.jwk import OKPKey

from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339
from broker.common.runtime.paths import Paths
from broker.wire.hostname import looks_like_ip_address
from tests.broker.server.holders.acme.in_process_server import InProcessACMEServer, serve_acme
from tests.support.acme.challenge_helpers import (
    APPS,
    create_acme_broker,
    create_guest_eab_credentials,
)
from tests.support.acme.client import (
    Key,
    decode_base64url,
    encode_base64url,
    encode_certificate_id,
    generate_account_key,
    make_external_account_binding,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.server_harness import HTTPResponse

SEEDS = int(os.environ.get("TEST_ROUNDS", "3"))
ACCOUNTS_PER_SEED, REQUESTS_PER_ACCOUNT = 3, 60
ODD_TEXTS = (
    *("", " ", ".", "*", "*.", "a" * 300, "a" * 2_000, "\x00", "a\nb", "é", "\ud800", "\U0001f512"),
    *("%ff", "../..", "-1", "0", "AA", "AA.AA", f"{'_' * 86}.{'_' * 86}", "deactivated", "ip"),
    *("10.0.0.5", "::1", "fd00::1%eth0", "::ffff:10.0.0.5", "1.2", "xn--", "xn--a.home.arpa"),
    *("home.internal", "a.home.internal", "*.home.internal", "atlas.local", "a.local", "local"),
    *(f"*.{APPS}", f"*.*.{APPS}", f"{'a' * 63}.home.internal", f"-.{APPS}", f"{'a.' * 118}{APPS}"),
    *("0000-01-01T00:00:00Z", "1970-01-01T00:00:00Z", "9999-12-31T23:59:59-23:59"),
    *("none", "HS256", "RS256", "EdDSA", "Ed25519", "RSA", "OKP", "oct", "P-384", "secp256k1"),
)
ODD_VALUES = (
    *(None, True, False, 0, -1, 1, 1.5, 1e308, 2**64, 10**400, [], {}, [[]], [None], {"": {}}),
    {"kty": "RSA", "e": "AQ", "n": "_" * 342},
    {"kty": "RSA", "e": "_" * 600, "n": "_" * 683},
    {"kty": "OKP", "crv": "X25519", "x": "A" * 43},
    OKPKey.generate_key("Ed25519").as_dict(private=False),
)
HEADER_NAMES = ("Host", "User-Agent", "Content-Type", "Content-Encoding", "Accept")
HEADER_VALUES = ("", "\xff\xfe", "[", "a" * 3_000, "{host}:\xff", "{host}:99999", "gzip", "a/b;c")


class Mutator:
    """Changes one part of a value at random."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def mutate(self, value: Any) -> Any:
        choose, chance = self.random.choice, self.random.random()
        if isinstance(value, dict) and value and chance < 0.9:
            name = choose(list(value))
            rest = {key: item for key, item in value.items() if key != name}
            return rest if chance < 0.1 else rest | {name: self.mutate(value[name])}
        if isinstance(value, list) and value and chance < 0.9:
            if chance < 0.1:
                return value * choose((2, 70))
            return [self.mutate(value[0]), *value[1:]]
        if isinstance(value, str) and len(value) > 40 and chance < 0.7:
            return self._mutate_encoded(value)
        return choose(ODD_TEXTS if isinstance(value, str) and chance < 0.8 else ODD_VALUES)

    def mutate_bytes(self, raw: bytes) -> bytes:
        at = self.random.randrange(len(raw) + 1)
        noise = self.random.randbytes(self.random.choice((0, 1, 1, 1, 8)))
        return raw[:at] + noise + raw[at + self.random.choice((0, 1, 1, 1, len(raw))) :]

    def _mutate_encoded(self, text: str) -> str:
        """Mutate what a base64url string contains: JSON by structure, DER and keys by byte."""
        try:
            raw = decode_base64url(text)
        except ValueError:
            return self.mutate_bytes(text.encode()).decode("latin-1")
        if raw.startswith(b'{"'):
            return encode_base64url(json.dumps(self.mutate(json.loads(raw))).encode())
        return encode_base64url(self.mutate_bytes(raw))


def sign_anything(key: Key, header: Any, payload: bytes) -> dict[str, str]:
    """Sign with ES256, including headers that a JOSE library would refuse."""
    protected, encoded = encode_base64url(json.dumps(header).encode()), encode_base64url(payload)
    der = key.raw_value.sign(f"{protected}.{encoded}".encode(), ec.ECDSA(hashes.SHA256()))
    signature = b"".join(part.to_bytes(32) for part in utils.decode_dss_signature(der))
    return {"protected": protected, "payload": encoded, "signature": encode_base64url(signature)}


class Conversation:
    """An account with a certificate and open orders, and a valid request for each resource."""

    def __init__(
        self, server: InProcessACMEServer, number: int, mutator: Mutator, *, invited: bool
    ) -> None:
        self._mutator = mutator
        name = f"web{number}.home.arpa"
        eab = create_guest_eab_credentials(server.broker, name, label="proxy")
        self._client = client = server.create_client()
        client.open(eab.kid, eab.key)
        finished, ready = client.place_order(name), client.place_order(name)
        leaf = client.finish(finished, name)
        unproven = {"identifiers": [{"type": "dns", "value": f"shop{number}.{APPS}"}]}
        pending = client.post("new-order", unproven)[1]["Location"].rpartition("/")[2]
        if not invited:
            self._client = client = server.create_client()
            client.open()
        binding = make_external_account_binding(
            client.key, eab.kid, eab.key, client.url("new-account")
        )
        self._new_key = generate_account_key()
        account, contact = client.kid.split("/acme/")[1], ["mailto:ann@example.org"]
        self._requests: list[tuple[str, Any]] = [
            ("new-account", {"contact": contact, "externalAccountBinding": binding}),
            ("new-account", {"onlyReturnExisting": True}),
            (account, {"contact": contact, "status": "valid"}),
            (f"{account}/orders", None),
            ("key-change", None),
            *[("new-order", unproven)] * 3,
            (
                "new-order",
                {
                    "identifiers": [{"type": "dns", "value": name}],
                    "notBefore": format_rfc3339(wall_clock_s()),
                    "notAfter": format_rfc3339(wall_clock_s() + 86_400),
                    "replaces": encode_certificate_id(leaf),
                    "profile": "",
                },
            ),
            (f"order/{ready}", None),
            *[(f"order/{ready}/finalize", {"csr": encode_base64url(make_csr(name, (name,)))})] * 2,
            (f"authz/{pending}-0", {"status": "pending"}),
            (f"challenge/{pending}-0-http-01", {}),
            (f"cert/{finished}", None),
            (
                "revoke-cert",
                {"certificate": encode_base64url(leaf.public_bytes(Encoding.DER)), "reason": 4},
            ),
            (f"renewal-info/{encode_certificate_id(leaf)}", None),
            ("directory", None),
        ]
        self._nonce = client.ask("HEAD", "new-nonce")[1]["Replay-Nonce"]
        self.last_request: object = None

    def send_mutated_request(self) -> HTTPResponse:
        client, mutator, choose = self._client, self._mutator, self._mutator.random.choice
        path, payload = choose(self._requests)
        part = choose(("payload",) * 6 + ("header", "header", "path", "jws", "bytes", "http"))
        if part == "path":
            odd = quote(choose(ODD_TEXTS), safe="%", errors="replace")
            path = choose((f"{path.rpartition('/')[0]}/{odd}", f"{path}{odd}", f"{path}/{odd}"))
        header: Any = {"alg": "ES256", "nonce": self._nonce, "url": client.url(path)}
        if path == "new-account" or (path == "revoke-cert" and choose((True, False))):
            header["jwk"] = client.key.as_dict(private=False)
        else:
            header["kid"] = client.kid
        if path == "key-change":
            payload = self._build_key_change()
        if part == "payload":
            payload = mutator.mutate(payload)
        raw = b"" if payload is None else json.dumps(payload).encode()
        jws = sign_anything(client.key, mutator.mutate(header) if part == "header" else header, raw)
        body = json.dumps(mutator.mutate(jws) if part == "jws" else jws).encode()
        if part == "bytes":
            body = mutator.mutate_bytes(body)
        method, headers = "GET" if path.startswith("renewal-info") else "POST", {}
        if part == "http":
            method = choose((method, method, method, "GET", "PUT", "OPTIONS"))
            host = client.place.partition(":")[0]
            headers = {choose(HEADER_NAMES): choose(HEADER_VALUES).format(host=host)}
        self.last_request = (method, path, headers, payload, body)
        response = client.send(method, path, None if method == "GET" else body, headers)
        self._nonce = response.headers.get("Replay-Nonce", self._nonce)
        if path == "key-change" and response.status == 200:
            client.key, self._new_key = self._new_key, generate_account_key()
        return response

    def _build_key_change(self) -> dict[str, str]:
        """Return a validly signed inner JWS whose header or payload may be mutated."""
        client, key = self._client, self._new_key
        inner = {
            "header": {
                "alg": "ES256",
                "url": client.url("key-change"),
                "jwk": key.as_dict(private=False),
            },
            "payload": {"account": client.kid, "oldKey": client.key.as_dict(private=False)},
        }
        name = self._mutator.random.choice(list(inner))
        inner[name] = self._mutator.mutate(inner[name])
        return sign_anything(key, inner["header"], json.dumps(inner["payload"]).encode())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_mutated_requests_never_cause_a_server_error(
    tmp_path: Path, paths: Paths, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    mutator, statuses = Mutator(seed), Counter[int]()
    mode = ("approved", "open", "invited")[seed % 3]
    with install_fake_clock(), serve_acme(create_acme_broker(tmp_path, mode=mode), paths) as server:
        for number in range(ACCOUNTS_PER_SEED):
            invited = mode == "invited" or number % 3 != 2
            conversation = Conversation(server, number, mutator, invited=invited)
            for _ in range(REQUESTS_PER_ACCOUNT):
                response = conversation.send_mutated_request()
                context = (seed, conversation.last_request, response.body)
                assert response.status < 500, context
                if response.status >= 400:
                    assert response.json["type"].startswith("urn:ietf:params:acme:error:"), context
                statuses[response.status] += 1
    assert not [r for r in caplog.records if r.exc_info or r.levelno >= logging.ERROR]
    assert min(statuses[200], statuses[400]) > 10, "the mutations must reach past the first checks"


@pytest.mark.long
@pytest.mark.parametrize("mode", ["approved", "open"])
def test_odd_identifiers_never_cause_a_server_error(
    tmp_path: Path, paths: Paths, mode: str
) -> None:
    """Unusual identifiers in a new order never cause an HTTP 5xx response.

    The CA derives the client's label from the name, and random mutations rarely reach that code.
    """
    with install_fake_clock(), serve_acme(create_acme_broker(tmp_path, mode=mode), paths) as server:
        client = server.create_client()
        client.open()
        for value in ODD_TEXTS:
            identifier = {"type": "ip" if looks_like_ip_address(value) else "dns", "value": value}
            body = client.sign("new-order", {"identifiers": [identifier]})
            response = client.send("POST", "new-order", body)
            assert response.status < 500, (value, response.body)
