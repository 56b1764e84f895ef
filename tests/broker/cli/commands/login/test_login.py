"""`certmesh login`, against the real console and broker, and a provider that the test controls."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.cli.commands import acme
from broker.common.runtime.exit_codes import Exit
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.ids import Service
from broker.wire.people import operator_names
from tests.support.cli.cli_runner import Certmesh
from tests.support.login.helpers import ALICE, enable, list_people, sign_in, sign_in_for_tls
from tests.support.login.servers import FakeProvider, serve_fake_provider
from tests.support.mesh.in_process_broker import InProcessBroker

pytestmark = pytest.mark.long


@pytest.fixture
def provider(
    real_broker: InProcessBroker, home: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[FakeProvider]:
    monkeypatch.setattr(acme, "ensure_listening", lambda _ctx: True)  # no worker runs here
    with serve_fake_provider(real_broker, home) as fake:
        yield fake


def build_enable(issuer: str) -> tuple[str, ...]:
    return (
        "login",
        "enable",
        "--issuer",
        issuer,
        "--client-id",
        "certmesh",
        "--role",
        "ops=admins",
    )


def test_enable_keeps_omitted_options_and_is_idempotent(
    certmesh: Certmesh, real_broker: InProcessBroker, provider: FakeProvider
) -> None:
    first = certmesh(*build_enable(provider.issuer))
    assert f"--fingerprint {real_broker.ledger.mesh().pin} --install" in first.out
    assert list_people(real_broker).config.scopes == ("openid", "email", "groups")
    assert certmesh("login", "enable", "--json").body["changed"] is False

    del provider.metadata["device_authorization_endpoint"]
    rules = ("--role", "none", "--user", "Bob@example.org=ci,web", "--groups-claim", "teams")
    result = certmesh(
        "login", "enable", *rules, "--scope", "email", "--lifetime", "1h", "--json"
    ).body
    assert (result["changed"], len(result["warnings"])) == (True, 1)
    assert certmesh("login", "show", "--json").body["config"] == {
        "issuer": provider.issuer,
        "client_id": "certmesh",
        "groups": [],
        "users": [{"name": "bob@example.org", "role": role} for role in ("ci", "web")],
        "scopes": ["openid", "email"],
        "groups_claim": "teams",
        "lifetime_s": 3_600,
        "client_secret": "",
        "trust_email": False,
    }
    assert [certmesh("login", "disable", "--json").body["changed"] for _ in "12"] == [True, False]
    assert "disabled" in certmesh("login", "show").out


def test_enable_saves_nothing_unless_the_provider_passes_the_test(
    certmesh: Certmesh, real_broker: InProcessBroker, provider: FakeProvider
) -> None:
    issuer, working = provider.issuer, dict(provider.documents)
    discovery = "/.well-known/openid-configuration"
    for url, documents, cause in (
        (issuer.replace("https", "http"), {}, "needs HTTPS"),
        ("https://[", {}, "needs HTTPS"),
        (issuer.replace("127.0.0.1", "localhost"), {}, "TLS handshake"),
        (f"{issuer}/", {}, f"calls itself '{issuer}'"),
        (f"{issuer}/realm", {}, "HTTP status 404"),
        (issuer, {discovery: ["html"]}, "unusable"),
        (issuer, {discovery: provider.metadata | {"jwks_uri": "http://127.0.0.1/"}}, "needs HTTPS"),
        (issuer, {"/keys": {"keys": [{"kty": "oct"}]}}, "no public signing key"),
        (issuer, {"/auth": (404, {})}, "404"),
        (issuer, {"/auth": (302, {"Location": "/interaction/error?error=Unknown"})}, "Unknown"),
        (issuer, {"/token": {"error": "invalid_client"}}, "--client-secret"),
        (issuer, {"/auth": (400, {})}, "register a public client"),
        (issuer, {"/auth": (302, {"Location": "/?error=invalid_scope"})}, "invalid_scope"),
    ):
        provider.documents = working | documents
        result = certmesh(*build_enable(url))
        assert (result.status != Exit.OK, cause in result.err) == (True, True), result.err
    assert list_people(real_broker).config is None


def test_enable_does_not_contact_the_provider_for_an_unnamed_operator(
    certmesh: Certmesh,
    real_broker: InProcessBroker,
    provider: FakeProvider,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    required = SetPolicy(PolicyPatch(operator_required=True), "ann")
    real_broker.ask(Service.CONSOLE, required, PolicyView)
    monkeypatch.setattr(operator_names, "is_identified_person", lambda _operator: False)
    result = certmesh(*build_enable(provider.issuer))
    assert ("--operator" in result.err, provider.requests) == (True, [])


def test_cert_list_shows_when_a_client_certificate_expires(
    certmesh: Certmesh, real_broker: InProcessBroker
) -> None:
    enable(real_broker)
    sign_in_for_tls(real_broker)
    lines = certmesh("cert", "list", "--all").out.splitlines()
    (row,) = (line.split() for line in lines if ALICE in line)
    assert (row[1], row[3]) == ("login", "h")


@pytest.mark.usefixtures("real_broker")
def test_enable_rejects_bad_options(certmesh: Certmesh) -> None:
    for options in ((), ("--role", "ops"), ("--user", "a@b=r*"), ("--lifetime", "1m")):
        assert certmesh("login", "enable", *options).status == Exit.USAGE


def test_block_list_and_unblock(certmesh: Certmesh, real_broker: InProcessBroker) -> None:
    enable(real_broker)
    sign_in(real_broker)
    assert certmesh("login", "list").out.splitlines()[1].split()[:3] == [ALICE, "signed", "in"]
    assert "--force" in certmesh("login", "block", "bob@example.org", "--yes").err
    assert certmesh("login", "block", "bob@example.org", "--force", "--yes").status == Exit.OK
    options = ("--reason", "left", "--wait", "1s", "--yes", "--json")
    blocks = [certmesh("login", "block", ALICE, *options).body for _ in "12"]
    assert [(one["changed"], one["revoked"]) for one in blocks] == [(True, 1), (False, 0)]
    people = certmesh("login", "list", "--json").body["people"]
    assert [(one["state"], one["reason"]) for one in people] == [
        ("blocked", "left"),
        ("blocked", ""),
    ]
    assert certmesh("login", "unblock", ALICE, "--new-account", "--json").body["changed"]
    sign_in(real_broker, subject="successor")
    assert f"blocked {ALICE}" in certmesh("ssh", "revoke", ALICE, "--yes").out


def test_block_reports_enforcement_only_if_it_matched_an_account(
    certmesh: Certmesh, real_broker: InProcessBroker
) -> None:
    enable(real_broker)
    sign_in(real_broker, email_verified=False)
    assert f"{ALICE} (unverified)" in certmesh("login", "list").out
    assert ALICE in certmesh("audit", "show").out
    nobody = ("login", "block", "bob@example.org", "--force", "--yes")
    assert "no host enforces" not in certmesh(*nobody).err
    assert certmesh(*nobody, "--json").body["problems"][0]["code"] == "login.block_unmatched"
    assert "no host enforces" in certmesh("login", "block", ALICE, "--yes").err
    assert "login unblock sub_alice" in certmesh("login", "unblock", ALICE).err


@pytest.mark.parametrize(
    ("location", "is_refused"),
    [
        ("/auth/local?{query}", True),
        ("/auth/local?session=1", False),
        ("https://localhost:PORT/auth/local?{query}", False),
    ],
)
def test_enable_finds_a_refusal_behind_a_redirect_of_the_same_request(
    certmesh: Certmesh, provider: FakeProvider, location: str, *, is_refused: bool
) -> None:
    location = location.replace("PORT", provider.issuer.rpartition(":")[2])
    provider.documents |= {"/auth": (302, {"Location": location}), "/auth/local": (400, {})}
    certmesh(*build_enable(provider.issuer))
    assert (certmesh("login", "show", "--json").body["config"] is None) == is_refused


def test_enable_names_the_groups_claim_of_gitlab(
    certmesh: Certmesh, provider: FakeProvider
) -> None:
    provider.metadata["claims_supported"] = ["groups", "groups_direct"]
    command, remedy = (*build_enable(provider.issuer), "--json"), "--groups-claim groups_direct"
    assert remedy in certmesh(*command).body["warnings"][0]
    assert certmesh(*command, *remedy.split()).body["warnings"] == []


def test_trust_in_addresses_is_kept_but_not_for_another_provider(
    certmesh: Certmesh, real_broker: InProcessBroker, provider: FakeProvider
) -> None:
    enable(real_broker, trust_email=True, client_secret="old")
    provider.documents["/auth"] = (401, {})
    for options, expected in (
        ((), False),
        (("--trust-email",), True),
        ((), True),
        (("--no-trust-email",), False),
    ):
        body = certmesh(*build_enable(provider.issuer), *options, "--json").body
        assert body["setup"]["config"]["trust_email"] is expected
        assert [one["code"] for one in body["problems"]] == ["login.untested"]
