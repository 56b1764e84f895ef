"""CSR parsing and validation, including malicious input."""

import ipaddress
import warnings
from collections.abc import Callable

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import dsa, ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, ObjectIdentifier
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import CSRRejectedError
from broker.server.rules.pki.csr import REQUEST_BYTES_MAX, parse_csr
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.pki.factories import get_cached_member_key, make_csr_der

# Hand-built DER avoids generating a 16384-bit key: key size is checked before the signature.
RSA_OID = bytes.fromhex("300d06092a864886f70d0101010500")


def _encode_der_element(tag: int, body: bytes) -> bytes:
    if len(body) < 0x80:
        return bytes([tag, len(body)]) + body
    length = len(body).to_bytes((len(body).bit_length() + 7) // 8, "big")
    return bytes([tag, 0x80 | len(length)]) + length + body


def _encode_der_integer(value: int) -> bytes:
    return _encode_der_element(0x02, value.to_bytes(value.bit_length() // 8 + 1, "big"))


def _make_forged_rsa_csr(modulus: int, exponent: int = 65_537) -> bytes:
    public_key = _encode_der_element(
        0x30, _encode_der_integer(modulus) + _encode_der_integer(exponent)
    )
    spki = _encode_der_element(0x30, RSA_OID + _encode_der_element(0x03, b"\x00" + public_key))
    unsigned = _encode_der_element(
        0x30,
        _encode_der_integer(0)
        + _encode_der_element(0x30, b"")
        + spki
        + _encode_der_element(0xA0, b""),
    )
    algorithm = bytes.fromhex("300d06092a864886f70d01010b0500")
    signature = _encode_der_element(0x03, b"\x00" + b"\x01" * ((modulus.bit_length() + 7) // 8))
    return _encode_der_element(0x30, unsigned + algorithm + signature)


def _parse_and_get_rejection_detail(der: bytes) -> str:
    with pytest.raises(CSRRejectedError) as refused:
        parse_csr(der)
    return refused.value.detail


@pytest.mark.parametrize(
    ("generate_key", "algorithm"),
    [
        (lambda: ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()),
        (lambda: ec.generate_private_key(ec.SECP256R1()), hashes.SHA384()),
        (lambda: ec.generate_private_key(ec.SECP384R1()), hashes.SHA256()),
        (lambda: ec.generate_private_key(ec.SECP384R1()), hashes.SHA384()),
        (ed25519.Ed25519PrivateKey.generate, None),
        (lambda: rsa.generate_private_key(65_537, 2048), hashes.SHA256()),
    ],
)
def test_parse_csr_returns_spki_for_every_supported_key_type(
    generate_key: Callable[[], CertificateIssuerPrivateKeyTypes],
    algorithm: hashes.HashAlgorithm | None,
) -> None:
    key = generate_key()
    parsed = parse_csr(make_csr_der(key, algorithm=algorithm))
    spki = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    assert parsed.spki == spki
    digest = hashes.Hash(hashes.SHA256())
    digest.update(spki)
    assert parsed.key_hash == digest.finalize().hex()


def test_parse_csr_returns_sans_as_strings_in_order() -> None:
    addresses = [x509.IPAddress(ipaddress.ip_address(text)) for text in ("10.0.0.5", "fd00::5")]
    parsed = parse_csr(make_csr_der(sans=[x509.DNSName("web.home.arpa"), *addresses]))
    assert parsed.common_name == "web"
    assert parsed.sans == ("web.home.arpa", "10.0.0.5", "fd00::5")


def test_csr_without_names_is_accepted() -> None:
    parsed = parse_csr(make_csr_der(common_name="", sans=[]))
    assert (parsed.common_name, parsed.sans) == ("", ())


def test_csr_signed_by_another_key_is_rejected() -> None:
    foreign = ec.generate_private_key(ec.SECP256R1())
    theirs = make_csr_der(get_cached_member_key())
    spki = (
        get_cached_member_key()
        .public_key()
        .public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    )
    mine = foreign.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_BAD_SIGNATURE)):
        parse_csr(theirs.replace(spki, mine))


@pytest.mark.parametrize(
    "key",
    [
        rsa.generate_private_key(65_537, 2048),
        ed25519.Ed25519PrivateKey.generate(),
        ec.generate_private_key(ec.SECP384R1()),
        get_cached_member_key(),
    ],
    ids=["rsa", "ed25519", "p384", "p256"],
)
def test_tampered_csr_is_rejected_for_every_key_type(
    key: CertificateIssuerPrivateKeyTypes,
) -> None:
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    der = make_csr_der(key, common_name="honest", algorithm=algorithm)
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_BAD_SIGNATURE)):
        parse_csr(der.replace(b"honest", b"hohest"))


def test_csr_signature_with_unused_bits_is_rejected() -> None:
    """`cryptography` accepts unused signature bits that are zero, allowing a second encoding."""
    der = make_csr_der()
    while der[-1] & 1:
        der = make_csr_der()
    length = len(x509.load_der_x509_csr(der).signature)
    other = bytearray(der)
    other[-length - 1] = 1
    assert x509.load_der_x509_csr(bytes(other)).is_signature_valid
    assert "whole number of bytes" in _parse_and_get_rejection_detail(bytes(other))


def test_rsa_1024_csr_is_rejected() -> None:
    weak = rsa.generate_private_key(65_537, 1024)  # noqa: S505 (the weakness under test)
    assert "RSA key of 1024 bits" in _parse_and_get_rejection_detail(make_csr_der(weak))


def test_rsa_16384_csr_is_rejected_before_signature_check() -> None:
    """Verifying a signature with a 16384-bit RSA key would stall the broker."""
    der = _make_forged_rsa_csr((1 << 16_383) | 1)
    detail = _parse_and_get_rejection_detail(der)
    assert "RSA key of 16384 bits" in detail


def test_csr_with_unusual_rsa_exponent_is_rejected() -> None:
    modulus = rsa.generate_private_key(65_537, 2048).public_key().public_numbers().n
    assert "exponent" in _parse_and_get_rejection_detail(
        _make_forged_rsa_csr(modulus, (1 << 2040) | 1)
    )
    assert "exponent" in _parse_and_get_rejection_detail(_make_forged_rsa_csr(modulus, 3))


@pytest.mark.parametrize("curve", [ec.SECP521R1(), ec.SECP256K1(), ec.SECP224R1(), ec.SECP192R1()])
def test_csr_with_unsupported_curve_is_rejected(curve: ec.EllipticCurve) -> None:
    assert curve.name in _parse_and_get_rejection_detail(
        make_csr_der(ec.generate_private_key(curve))
    )


@pytest.mark.long
def test_csr_with_ed448_or_dsa_key_is_rejected() -> None:
    assert "Ed448" in _parse_and_get_rejection_detail(
        make_csr_der(ed448.Ed448PrivateKey.generate(), algorithm=None)
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        der = make_csr_der(dsa.generate_private_key(2048))
        assert "DSA" in _parse_and_get_rejection_detail(der)


@pytest.mark.parametrize(
    "foreign",
    [
        x509.RFC822Name("root@home.arpa"),
        x509.UniformResourceIdentifier("spiffe://home/web"),
        x509.DirectoryName(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "x")])),
        x509.RegisteredID(ObjectIdentifier("1.2.3.4")),
        x509.OtherName(ObjectIdentifier("1.2.3.4"), b"\x05\x00"),
    ],
)
def test_csr_with_unsupported_san_type_is_rejected(foreign: x509.GeneralName) -> None:
    """The CA's name constraints cover only DNS names and IP addresses."""
    detail = _parse_and_get_rejection_detail(
        make_csr_der(sans=[x509.DNSName("web.home.arpa"), foreign])
    )
    assert type(foreign).__name__ in detail


