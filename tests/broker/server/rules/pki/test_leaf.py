"""Leaf certificate contents and the lint that runs before signing."""

import ipaddress
import shutil

import msgspec
import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.verification import PolicyBuilder, Store
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import CSRRejectedError, MeshError, NameNotAllowedError
from broker.server.rules.pki import profile
from broker.server.rules.pki.chain import convert_to_utc_datetime
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.pki.profile import LeafProfile
from broker.wire.hostname import is_dns_name
from tests.broker.server.rules.pki.verification import verify_server_certificate
from tests.support.pki.factories import (
    MEMBER_ID,
    MESH_ID,
    NOW,
    authority,
    get_cached_member_key,
    get_shared_ca_issuer,
    make_csr_der,
    make_leaf_profile,
)

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not on PATH")
LONG_HOST = f"{'a' * 40}.{'b' * 40}.home.arpa"


def _make_parsed_csr() -> CertificateRequest:
    return parse_csr(make_csr_der())


def _sign_leaf(leaf: LeafProfile) -> x509.Certificate:
    return x509.load_der_x509_certificate(
        get_shared_ca_issuer().sign_member_certificate(_make_parsed_csr(), leaf)
    )


def _sign_and_get_rejection_detail(
    leaf: LeafProfile, kind: type[MeshError] = NameNotAllowedError
) -> str:
    with pytest.raises(kind) as refused:
        get_shared_ca_issuer().sign_member_certificate(_make_parsed_csr(), leaf)
    assert type(refused.value) is kind
    return refused.value.detail


def _verify_client_certificate(der: bytes, *, root: bytes, issuing: bytes) -> None:
    store = Store([x509.load_der_x509_certificate(root)])
    verifier = (
        PolicyBuilder().store(store).time(convert_to_utc_datetime(NOW)).build_client_verifier()
    )
    verifier.verify(x509.load_der_x509_certificate(der), [x509.load_der_x509_certificate(issuing)])


def test_leaf_takes_fields_from_profile_and_only_key_from_csr() -> None:
    leaf = make_leaf_profile()
    request = parse_csr(make_csr_der(common_name="evil", sans=[x509.DNSName("evil.home.arpa")]))
    certificate = x509.load_der_x509_certificate(
        get_shared_ca_issuer().sign_member_certificate(request, leaf)
    )
    assert certificate.serial_number == leaf.serial
    assert certificate.not_valid_before_utc == convert_to_utc_datetime(leaf.not_before)
    assert certificate.not_valid_after_utc == convert_to_utc_datetime(leaf.not_after)
    assert certificate.public_key() == get_cached_member_key().public_key()
    sans = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert sans.get_values_for_type(x509.DNSName) == ["web.home.arpa"]
    assert sans.get_values_for_type(x509.IPAddress) == [ipaddress.ip_address("10.0.0.5")]
    subject = {attribute.oid: attribute.value for attribute in certificate.subject}
    assert subject == {
        NameOID.COMMON_NAME: "web",
        NameOID.ORGANIZATION_NAME: f"certmesh {MESH_ID}",
        NameOID.SERIAL_NUMBER: MEMBER_ID,
    }


def test_leaf_has_exactly_the_expected_extensions() -> None:
    extensions = _sign_leaf(make_leaf_profile()).extensions
    critical = {type(e.value): e.critical for e in extensions}
    assert critical == {
        x509.AuthorityKeyIdentifier: False,
        x509.BasicConstraints: True,
        x509.KeyUsage: True,
        x509.ExtendedKeyUsage: False,
        x509.SubjectKeyIdentifier: False,
        x509.SubjectAlternativeName: False,
    }
    usage = extensions.get_extension_for_class(x509.KeyUsage).value
    assert usage.digital_signature
    assert not usage.key_cert_sign
    assert not extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert list(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    ]


def test_host_longer_than_64_characters_gets_no_common_name() -> None:
    certificate = _sign_leaf(make_leaf_profile(host=LONG_HOST, sans=("wiki.home.arpa", LONG_HOST)))
    assert certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME) == []
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [LONG_HOST, "wiki.home.arpa"]


@pytest.mark.parametrize(
    ("sans", "reason"),
    [
        (("web",), "single label"),
        (("*.home.arpa",), "wildcard"),
        (("web.*.home.arpa",), "wildcard"),
        (("web.example.com",), "outside the domains"),
        (("webhome.arpa",), "outside the domains"),
        (("8.8.8.8",), "outside the networks"),
        (("2001:db8::1",), "outside the networks"),
        (("fe80::1%eth0",), "neither a DNS name nor an IP address"),
        (("10.0.0.999",), "neither a DNS name nor an IP address"),
        (("web.home.arpa.",), "neither a DNS name"),
        (("WEB.home.arpa",), "neither a DNS name"),
        (("we b.home.arpa",), "neither a DNS name"),
        (("web\n.home.arpa",), "neither a DNS name"),
        (("web.home.arpa\n",), "neither a DNS name"),
        (("",), "neither a DNS name"),
        (("ä.home.arpa",), "neither a DNS name"),
        (("root@home.arpa",), "neither a DNS name"),
        (("../web.home.arpa",), "neither a DNS name"),
        ((f"{'a' * 64}.home.arpa",), "neither a DNS name"),
        ((), "at least one subject alternative name"),
        (("web.home.arpa", "web.home.arpa"), "duplicate"),
    ],
)
def test_lint_rejects_invalid_sans(sans: tuple[str, ...], reason: str) -> None:
    assert reason in _sign_and_get_rejection_detail(make_leaf_profile(sans=sans))


