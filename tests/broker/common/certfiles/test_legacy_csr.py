"""Loading the nonconforming CSRs that devices generate and operators supply as files."""

import ssl
from pathlib import Path

import pytest
from cryptography import x509

from broker.common.certfiles.loader import load_pki_file
from broker.common.errors import CSRRejectedError
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.pki.operator_csr import parse_operator_csr
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.pki.factories import make_csr_der
from tests.support.pki.firmware_csrs import NAME, build_firmware_infos, get_device_key, sign_info
from tests.support.pki.openssl_helpers import run_command_in_directory

P256 = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1"


@pytest.fixture
def atlas(make_mesh: MakeMesh) -> InProcessNode:
    return make_mesh()["atlas"]


def create_csr_with_openssl(directory: Path, options: str, subject: str = "/CN=printer") -> bytes:
    line = f"openssl req -new -nodes -keyout k.pem -config /dev/null -subj {subject} {options}"
    return load_pki_file(run_command_in_directory(directory, line), "it").request()


def sign(atlas: InProcessNode, csr: bytes, *names: str) -> GuestCertificateIssued:
    request = IssueGuestCertificate("dev", csr, names or (NAME,), None, 0, "csr", "ann")
    return atlas.ask(Service.CONSOLE, request, GuestCertificateIssued)


def list_common_names(reply: GuestCertificateIssued) -> list[str | bytes]:
    subject = x509.load_der_x509_certificate(reply.issued.leaf).subject
    return [name.value for name in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]


def test_nonstandard_device_firmware_csr_is_accepted_only_from_an_operator(
    atlas: InProcessNode,
) -> None:
    for defect, info in build_firmware_infos().items():
        csr = load_pki_file(sign_info(info), defect).request()
        leaf = x509.load_der_x509_certificate(sign(atlas, csr).issued.leaf)
        assert leaf.public_key() == get_device_key().public_key(), defect
        with pytest.raises(CSRRejectedError):
            parse_csr(csr)
        with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_BAD_SIGNATURE)):
            parse_operator_csr(csr[:-1] + bytes([csr[-1] ^ 1]))


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "-newkey rsa:2048 -md5",
        "-newkey rsa:2048 -sha1",
        "-newkey rsa:2048 -sha3-256",
        "-newkey rsa:2048 -sigopt rsa_padding_mode:pss -sigopt rsa_mgf1_md:sha1",
        "-newkey rsa-pss -pkeyopt rsa_keygen_bits:2048",
        f"{P256} -sha1",
        f"{P256} -pkeyopt ec_param_enc:explicit",
        "-newkey ec -pkeyopt ec_paramgen_curve:secp521r1 -sha224",
        "-newkey ec -pkeyopt ec_paramgen_curve:brainpoolP256r1",
        "-newkey ed25519",
        "-newkey ed448",
    ],
)
def test_certificate_issued_for_any_strong_key_type_loads_with_its_private_key(
    atlas: InProcessNode, tmp_path: Path, options: str
) -> None:
    csr = create_csr_with_openssl(tmp_path, options)
    (tmp_path / "c.pem").write_text(der_to_pem(sign(atlas, csr).issued.leaf))
    # This fails unless OpenSSL considers the certificate's key equal to the private key.
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(tmp_path / "c.pem", tmp_path / "k.pem")
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_BAD_SIGNATURE)):
        parse_operator_csr(csr[:-2] + bytes([csr[-2] ^ 1]) + csr[-1:])


def test_sha1_csr_from_the_network_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CSRRejectedError, check=has_reason(Reason.CSR_WEAK_SIGNATURE, "sha1")):
        parse_csr(create_csr_with_openssl(tmp_path, f"{P256} -sha1"))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("-newkey rsa:1024", "RSA key of 1024 bits"),
        ("-newkey ec -pkeyopt ec_paramgen_curve:secp224r1", "secp224r1"),
    ],
)
def test_weak_key_is_rejected_even_from_operator(
    tmp_path: Path, options: str, expected: str
) -> None:
    with pytest.raises(CSRRejectedError, match=expected):
        parse_operator_csr(create_csr_with_openssl(tmp_path, options))


def test_unsupported_csr_names_and_extensions_are_omitted_and_reported(
    atlas: InProcessNode, tmp_path: Path
) -> None:
    names = f"email:a@home.arpa,DNS:{NAME},URI:urn:x,otherName:1.2.3;UTF8:a,IP:10.0.0.9"
    options = (
        f"{P256} -addext subjectAltName={names} -addext basicConstraints=CA:TRUE"
        " -addext extendedKeyUsage=serverAuth,1.3.6.1.5.5.8.2.2"
    )
    reply = sign(atlas, create_csr_with_openssl(tmp_path, options))

    assert reply.ignored == (
        *("printer", "10.0.0.9", "email:a@home.arpa", "URI:urn:x"),
        *("a name of another type, such as a UPN", "CA:TRUE"),
        "extended key usage 1.3.6.1.5.5.8.2.2",
    )
    get = x509.load_der_x509_certificate(reply.issued.leaf).extensions.get_extension_for_class
    assert list(get(x509.SubjectAlternativeName).value) == [x509.DNSName(NAME)]
    assert list(get(x509.ExtendedKeyUsage).value) == [x509.ExtendedKeyUsageOID.SERVER_AUTH]
    assert not get(x509.BasicConstraints).value.ca


def test_requested_common_name_is_kept_if_granted(atlas: InProcessNode) -> None:
    granted = ("bmc.home.arpa", "ilo.home.arpa", "192.168.1.77")
    for requested, expected in (
        ("ILO.home.arpa", "ILO.home.arpa"),
        ("192.168.1.77", "192.168.1.77"),
        ("nas.home.arpa", "bmc.home.arpa"),
    ):
        reply = sign(atlas, make_csr_der(common_name=requested, sans=[]), *granted)
        assert list_common_names(reply) == [expected]
        assert reply.ignored == (() if requested == expected else (requested,))


def test_international_name_and_trailing_dot_are_normalized(atlas: InProcessNode) -> None:
    reply = sign(atlas, make_csr_der(), "Büro.home.arpa", "straße.home.arpa", "nas2.home.arpa.")
    assert reply.guest.names == (
        "xn--bro-hoa.home.arpa",
        "xn--strae-oqa.home.arpa",
        "nas2.home.arpa",
    )
