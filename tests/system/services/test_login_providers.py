"""Sign-in on a supervised node, with providers whose CA is only in the system's trust store.

`SSL_CERT_FILE` names that store, so that this machine's own stays untouched.
"""

import json
import socket
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import requests
from joserfc import jwk

from broker.common.clock import wall_clock_s
from tests.support.faults.real_node import RealNode
from tests.support.login.programs import open_laptop, run_provider
from tests.support.login.servers import FakeProvider, get_root_pem, serve_fake_provider
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.ssh_helpers import make_ssh_public_key
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

pytestmark = [pytest.mark.mesh, pytest.mark.timeout(300)]

ZITADEL_ROLES = "urn:zitadel:iam:org:project:roles"
GUID = "0b0c6f52-7d1e-4a39-9c55-2f8e41d7a6b3"


class Behavior(NamedTuple):
    """A row of the manual's table of providers. `path` is that of the issuer URL."""

    claims: dict[str, Any]
    options: str = "--role ops=admins"
    path: str = ""
    algorithm: str = "RS256"
    backdate_s: int = 0
    secret: str = ""


PROVIDERS = {
    "authelia": Behavior({"aud": ["certmesh"], "azp": "certmesh"}),
    "authentik": Behavior({"email_verified": False, "sub": "5" * 64}, path="/application/o/ca/"),
    "dex": Behavior({}, path="/dex"),
    "entra": Behavior(
        {"email_verified": None, "groups": [GUID]},
        f"--role {GUID}=admins",
        path=f"/{GUID}/v2.0",
        backdate_s=305,
    ),
    "entra-by-address": Behavior(
        {"email_verified": None, "groups": None},
        "--trust-email --user entra-by-address@example.org=admins",
    ),
    "gitlab": Behavior(
        {"groups": None, "groups_direct": ["home/ops"]},
        "--role home/ops=admins --groups-claim groups_direct",
    ),
    "google": Behavior(
        {"groups": None}, "--client-secret public --user google@example.org=admins", secret="public"
    ),
    "kanidm": Behavior(
        {"groups": [GUID, "ops@id.home.arpa"]},
        "--role ops@id.home.arpa=admins",
        path="/oauth2/openid/certmesh",
        algorithm="ES256",
    ),
    "keycloak": Behavior({"groups": ["/ops"], "typ": "ID"}, "--role /ops=admins", "/realms/home"),
    "pocket-id": Behavior({"email_verified": False}),
    "zitadel": Behavior(
        {
            "aud": ["wiki", "certmesh", "1"],
            "azp": "certmesh",
            "groups": None,
            ZITADEL_ROLES: {"ops": {"1": "home"}},
        },
        f"--role ops=admins --groups-claim {ZITADEL_ROLES}",
    ),
}


class Lab(NamedTuple):
    node: RealNode
    provider: FakeProvider
    directory: Path
    url: str

    def enable(self, issuer: str, options: str) -> dict[str, Any]:
        self.node.certmesh("login", "disable")
        return self.node.certmesh(
            "login", "enable", "--issuer", issuer, "--client-id", "certmesh", *options.split()
        )

    def send(self, path: str, body: object = None) -> requests.Response:
        with requests.Session() as session:
            session.trust_env, session.verify = False, str(self.directory / "mesh.pem")
            return session.request(
                "POST" if body else "GET", self.url + path, json=body, timeout=60
            )

    def list_problems(self, *command: str) -> set[str]:
        return {
            one["code"] for one in json.loads(self.node.run(*command).stdout).get("problems", ())
        }


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory() as name:
        directory, port = Path(name), reserve_ports(3)
        public_ca = InProcessBroker.create_with_new_mesh(directory)
        (store := directory / "system.pem").write_text(get_root_pem(public_ca))
        node = RealNode.create(
            port, 'broker.worker_dead_after="120s"', environment={"SSL_CERT_FILE": str(store)}
        )
        try:
            node.certmesh("up")
            node.certmesh("acme", "enable", "--port", str(port + 2))
            (directory / "mesh.pem").write_text(node.certmesh("ca", "export")["pem"])
            with serve_fake_provider(public_ca, directory) as provider:
                yield Lab(node, provider, directory, f"https://127.0.0.1:{port + 2}")
        finally:
            node.stop_and_delete()