@pytest.mark.parametrize(
    "extension",
    [
        x509.BasicConstraints(ca=True, path_length=0),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING]),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE]),
    ],
)
def test_csr_requesting_ca_or_non_tls_usage_is_rejected(extension: x509.ExtensionType) -> None:
    """An explicit error is better than silently ignoring the extension."""
    assert "the CSR requests" in _parse_and_get_rejection_detail(
        make_csr_der(extensions=[extension])
    )


def test_csr_with_common_leaf_extensions_is_accepted() -> None:
    extensions: list[x509.ExtensionType] = [
        x509.BasicConstraints(ca=False, path_length=None),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]),
    ]
    assert parse_csr(make_csr_der(extensions=extensions)).sans == ("web.home.arpa",)


def test_csr_with_trailing_bytes_is_rejected() -> None:
    assert "not a single DER" in _parse_and_get_rejection_detail(make_csr_der() + b"\x00")
    assert "not a single DER" in _parse_and_get_rejection_detail(make_csr_der() + make_csr_der())


def test_oversized_csr_is_rejected_before_parsing() -> None:
    """The error names the size, which shows that the parser never ran."""
    names = [x509.DNSName(f"n{number}.home.arpa") for number in range(1200)]
    der = make_csr_der(sans=names)
    assert len(der) > REQUEST_BYTES_MAX
    assert f"{len(der)} bytes" in _parse_and_get_rejection_detail(der)


