"""The ACME server over TLS, with a stub broker: directory, nonces, headers and chains."""

import json
import ssl
from collections.abc import Iterator

import pytest

from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.units import UnixSeconds
from broker.wire.base import Request
from broker.wire.certificates.acme import (
    ACMEAccount,
    ACMEAccountRequirements,
    ACMECertificate,
    ACMEOrder,
    ACMEOrderView,
    CreateOrFindACMEAccount,
    FindACMEAccount,
    GetACMECertificate,
    GetACMEOrder,
    GetACMERequirements,
    PlaceACMEOrder,
)
from broker.wire.ids import Service
from tests.support.acme.client import sign_jws
from tests.support.acme.https_client import ACMEClient, ACMEProblem
from tests.support.stub_broker import Respond, StubBroker
from tests.support.workers.server_harness import EventLoopThread, get_listening_port
from tests.support.workers.tls_server_test_ca import (
    SERVER_NAME,
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from workers.acme.logic.problems import BAD_NONCE
from workers.acme.service import ACMEServer
from workers.shared.httpserver.limits import HTTPServerLimits

ORDER = ACMEOrder("0f" * 16, ("web.home.arpa",), "ready", UnixSeconds(0), UnixSeconds(9))
LISTEN = {"listen": {"acme": "127.0.0.1:0"}}


class FakeAccountStore:
    """The stub broker's in-memory ACME accounts."""

    def __init__(self) -> None:
        self.accounts: dict[str, ACMEAccount] = {}

    def open(self, request: CreateOrFindACMEAccount) -> ACMEAccount:
        known = self.accounts.get(request.key)
        made = ACMEAccount(request.key, request.key, request.jwk, "valid", created=known is None)
        self.accounts[request.key] = made
        return made


@pytest.fixture
def acme_client(paths: Paths) -> Iterator[ACMEClient]:
    """A client connected to an ACME server whose stub broker grants every request."""
    lab, accounts = TLSServerTestCA(), FakeAccountStore()
    write_membership_file(paths, lab.root_pem)
    install_live_certificate(paths, lab.issue_leaf())
    view = ACMEOrderView(ORDER)
    answers: dict[type[Request], Respond] = {
        GetACMERequirements: lambda _: ACMEAccountRequirements(invited=True),
        CreateOrFindACMEAccount: accounts.open,
        FindACMEAccount: lambda ask: accounts.accounts[ask.account_id],
        PlaceACMEOrder: lambda _: view,
        GetACMEOrder: lambda _: view,
        GetACMECertificate: lambda _: ACMECertificate(b"leaf", b"issuing", b"\x30\x00"),
    }
    settings = parse_settings(LISTEN, "test settings")
    with StubBroker(paths, answers), EventLoopThread(paths, Service.ACME) as harness:
        acme = harness.create_listeners(
            lambda asker: ACMEServer(settings, paths, asker, HTTPServerLimits())
        )
        harness.open_or_reload_listeners(acme)
        address = f"{SERVER_NAME}:{get_listening_port(acme.server)}"
        yield ACMEClient(address, lab.root_pem, "127.0.0.1")


def test_directory_is_served_at_path_variants_and_uses_requested_host(
    acme_client: ACMEClient,
) -> None:
    for path in ("directory", "directory/", ""):
        body, headers = acme_client.ask("GET", path)
        directory = json.loads(body)
        assert directory["newOrder"] == acme_client.url("new-order")
        assert directory["meta"] == {"externalAccountRequired": True}
        assert headers["Link"] == f'<{acme_client.url("directory")}>;rel="index"'
    assert acme_client.ask("GET", "ca.pem")[0].startswith(b"-----BEGIN")


def test_every_response_including_errors_has_fresh_nonce(acme_client: ACMEClient) -> None:
    seen = {acme_client.ask("HEAD", "new-nonce")[1]["Replay-Nonce"]}
    seen.add(acme_client.ask("GET", "new-nonce")[1]["Replay-Nonce"])
    for path in ("new-order", "nowhere"):
        with pytest.raises(ACMEProblem) as refused:
            acme_client.ask("POST", path, b"{}")
        seen.add(refused.value.headers["Replay-Nonce"])
        assert refused.value.headers["Content-Type"] == "application/problem+json"
        assert refused.value.headers["Cache-Control"] == "no-store"
    assert len(seen) == 4


def test_replayed_request_is_rejected_with_bad_nonce(acme_client: ACMEClient) -> None:
    acme_client.open()
    nonce = acme_client.ask("HEAD", "new-nonce")[1]["Replay-Nonce"]
    wanted = {"identifiers": [{"type": "dns", "value": "web.home.arpa"}]}
    header = {"nonce": nonce, "url": acme_client.url("new-order"), "kid": acme_client.kid}
    message = json.dumps(sign_jws(acme_client.key, wanted, **header)).encode()
    acme_client.ask("POST", "new-order", message)
    with pytest.raises(ACMEProblem) as refused:
        acme_client.ask("POST", "new-order", message)
    assert refused.value.kind == "badNonce"
    assert refused.value.detail == BAD_NONCE


@pytest.mark.long
def test_responses_include_location_and_link_up_headers(acme_client: ACMEClient) -> None:
    """GitLab reads the order URL from any response, and certbot requires the `rel="up"` link."""
    acme_client.open()
    assert acme_client.kid.startswith(acme_client.url("account/"))
    body, headers = acme_client.post(
        "new-order", {"identifiers": [{"type": "dns", "value": "a.b"}]}
    )
    order = json.loads(body)
    assert headers["Location"] == acme_client.url(f"order/{ORDER.order_id}")
    assert order["finalize"] == acme_client.url(f"order/{ORDER.order_id}/finalize")
    (authorization,) = order["authorizations"]
    name = authorization.rpartition("/")[2]
    shown = json.loads(acme_client.post(f"authz/{name}", "")[0])
    assert (shown["status"], shown["challenges"][0]["status"]) == ("valid", "valid")
    _body, headers = acme_client.post(f"challenge/{name}", {})
    assert f'<{authorization}>;rel="up"' in headers["Link"]
    for wrong in (f"{ORDER.order_id}-1", f"{ORDER.order_id}-x", "x"):
        with pytest.raises(ACMEProblem):
            acme_client.post(f"authz/{wrong}", "")


@pytest.mark.long
def test_certificate_chain_is_pem_with_alternate_link(acme_client: ACMEClient) -> None:
    """During a CA rollover two chains are valid, so the response links to the alternate one."""
    acme_client.open()
    long, headers = acme_client.post(f"cert/{ORDER.order_id}", "")
    assert headers["Content-Type"] == "application/pem-certificate-chain"
    assert f'<{acme_client.url(f"cert/{ORDER.order_id}/short")}>;rel="alternate"' in headers["Link"]
    short, _headers = acme_client.post(f"cert/{ORDER.order_id}/short", "")
    assert (long.count(b"BEGIN"), short.count(b"BEGIN")) == (3, 2)


def test_server_accepts_tls_1_2_and_issues_no_session_ticket(acme_client: ACMEClient) -> None:
    """The ACME server accepts TLS 1.2, because appliances have old TLS libraries.

    A resumed session would skip the check for a removed root.
    """
    acme_client._context.maximum_version = ssl.TLSVersion.TLSv1_2
    with acme_client.connect() as wire:
        assert wire.version() == "TLSv1.2"
        assert wire.session is not None
        assert not wire.session.has_ticket
