"""The contents of newly created CA certificates, and the basic chain checks."""

import ipaddress
import warnings

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from broker.common.errors import MalformedMessageError, SettingsError
from broker.server.rules.pki.authority import (
    compute_sha256_fingerprint,
    create_authority,
    der_to_pem,
    pem_to_der,
)
from broker.server.rules.pki.chain import (
    NOT_SIGNED_BY_ROOT,
    check_is_ca,
    check_issued_by,
    check_validity_period,
    convert_to_utc_datetime,
    parse_der_certificate,
)
from tests.support.pki.factories import DAY, NOW, authority, create_test_ca, make_ca_profile


def _get_extension[E: x509.ExtensionType](der: bytes, kind: type[E]) -> x509.Extension[E]:
    return x509.load_der_x509_certificate(der).extensions.get_extension_for_class(kind)


def test_root_has_path_length_2_and_issuing_ca_has_0() -> None:
    created = authority()
    for der, length in ((created.root, 2), (created.issuing, 0)):
        basic = _get_extension(der, x509.BasicConstraints)
        assert basic.critical
        assert (basic.value.ca, basic.value.path_length) == (True, length)


def test_ca_key_usage_is_critical_and_limited_to_certificates_and_crls() -> None:
    for der in (authority().root, authority().issuing):
        usage = _get_extension(der, x509.KeyUsage)
        assert usage.critical
        assert usage.value.key_cert_sign
        assert usage.value.crl_sign
        assert not usage.value.digital_signature


def test_name_constraints_are_not_critical_and_list_permitted_subtrees() -> None:
    constraints = _get_extension(authority().issuing, x509.NameConstraints)
    assert not constraints.critical
    permitted = constraints.value.permitted_subtrees or []
    assert [name.value for name in permitted] == [
        "home.arpa",
        "internal",
        ipaddress.ip_network("10.0.0.0/8"),
        ipaddress.ip_network("192.168.0.0/16"),
        ipaddress.ip_network("fc00::/7"),
    ]
    assert constraints.value.excluded_subtrees is None


@pytest.mark.parametrize(
    ("networks", "excluded"),
    [
        (("10.0.0.0/8",), ["::/0"]),
        (("fc00::/7",), ["0.0.0.0/0"]),
        ((), ["0.0.0.0/0", "::/0"]),
    ],
)
def test_address_family_without_permitted_network_is_excluded(
    networks: tuple[str, ...], excluded: list[str]
) -> None:
    """An address family that the name constraints omit would be unrestricted."""
    created = create_test_ca(make_ca_profile(networks=networks))
    value = _get_extension(created.issuing, x509.NameConstraints).value
    assert [str(name.value) for name in value.excluded_subtrees or []] == excluded


def test_all_dns_names_are_excluded_when_none_are_permitted() -> None:
    value = _get_extension(
        create_test_ca(make_ca_profile(names=())).issuing, x509.NameConstraints
    ).value
    assert [name.value for name in value.excluded_subtrees or []] == [""]


def test_issuing_ca_extended_key_usage_is_tls_only() -> None:
    usages = set(_get_extension(authority().issuing, x509.ExtendedKeyUsage).value)
    assert usages == {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}


def test_issuing_ca_authority_key_identifier_matches_root() -> None:
    root_id = _get_extension(authority().root, x509.SubjectKeyIdentifier).value.digest
    link = _get_extension(authority().issuing, x509.AuthorityKeyIdentifier).value
    assert link.key_identifier == root_id


def test_ca_keys_match_certificates_and_are_hidden_from_repr() -> None:
    created = authority()
    for der, key in ((created.root, created.root_key), (created.issuing, created.issuing_key)):
        private = serialization.load_der_private_key(key, password=None)
        assert private.public_key() == x509.load_der_x509_certificate(der).public_key()
        assert repr(key) not in repr(created)
        assert "_key" not in repr(created)


