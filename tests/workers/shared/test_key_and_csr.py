"""Tests for generating a private key and its CSR."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from workers.shared.certificates.key import make_key_and_csr


def test_csr_is_signed_by_the_generated_p256_key() -> None:
    key, csr = make_key_and_csr("nas", ("nas.home.arpa", "192.168.1.7"))
    request = x509.load_der_x509_csr(csr)
    private = load_pem_private_key(key, password=None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    assert isinstance(private.curve, ec.SECP256R1)
    assert request.is_signature_valid
    assert request.public_key() == private.public_key()


def test_each_csr_has_a_new_key() -> None:
    assert make_key_and_csr("nas")[0] != make_key_and_csr("nas")[0]


def test_dns_names_and_ip_addresses_get_their_own_san_types() -> None:
    _, csr = make_key_and_csr("nas", ("nas.home.arpa", "192.168.1.7", "fe80::1"))
    sans = x509.load_der_x509_csr(csr).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    assert sans.value.get_values_for_type(x509.DNSName) == ["nas.home.arpa"]
    assert len(sans.value.get_values_for_type(x509.IPAddress)) == 2


@pytest.mark.parametrize(("host", "names"), [("nas", 1), ("n" * 63 + ".home.arpa", 0)])
def test_host_name_too_long_for_common_name_is_omitted_from_the_subject(
    host: str, names: int
) -> None:
    """RFC 5280 limits a common name to 64 characters, but a host name can have 253."""
    _, csr = make_key_and_csr(host)
    assert len(list(x509.load_der_x509_csr(csr).subject)) == names
