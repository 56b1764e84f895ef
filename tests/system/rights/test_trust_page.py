"""The trust page on a gateway with a stub broker, and the commands that download from it."""

import base64
import contextlib
import hashlib
import html
import plistlib
import re
import socket
import ssl
import urllib.parse
from collections.abc import Iterator
from urllib.parse import urljoin

import click
import msgspec
import pytest
import segno
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key
from cryptography.x509.ocsp import OCSPRequestBuilder
from msgspec.structs import replace

from broker.cli.truststore.download import download_trust_anchor
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import group_digits
from broker.common.errors import PinMismatchError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import ListenSettings, OCSPSettings, Settings
from broker.server.rules.pki.authority import CAProfile, CreatedAuthority, create_authority
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.hosts.roster import WhoAmI
from broker.wire.ids import Service
from broker.wire.revocation.ocsp import GetOCSPResponse, OCSPReply
from tests.support.cli.sample_views import membership
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.gateway_harness import LIMITS, GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import EventLoopThread, HTTPResponse, get_listening_port
from tests.system.rights.client import HTTPClient, make_tcp_connector, tls
from tests.system.rights.permission_checks import (
    assert_permissions_match_table,
    diff_routes_against_table,
    get_response_error_code,
)
from tests.system.rights.permission_tables import load_documented_permission_tables
from tests.system.rights.sample_requests import format_route_label
from workers.gateway.trust_page import server
from workers.shared.trust_page.content import TrustPageContent, TrustPageInputs

ANY_PORT = "127.0.0.1:0"


def create_ca(generation: int = 1, **changes) -> CreatedAuthority:
    profile = CAProfile("ab" * 16, "home", ("*.lan",), ("10.0.0.0/8",), 900, 900, generation)
    return create_authority(replace(profile, **changes), now=wall_clock_s(), serials=(1, 2))