def test_issuing_ca_does_not_outlive_root() -> None:
    """If the issuing CA outlived the root, its last certificates would not verify."""
    created = create_test_ca(make_ca_profile(issuer_lifetime_s=9000 * DAY))
    root = x509.load_der_x509_certificate(created.root)
    issuing = x509.load_der_x509_certificate(created.issuing)
    assert (
        issuing.not_valid_after_utc
        == root.not_valid_after_utc
        == convert_to_utc_datetime(NOW + 3650 * DAY)
    )
    assert issuing.not_valid_before_utc == convert_to_utc_datetime(NOW - 60)


def test_create_authority_uses_given_serials_and_fresh_keys() -> None:
    first = create_authority(make_ca_profile(), now=NOW, serials=(7, 8))
    second = create_authority(make_ca_profile(), now=NOW, serials=(7, 8))
    assert x509.load_der_x509_certificate(first.issuing).serial_number == 8
    assert first.issuing_key != second.issuing_key
    assert compute_sha256_fingerprint(first.root) != compute_sha256_fingerprint(second.root)


@pytest.mark.parametrize("name", ["*.", "", "*", "a..b", "*.*.home", "-x.home", "home.arpa."])
def test_invalid_permitted_name_raises_settings_error(name: str) -> None:
    with pytest.raises(SettingsError, match=r"policy\.names"):
        create_test_ca(make_ca_profile(names=(name,)))


@pytest.mark.parametrize("network", ["10.0.0.1/8", "10.0.0.0/33", "home", ""])
def test_invalid_permitted_network_raises_settings_error(network: str) -> None:
    with pytest.raises(SettingsError, match=r"policy\.networks"):
        create_test_ca(make_ca_profile(networks=(network,)))


def test_pem_round_trips_and_fingerprint_is_sha256_of_der() -> None:
    der = authority().root
    assert pem_to_der(der_to_pem(der)) == der
    certificate = x509.load_der_x509_certificate(der)
    assert compute_sha256_fingerprint(der) == certificate.fingerprint(hashes.SHA256()).hex()


@pytest.mark.parametrize(
    "text", ["", "hello", der_to_pem(authority().root) + der_to_pem(authority().issuing)]
)
def test_pem_to_der_requires_exactly_one_certificate(text: str) -> None:
    with pytest.raises(MalformedMessageError):
        pem_to_der(text)


def test_chain_checks_reject_wrong_issuer_and_time_outside_validity() -> None:
    issuing = parse_der_certificate(authority().issuing)
    with pytest.raises(ValueError, match=NOT_SIGNED_BY_ROOT):
        check_issued_by(issuing, parse_der_certificate(create_test_ca().root))
    with pytest.raises(ValueError, match="expired"):
        check_validity_period(issuing, NOW + 731 * DAY)
    with pytest.raises(ValueError, match="not valid yet"):
        check_validity_period(issuing, NOW - DAY)
    check_validity_period(issuing, NOW + 730 * DAY)
    check_is_ca(issuing)


def test_modifying_any_byte_of_root_fails_verification() -> None:
    """If a modified root still verified, one root could have several fingerprints."""
    der = authority().root
    for index in range(len(der)):
        for change in (1, 2, 0x80):
            changed = bytearray(der)
            changed[index] ^= change
            with pytest.raises(ValueError, match=r"\bits?\b"):
                _verify_self_signed_root(bytes(changed))
    _verify_self_signed_root(der)


def _verify_self_signed_root(der: bytes) -> None:
    root = parse_der_certificate(der)
    check_issued_by(root, root)


def test_certificate_signature_with_unused_bits_is_rejected() -> None:
    """The unused-bit count is not signed, so it would allow a second encoding."""
    der = create_test_ca().root
    while der[-1] & 1:
        der = create_test_ca().root
    changed = bytearray(der)
    changed[-len(x509.load_der_x509_certificate(der).signature) - 1] = 1
    with pytest.raises(ValueError, match="whole number of bytes"):
        parse_der_certificate(bytes(changed))


def test_negative_serial_is_rejected_without_python_warning() -> None:
    """A peer must not be able to write to our error log."""
    created = create_authority(make_ca_profile(), now=NOW, serials=(0x7766554433221100, 8))
    negative = created.root.replace(bytes.fromhex("7766554433221100"), b"\x80" + b"\x11" * 7)
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        with pytest.raises(ValueError, match=r"not a valid X\.509"):
            parse_der_certificate(negative)
    assert seen == []