@pytest.fixture(scope="module")
def keys(lab: Lab) -> dict[str, Any]:
    """Have the provider publish a key for each algorithm."""
    keys = {"ES256": lab.provider.key, "RS256": jwk.RSAKey.generate_key(2048, auto_kid=True)}
    lab.provider.documents["/keys"]["keys"].append(keys["RS256"].as_dict(private=False))
    return keys


@pytest.mark.parametrize("name", PROVIDERS)
def test_person_signs_in_until_their_address_is_blocked(
    lab: Lab, keys: dict[str, Any], name: str
) -> None:
    row, email = PROVIDERS[name], f"{name}@example.org"
    provider, issuer = lab.provider, lab.provider.issuer + row.path
    provider.client_secret, provider.key = row.secret, keys[row.algorithm]
    discovery = f"{row.path.rstrip('/')}/.well-known/openid-configuration"
    provider.documents[discovery] = provider.metadata | {"issuer": issuer}
    assert lab.enable(issuer, row.options)["warnings"] == []
    assert lab.send("/provisioners").json()["provisioners"][0]["clientSecret"] == row.secret

    def sign_in() -> int:
        claims = {"sub": name, "email": email, "iat": wall_clock_s() - row.backdate_s} | row.claims
        token = provider.sign({"alg": row.algorithm}, iss=issuer, **claims)
        body = {"ott": token, "publicKey": make_ssh_public_key().split()[1]}
        return lab.send("/ssh/sign", body).status_code

    assert sign_in() == 201
    assert lab.node.certmesh("login", "block", email, "--yes")["revoked"] == 1
    assert sign_in() == 403


def test_step_proxycommand_signs_in_at_a_real_provider(lab: Lab) -> None:
    issuer, store = f"https://127.0.0.1:{reserve_ports(1)}", str(lab.directory / "system.pem")
    with (
        run_provider(issuer, lab.directory),
        open_laptop(
            lab.directory / "laptop", STEP_LISTEN="127.0.0.1:0", SSL_CERT_FILE=store
        ) as laptop,
        socket.create_server(("127.0.0.1", 0)) as sshd,
        ThreadPoolExecutor(1) as pool,
    ):
        enabled = lab.enable(issuer, "--role ops=admins")
        assert enabled["warnings"] == []
        pin = enabled["setup"]["laptop_commands"][0].split()[-2]
        laptop.step("ca", "bootstrap", "--ca-url", lab.url, "--fingerprint", pin)
        assert (lab.directory / "mesh.pem").read_text() in laptop.step("ca", "roots")
        sshd.settimeout(60)
        connected = pool.submit(lambda: sshd.accept()[0].close())  # noqa: PLW0108 (it blocks)
        laptop.step("ssh", "proxycommand", "root", *map(str, sshd.getsockname()))
        connected.result()
        assert "CERT" in laptop.run("ssh-add", "-l").stdout
        laptop.sign_in()


def test_status_says_why_nobody_can_sign_in(lab: Lab) -> None:
    lab.enable(lab.provider.issuer, "--role ops=admins")
    assert not any(code.startswith("login.") for code in lab.list_problems("status"))
    keys = lab.provider.documents.pop("/keys")
    lab.node.run_supervisorctl("restart", "acme")  # instead of waiting five minutes
    eventually(lambda: "login.provider_unusable" in lab.list_problems("status"))
    lab.provider.documents["/keys"] = keys
    eventually(lambda: "login.provider_unusable" not in lab.list_problems("status"))
    lab.node.certmesh("ca", "lock", "--yes")
    assert lab.send("/health").status_code == 503
    for command in ("acme disable", "login show", "status"):
        assert "login.port_closed" in lab.list_problems(*command.split())