def test_lint_rejects_more_than_64_sans() -> None:
    names = tuple(f"n{number}.home.arpa" for number in range(65))
    assert "65 subject alternative names" in _sign_and_get_rejection_detail(
        make_leaf_profile(sans=names)
    )


@pytest.mark.parametrize(
    ("host", "sans", "reason"),
    [
        ("web.example.com", ("web.home.arpa",), "outside the domains"),
        ("nas.home.arpa", ("web.home.arpa",), "not among its subject alternative names"),
        ("a/../b", ("web.home.arpa",), "not a valid host name"),
        ("", ("web.home.arpa",), "not a valid host name"),
        ("web\nroot", ("web.home.arpa",), "not a valid host name"),
        ("*", ("web.home.arpa",), "not a valid host name"),
        (".".join(["a" * 60] * 5), ("web.home.arpa",), "not a valid host name"),
    ],
)
def test_lint_rejects_invalid_host(host: str, sans: tuple[str, ...], reason: str) -> None:
    assert reason in _sign_and_get_rejection_detail(make_leaf_profile(host=host, sans=sans))


def test_leaf_cannot_outlive_issuing_ca() -> None:
    """The leaf may expire at the same second as the CA, but no later."""
    end = get_shared_ca_issuer().not_after
    assert "after the issuing CA" in _sign_and_get_rejection_detail(
        make_leaf_profile(not_after=end + 1), CSRRejectedError
    )
    assert _sign_leaf(
        make_leaf_profile(not_after=end)
    ).not_valid_after_utc == convert_to_utc_datetime(end)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"not_after": NOW - 60}, "before it becomes valid"),
        ({"serial": -1}, "serial number"),
        ({"serial": 2**128}, "serial number"),
        ({"mesh_id": "not hex"}, "mesh ID"),
        ({"member_id": ""}, "member or guest ID"),
    ],
)
def test_lint_rejects_invalid_validity_serial_or_id(change: dict[str, object], reason: str) -> None:
    leaf = msgspec.structs.replace(make_leaf_profile(), **change)
    assert reason in _sign_and_get_rejection_detail(leaf, CSRRejectedError)


def test_serial_zero_is_rejected() -> None:
    leaf = msgspec.structs.replace(make_leaf_profile(), serial=0)
    assert "serial number" in _sign_and_get_rejection_detail(leaf, CSRRejectedError)


def test_lint_reports_all_problems_in_one_error() -> None:
    leaf = make_leaf_profile(
        host="a/b", sans=("web", "8.8.8.8", "*.x"), not_after=get_shared_ca_issuer().not_after + 1
    )
    detail = _sign_and_get_rejection_detail(leaf)
    for part in ("'a/b'", "single label", "8.8.8.8", "'*.x'", "issuing CA"):
        assert part in detail


LABELS = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,8}[a-z0-9])?", fullmatch=True)
DNS_SANS = st.builds(
    lambda labels, base: ".".join([*labels, base]),
    st.lists(LABELS, min_size=0, max_size=3),
    st.sampled_from(["home.arpa", "lab.internal"]),
)
V4_SANS = st.builds(str, st.ip_addresses(v=4, network="10.0.0.0/8"))
V6_SANS = st.builds(str, st.ip_addresses(v=6, network="fc00::/7"))


@pytest.mark.long
@settings(max_examples=80, deadline=None)
@given(st.lists(st.one_of(DNS_SANS, V4_SANS, V6_SANS), min_size=1, max_size=6, unique=True))
def test_leaf_that_passes_lint_verifies_as_server_and_client(
    sans: list[str],
) -> None:
    created = authority()
    der = get_shared_ca_issuer().sign_member_certificate(
        _make_parsed_csr(), make_leaf_profile(sans=tuple(sans))
    )
    _verify_client_certificate(der, root=created.root, issuing=created.issuing)
    for san in sans:
        verify_server_certificate(der, san, root=created.root, issuing=created.issuing)


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(host=st.text(max_size=80), san=st.text(max_size=80))
def test_lint_of_arbitrary_names_raises_no_error_other_than_name_not_allowed(
    host: str, san: str
) -> None:
    try:
        profile.lint_member_certificate(
            make_leaf_profile(host=host, sans=("web.home.arpa", san)), get_shared_ca_issuer().facts
        )
    except NameNotAllowedError:
        return
    assert is_dns_name(host)