def sign_crl(ca: CreatedAuthority, number: int) -> bytes:
    issuer = x509.load_der_x509_certificate(ca.issuing)
    key = load_der_private_key(ca.issuing_key, None)
    builder = x509.CertificateRevocationListBuilder(
        issuer.subject, issuer.not_valid_before_utc, issuer.not_valid_after_utc
    )
    key_id = x509.AuthorityKeyIdentifier(bytes.fromhex(get_key_id(ca.issuing)), None, None)
    builder = builder.add_extension(key_id, critical=False)
    builder = builder.add_extension(x509.CRLNumber(number), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def get_key_id(certificate: bytes) -> str:
    extensions = x509.load_der_x509_certificate(certificate).extensions
    return extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest.hex()


def get_pin(certificate: bytes) -> str:
    return hashlib.sha256(certificate).hexdigest()


class Site:
    """A gateway that serves the trust page of `ca`."""

    def __init__(self, harness: GatewayHarness) -> None:
        self.harness, self.ca = harness, create_ca()
        self.trust = CACertificatesAndCRLsReply(
            self.ca.root, self.ca.issuing, sign_crl(self.ca, 1), 1, self.ca.root_crl
        )
        harness.broker.answers[GetCACertificatesAndCRLs] = lambda _request: self.trust
        harness.open()
        self.port = get_listening_port(harness.gateway.http)
        self.url = f"http://127.0.0.1:{self.port}"
        self.set_roots(self.ca.root)

    def set_roots(self, pinned: bytes, *others: bytes) -> None:
        member = replace(
            membership(),
            host="atlas",
            pin=get_pin(pinned),
            root_pem=ssl.DER_cert_to_PEM_cert(pinned),
            other_roots=tuple(map(ssl.DER_cert_to_PEM_cert, others)),
        )
        self.harness.paths.membership.write_bytes(msgspec.json.encode(member))

    def ask(self, path: str, method: str = "GET", **headers: str) -> HTTPResponse:
        with HTTPClient(make_tcp_connector(self.port)) as client:
            return client.ask(method, path, **headers)


@contextlib.contextmanager
def run_gateway(paths: Paths, http: str, *, ocsp: bool = False) -> Iterator[GatewayHarness]:
    listen = ListenSettings(enroll=ANY_PORT, mesh=ANY_PORT, http=http)
    settings = Settings(listen=listen, ocsp=OCSPSettings(ocsp))
    with (
        StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as loop,
    ):
        yield GatewayHarness(paths, settings, loop, broker, replace(LIMITS, drain_s=0.01))


@pytest.fixture
def site(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(server, "REFRESH_MS", 0)
    with run_gateway(paths, ANY_PORT) as harness:
        yield Site(harness)


def test_trust_page_is_disabled_by_default(paths: Paths) -> None:
    with run_gateway(paths, Settings().listen.http) as harness:
        harness.open()
        assert harness.gateway.is_open
        assert harness.gateway.http is None


def test_mesh_port_opens_even_if_the_trust_page_port_is_in_use(paths: Paths) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with run_gateway(paths, address) as harness:
            harness.open()
            assert harness.gateway.is_open
            assert address in harness.status_recorder.errors[-1]


def test_every_download_contains_the_pinned_root(site: Site) -> None:
    assert site.ask("/root.crt").body == site.ask("/root.crt?v=1").body == site.ca.root
    assert ssl.PEM_cert_to_DER_cert(site.ask("/root.pem").body.decode()) == site.ca.root
    response = site.ask("/root.mobileconfig")
    assert response.headers["Content-Type"] == "application/x-apple-aspen-config"
    assert plistlib.loads(response.body)["PayloadContent"][0]["PayloadContent"] == site.ca.root
    site.trust = replace(site.trust, crl=sign_crl(site.ca, 2))  # rebuilds every response
    assert site.ask("/root.mobileconfig").body == response.body


@pytest.mark.parametrize("path", ["/rot.crt", "/next/root.crt"])
def test_mistyped_path_gets_a_page_in_a_browser_and_json_elsewhere(site: Site, path: str) -> None:
    page = site.ask(path, Accept="text/html,*/*;q=0.8")
    assert (page.status, page.headers["Content-Type"]) == (404, "text/html; charset=utf-8")
    assert b'href="/"' in page.body
    assert get_response_error_code(site.ask(path)) == "not_found"


def test_crls_are_served_by_key_identifier_with_etag_revalidation(site: Site) -> None:
    path = f"/crl/{get_key_id(site.ca.issuing)}.crl"
    first = site.ask(path)
    assert (first.body, first.headers["Cache-Control"]) == (site.trust.crl, "max-age=3600")
    assert site.ask(f"/crl/{get_key_id(site.ca.root)}.crl").body == site.ca.root_crl
    cached = {"If-None-Match": first.headers["ETag"]}
    assert site.ask(path, **cached).status == 304
    site.trust = replace(site.trust, crl=sign_crl(site.ca, 2))
    assert site.ask(path, **cached).body == site.trust.crl


def test_rollover_offers_both_roots_and_all_four_crls(site: Site) -> None:
    old, new = site.ca, create_ca(generation=2)
    site.trust = replace(
        site.trust, next_root=new.root, other_lists=(sign_crl(new, 1), new.root_crl)
    )
    site.set_roots(old.root, new.root)
    assert [site.ask(f"{path}root.crt").body for path in ("/", "/next/")] == [old.root, new.root]
    assert site.ask("/previous/root.crt").status == 404
    assert group_digits(get_pin(new.root)) in site.ask("/").body.decode()
    profiles = [site.ask(f"{path}root.mobileconfig").body for path in ("/", "/next/")]
    assert len({plistlib.loads(profile)["PayloadIdentifier"] for profile in profiles}) == 2
    for issuer in (old.root, old.issuing, new.root, new.issuing):
        crl = x509.load_der_x509_crl(site.ask(f"/crl/{get_key_id(issuer)}.crl").body)
        assert crl.is_signature_valid(x509.load_der_x509_certificate(issuer).public_key())
    assert download_trust_anchor(site.url, get_pin(new.root), 5000).pin == get_pin(new.root)

    site.trust = CACertificatesAndCRLsReply(new.root, new.issuing, sign_crl(new, 2), 2)
    site.set_roots(new.root, old.root)
    assert [site.ask(f"{path}root.crt").body for path in ("/", "/previous/")] == [
        new.root,
        old.root,
    ]
    assert site.ask("/next/root.crt").status == 404


def test_crl_of_a_retired_root_is_still_served(site: Site) -> None:
    retired = create_ca(generation=2)
    site.trust = replace(site.trust, former_root_crls=(retired.root_crl,))
    assert site.ask(f"/crl/{get_key_id(retired.root)}.crl").body == retired.root_crl


def test_links_work_below_a_proxy_prefix_and_each_root_has_its_own_file_name(site: Site) -> None:
    new = create_ca(generation=2)
    site.trust = replace(site.trust, next_root=new.root)
    site.set_roots(site.ca.root, new.root)
    page, base = site.ask("/").body.decode(), "https://proxy.home.arpa/ca/"
    links = {urljoin(base, link) for link in re.findall(r'href="([^":]+)"', page)}
    assert len(links) == 6
    assert all(link.startswith(base) for link in links)
    assert {site.ask(f"/{link.removeprefix(base)}").status for link in links} == {200}
    copies = re.findall(r"sudo cp (\S+) (\S+)", page)
    assert len({target for _, target in copies}) == 2
    for (source, _), path in zip(copies, ("/root.pem", "/next/root.pem"), strict=True):
        assert f'filename="{source}"' in site.ask(path).headers["Content-Disposition"]


def test_other_paths_and_methods_are_refused(site: Site) -> None:
    paths = ("/v1/mesh", "/v1/ca.pem", "/healthz", "/crl/00.crl", "/next/root.crt", "/index.html")
    assert {site.ask(path).status for path in paths} == {404}
    assert {site.ask("/", method).status for method in ("POST", "PUT", "DELETE")} == {405}
    assert site.ask("/root.crt", "HEAD").status == 200


def test_trust_page_alone_does_not_answer_ocsp(site: Site) -> None:
    assert (site.ask("/ocsp", "POST").status, site.ask("/ocsp/MAA=").status) == (404, 404)


def test_ocsp_get_accepts_escaped_and_unescaped_base64(paths: Paths) -> None:
    name_hash, key_hash = b"\xff" * 20, b"\xfb\xef\xbe\0" * 5
    builder = OCSPRequestBuilder().add_certificate_by_hash(
        name_hash,
        key_hash,
        5,
        hashes.SHA1(),
    )
    text = base64.b64encode(builder.build().public_bytes(Encoding.DER)).decode()
    assert "//" in text
    assert "+" in text
    with run_gateway(paths, ANY_PORT, ocsp=True) as harness:
        site = Site(harness)
        harness.broker.answers[GetOCSPResponse] = lambda asked: OCSPReply(
            asked.name_hash + asked.key_hash
        )
        for form in (urllib.parse.quote(text, safe=""), text, f"/{text}"):
            assert site.ask(f"/ocsp/{form}").body == name_hash + key_hash
        assert site.ask("/next/root.crt/more").status == 404


def test_trust_page_permissions_match_the_documented_table(paths: Paths) -> None:
    table = load_documented_permission_tables()["Trust page"]
    routes = server.TrustPage(Settings(ocsp=OCSPSettings(enabled=True)), paths).routes()
    assert diff_routes_against_table(table, list(map(format_route_label, routes))) == ([], [])
    with run_gateway(paths, ANY_PORT, ocsp=True) as harness:
        site = Site(harness)
        assert_permissions_match_table(
            table, lambda _caller, row: get_response_error_code(site.ask(*reversed(row.split())))
        )


def test_repeated_trust_page_requests_use_one_cached_broker_reply(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REFRESH_MS", 600_000)
    assert {site.ask(path).status for path in ("/", "/root.crt", "/root.pem") * 3} == {200}
    assert len(site.harness.broker.received_requests(GetCACertificatesAndCRLs)) == 1


def test_trust_page_serves_cached_content_while_broker_requests_fail(site: Site) -> None:
    def fail(_request: object) -> CACertificatesAndCRLsReply:
        raise UnavailableError("cannot open /private/path")

    answers = site.harness.broker.answers
    working, answers[GetCACertificatesAndCRLs] = answers[GetCACertificatesAndCRLs], fail
    response = site.ask("/")
    assert (response.status, b"private" in response.body) == (503, False)
    answers[GetCACertificatesAndCRLs] = working
    assert site.ask("/root.crt").status == 200
    answers[GetCACertificatesAndCRLs] = fail
    assert site.ask("/root.crt").body == site.ca.root


def test_mesh_port_stays_available_when_the_trust_page_is_at_its_connection_limit(
    site: Site,
) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(LIMITS.per_source):
            stack.enter_context(make_tcp_connector(site.port)())
        eventually(lambda: site.harness.gateway.http.connection_count == LIMITS.per_source)
        with pytest.raises(ConnectionError):
            site.ask("/")
        context = site.harness.make_member_tls_context()
        context.check_hostname = False
        with HTTPClient(tls(site.harness.mesh_port, context, "atlas")) as member:
            assert member.ask("GET", "/v1/whoami").status == 200


def render_page(
    ca: CreatedAuthority, chain_pem: bytes = b"", agent: str = "", host: str = ""
) -> str:
    source = TrustPageInputs(
        CACertificatesAndCRLsReply(ca.root, ca.issuing, b"", 0),
        mesh_name="<b>home",
        other_roots=(),
        chain_pem=chain_pem,
        url="http://10.0.0.2:7647/",
        enroll="[::]:7642",
    )
    return TrustPageContent(source).get_page(agent, host).body.decode()


def read_listed_names(page: str, element_id: str) -> list[str] | None:
    paragraph = re.search(rf'<p id="{element_id}">(.*?)</p>', page)
    return paragraph and re.findall(r"<code>(.*?)</code>", paragraph[1])


def test_trust_page_lists_the_name_constraints_of_the_root_and_intermediate() -> None:
    ca = create_ca()
    page = render_page(ca)
    assert read_listed_names(page, "issued-for") == ["*.lan", "10.0.0.0/8"]
    assert {"*.lan", "*.corp", "100.64.0.0/10"} < set(read_listed_names(page, "root-constrained"))
    assert read_listed_names(page, "root-unconstrained") is None

    unlimited = create_ca(root_kind="unlimited")
    page = render_page(replace(ca, root=unlimited.root))
    assert read_listed_names(page, "root-unconstrained") == []
    assert read_listed_names(page, "root-constrained") is None


def test_page_escapes_names_and_never_echoes_request_headers(site: Site) -> None:
    chain = site.harness.server_certificate.chain
    page = render_page(site.ca, chain, "Android stranger", "stranger.example:7647")
    assert "stranger" not in page
    assert "<b>home" not in page.replace("<b>home root", "")
    assert re.findall(r"<h2>Steps for (.*?)</h2>", page) == ["Android"]
    link = urllib.parse.urlsplit(re.search(r'id="test"[^>]*href="(.*?)"', page)[1])
    leaf = x509.load_pem_x509_certificates(chain)[0]
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert link.hostname in {str(name.value) for name in names}


def test_qr_code_encodes_the_printed_url() -> None:
    page = render_page(create_ca())
    image, url = re.search(r'<img src="(.*?)" alt="QR code for (.*?)"', page).groups()
    expected = segno.make(url, error="m").svg_data_uri(border=3, light="#fff", omitsize=True)
    assert (url, html.unescape(image)) == ("http://10.0.0.2:7647/", expected)


def test_page_mentions_an_imported_root_only_if_the_chain_leads_to_one(site: Site) -> None:
    chain = site.harness.server_certificate.chain
    cross = ssl.DER_cert_to_PEM_cert(create_ca(7).issuing).encode()
    assert 'id="imported"' not in render_page(site.ca, chain)
    assert "trusts <b>home root abababab 7</b>" in render_page(site.ca, chain + cross)


def test_download_accepts_common_spellings_of_url_and_fingerprint(site: Site) -> None:
    pin = get_pin(site.ca.root)
    from_openssl = f"sha256 Fingerprint={group_digits(pin.upper(), 2).replace(' ', ':')}"
    for url, text in (
        (f"{site.url}/", pin),
        (f"{site.url}/root.pem", f"sha256 {group_digits(pin)}"),
        (f"127.0.0.1:{site.port}", from_openssl),
        (f"https://127.0.0.1:{site.harness.enroll_port}", pin),
    ):
        anchor = download_trust_anchor(url, text, 5000)
        assert (anchor.name, anchor.pin) == (f"certmesh-home-{pin[:8]}", pin)
        assert ssl.PEM_cert_to_DER_cert(anchor.pem) == site.ca.root


def test_download_rejects_another_root_and_bad_input(site: Site) -> None:
    pin = get_pin(site.ca.root)
    with pytest.raises(PinMismatchError) as mismatch:
        download_trust_anchor(site.url, "00" * 32, 5000)
    assert pin[:8] not in mismatch.value.detail.replace(" ", "")
    with pytest.raises(UnavailableError):
        download_trust_anchor(f"{site.url}/crl/none.crl", pin, 5000)
    for url, text in ((site.url, pin[:16]), ("ftp://127.0.0.1", pin), ("http://127.0.0.1:x", pin)):
        with pytest.raises(click.UsageError):
            download_trust_anchor(url, text, 5000)