def test_csr_with_too_many_sans_is_rejected() -> None:
    names = [x509.DNSName(f"n{number}.home.arpa") for number in range(65)]
    assert "65 names" in _parse_and_get_rejection_detail(make_csr_der(sans=names))


def test_csr_signed_with_sha1_is_rejected() -> None:
    key = rsa.generate_private_key(65_537, 2048)
    der = make_csr_der(key)
    sha256_oid, sha1_oid = (bytes.fromhex(f"06092a864886f70d0101{last}") for last in ("0b", "05"))
    assert "sha1, which is too weak" in _parse_and_get_rejection_detail(
        der.replace(sha256_oid, sha1_oid)
    )


def test_csr_with_two_common_names_is_rejected() -> None:
    twice = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text) for text in ("a", "b")])
    draft = x509.CertificateSigningRequestBuilder().subject_name(twice)
    der = draft.sign(get_cached_member_key(), hashes.SHA256()).public_bytes(Encoding.DER)
    assert "more than one common name" in _parse_and_get_rejection_detail(der)


def test_overlong_common_name_is_rejected_without_python_warning() -> None:
    """An unauthenticated client must not be able to write to our error log."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        long = x509.NameAttribute(NameOID.COMMON_NAME, "a" * 80, _validate=False)
    name = x509.Name([long])
    draft = x509.CertificateSigningRequestBuilder().subject_name(name)
    der = draft.sign(get_cached_member_key(), hashes.SHA256()).public_bytes(Encoding.DER)
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        assert "subject" in _parse_and_get_rejection_detail(der)
    assert seen == []


@pytest.mark.long
@settings(max_examples=300, deadline=None)
@given(position=st.integers(0, 10_000), value=st.integers(1, 255), cut=st.booleans())
def test_corrupted_csr_raises_csr_rejected_error(position: int, value: int, *, cut: bool) -> None:
    """Untrusted input must never crash the broker."""
    der = bytearray(make_csr_der(extensions=[x509.BasicConstraints(ca=False, path_length=None)]))
    index = position % len(der)
    if cut:
        del der[index:]
    else:
        der[index] ^= value
    with pytest.raises(CSRRejectedError):
        parse_csr(bytes(der))


@pytest.mark.long
@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=400))
def test_arbitrary_bytes_raise_csr_rejected_error(raw: bytes) -> None:
    with pytest.raises(CSRRejectedError):
        parse_csr(raw)
