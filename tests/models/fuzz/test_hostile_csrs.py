"""Send hostile CSRs to the parser and to a complete broker.

`tests/broker/server/rules/pki/test_csr.py` covers CSRs that a library can produce. This module
covers validly signed CSRs with handcrafted DER, and CSRs that request names that were not granted.
"""

import hashlib
import ipaddress
import time
from collections.abc import Iterator

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from broker.common.errors import CSRRejectedError, MeshError
from broker.server.rules.pki.chain import encode_public_key_info
from broker.server.rules.pki.csr import REQUEST_BYTES_MAX, parse_csr
from broker.wire.hosts.enrollment import CreateInvite, InviteView, JoinAnswer
from broker.wire.ids import Service
from tests.models.fuzz.target import CPU_MS_MAX
from tests.models.fuzz.targets_pki import parse_check_and_lint_csr
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
    get_issued_certificate,
    make_join_request,
)
from tests.support.pki.factories import get_cached_member_key, make_csr_der

SAN_OID, EXTENSIONS_OID = bytes.fromhex("0603551d11"), bytes.fromhex("06092a864886f70d01090e")
ECDSA_SHA256 = bytes.fromhex("300a06082a8648ce3d040302")


def encode_der_element(tag: int, *parts: bytes) -> bytes:
    """Return one DER element."""
    body = b"".join(parts)
    if len(body) < 0x80:
        return bytes([tag, len(body)]) + body
    length = len(body).to_bytes((len(body).bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + body


def encode_san_extension(name: bytes) -> bytes:
    """Return a SAN extension with one DNS name."""
    return encode_der_element(
        0x30,
        SAN_OID,
        encode_der_element(0x04, encode_der_element(0x30, encode_der_element(0x82, name))),
    )


def encode_extension_request(*extensions: bytes) -> bytes:
    """Return an extensionRequest attribute that contains `extensions`."""
    return encode_der_element(
        0x30, EXTENSIONS_OID, encode_der_element(0x31, encode_der_element(0x30, *extensions))
    )


def build_csr_from_raw_der_parts(
    *, version: bytes = b"\x02\x01\x00", subject: bytes = b"", attributes: bytes = b""
) -> bytes:
    """Assemble a CSR from raw DER parts and sign it with its own key."""
    key = get_cached_member_key()
    unsigned = encode_der_element(
        0x30,
        version,
        encode_der_element(0x30, subject),
        encode_public_key_info(key.public_key()),
        encode_der_element(0xA0, attributes),
    )
    signature = key.sign(unsigned, ec.ECDSA(hashes.SHA256()))
    return encode_der_element(
        0x30, unsigned, ECDSA_SHA256, encode_der_element(0x03, b"\x00", signature)
    )


def encode_relative_distinguished_name(oid: bytes, value: bytes) -> bytes:
    """Return a relative distinguished name with one attribute."""
    return encode_der_element(0x31, encode_der_element(0x30, encode_der_element(0x06, oid), value))


COMMON_NAME = bytes.fromhex("550403")
MALFORMED_CSRS = {
    "the-same-extension-twice": build_csr_from_raw_der_parts(
        attributes=encode_extension_request(
            encode_san_extension(b"a.b"), encode_san_extension(b"c.d")
        )
    ),
    "two-sets-of-extensions": build_csr_from_raw_der_parts(
        attributes=encode_extension_request(encode_san_extension(b"a.b"))
        + encode_extension_request(encode_san_extension(b"c.d"))
    ),
    "a-huge-oid": build_csr_from_raw_der_parts(
        attributes=encode_der_element(
            0x30, encode_der_element(0x06, b"\xff" * 9000 + b"\x01"), encode_der_element(0x31)
        )
    ),
    "an-oid-without-end": build_csr_from_raw_der_parts(
        attributes=encode_der_element(
            0x30, encode_der_element(0x06, b"\xff" * 9), encode_der_element(0x31)
        )
    ),
    "a-negative-version": build_csr_from_raw_der_parts(version=b"\x02\x01\xff"),
    "a-huge-version": build_csr_from_raw_der_parts(version=encode_der_element(0x02, b"\x7f" * 200)),
    "a-subject-of-a-wrong-type": build_csr_from_raw_der_parts(
        subject=encode_relative_distinguished_name(COMMON_NAME, encode_der_element(0x01, b"\xff"))
    ),
    "a-subject-without-end": build_csr_from_raw_der_parts(
        subject=encode_relative_distinguished_name(COMMON_NAME, b"\x0c\x84\x7f\xff\xff\xff")
    ),
    "nesting-without-end": build_csr_from_raw_der_parts(attributes=b"\x30\x80" * 3000),
    "a-mebibyte": bytes(1_048_576),
    "nothing": b"",
}


@pytest.mark.parametrize("case", sorted(MALFORMED_CSRS))
def test_malformed_csr_is_rejected_within_cpu_limit(case: str) -> None:
    """The signature is valid, so only the content can cause the rejection."""
    spent: list[float] = []
    for _ in range(3):  # the first run includes imports
        began = time.thread_time()
        with pytest.raises(CSRRejectedError):
            parse_csr(MALFORMED_CSRS[case])
        spent.append((time.thread_time() - began) * 1000)
    assert min(spent) <= CPU_MS_MAX


def test_valid_handcrafted_csr_is_accepted() -> None:
    """Control: the malformed CSRs are not rejected because of a bug in the DER helpers."""
    valid = build_csr_from_raw_der_parts(
        subject=encode_relative_distinguished_name(COMMON_NAME, encode_der_element(0x0C, b"web")),
        attributes=encode_extension_request(encode_san_extension(b"a.b")),
    )
    assert parse_csr(valid).sans == ("a.b",)


def test_csr_with_512_bit_rsa_key_is_rejected() -> None:
    """The key is handcrafted because OpenSSL no longer generates one this small."""
    modulus = (1 << 511) | 1
    number = encode_der_element(0x02, modulus.to_bytes(65))
    key = encode_der_element(0x30, number, encode_der_element(0x02, b"\x01\x00\x01"))
    rsa_oid = bytes.fromhex("300d06092a864886f70d0101010500")
    spki = encode_der_element(0x30, rsa_oid, encode_der_element(0x03, b"\x00", key))
    unsigned = encode_der_element(
        0x30, b"\x02\x01\x00", encode_der_element(0x30), spki, encode_der_element(0xA0)
    )
    algorithm = bytes.fromhex("300d06092a864886f70d01010b0500")
    with pytest.raises(CSRRejectedError, match=r"512 bits|damaged"):
        parse_csr(
            encode_der_element(
                0x30, unsigned, algorithm, encode_der_element(0x03, b"\x00", b"\x01" * 64)
            )
        )


@pytest.mark.parametrize("text", [b"web.home.arpa\x00.evil", b"a\r\nb.home.arpa", b"\x1b[2J.local"])
def test_san_with_control_characters_is_rejected_with_printable_error(
    text: bytes,
) -> None:
    """Parsers disagree about where such a name ends."""
    with pytest.raises(MeshError) as refused:
        parse_check_and_lint_csr(
            build_csr_from_raw_der_parts(
                attributes=encode_extension_request(encode_san_extension(text))
            )
        )
    assert refused.value.detail.isprintable()


def test_non_ascii_san_is_rejected() -> None:
    """Internationalized names must use `xn--`, since raw Unicode allows homographs."""
    with pytest.raises(MeshError):
        parse_check_and_lint_csr(
            build_csr_from_raw_der_parts(
                attributes=encode_extension_request(encode_san_extension("wéb.home.arpa".encode()))
            )
        )


@pytest.fixture(scope="module")
def in_process_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessBroker]:
    """A broker whose policy allows `*.home.arpa` and private networks."""
    made = InProcessBroker.create_with_new_mesh(tmp_path_factory.mktemp("o"))
    yield made
    made.ledger.close()


def join_with_csr(broker: InProcessBroker, host: str, csr_der: bytes) -> JoinAnswer:
    """Enroll `host` with a new invite and the given CSR."""
    secret = hashlib.sha256(csr_der + host.encode()).hexdigest()[:22]
    digest = hashlib.sha256(secret.encode()).hexdigest()
    invite = CreateInvite(secret_hash=digest, host=host, sans=(), ttl_s=900, operator="ann")
    broker.ask(Service.CONSOLE, invite, InviteView)
    join = make_join_request(host, csr_der, invite_secret=secret)
    return broker.ask(Service.GATEWAY, join, JoinAnswer)


HOSTILE_NAMES: dict[str, bytes] = {
    "another-host": make_csr_der(common_name="", sans=[x509.DNSName("atlas.home.internal")]),
    "another-common-name": make_csr_der(common_name="atlas", sans=[]),
    "outside-the-domains": make_csr_der(common_name="", sans=[x509.DNSName("www.example.com")]),
    "a-wildcard": make_csr_der(common_name="", sans=[x509.DNSName("*.home.arpa")]),
    "a-wildcard-of-all": make_csr_der(common_name="", sans=[x509.DNSName("*")]),
    "a-public-address": make_csr_der(
        common_name="", sans=[x509.IPAddress(ipaddress.ip_address("203.0.113.9"))]
    ),
    "a-trailing-dot": make_csr_der(common_name="", sans=[x509.DNSName("web.home.arpa.")]),
}


@pytest.mark.parametrize("case", sorted(HOSTILE_NAMES))
def test_ungranted_names_in_csr_are_never_certified(
    in_process_broker: InProcessBroker, case: str
) -> None:
    """The CSR is either rejected or issued without those names."""
    requested = x509.load_der_x509_csr(HOSTILE_NAMES[case])
    host = f"h{sorted(HOSTILE_NAMES).index(case)}"
    try:
        answer = join_with_csr(in_process_broker, host, HOSTILE_NAMES[case])
    except MeshError:
        return
    leaf = x509.load_der_x509_certificate(get_issued_certificate(answer).leaf)
    granted = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert not set(granted) & set(_get_requested_sans(requested))
    assert [one.value for one in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)] == [host]


def test_csr_extensions_are_not_copied_to_certificate(in_process_broker: InProcessBroker) -> None:
    """Extensions come only from the certificate profile."""
    extensions: list[x509.ExtensionType] = [
        x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00"),
        x509.InhibitAnyPolicy(0),
    ]
    csr_der = make_csr_der(common_name="", sans=[], extensions=extensions)
    leaf = x509.load_der_x509_certificate(
        get_issued_certificate(join_with_csr(in_process_broker, "odd", csr_der)).leaf
    )
    oids = {extension.oid.dotted_string for extension in leaf.extensions}
    assert not oids & {"1.2.3.4", "2.5.29.54"}
    basic = leaf.extensions.get_extension_for_class(x509.BasicConstraints).value
    assert not basic.ca


@pytest.mark.long
def test_largest_allowed_csr_is_parsed_within_cpu_limit() -> None:
    names = [x509.DNSName(f"{'n' * 55}{number}.{'m' * 60}.home.arpa") for number in range(64)]
    key = rsa.generate_private_key(65_537, 4096)
    draft = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
    largest = draft.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)
    assert len(largest) <= REQUEST_BYTES_MAX
    spent: list[float] = []
    for _ in range(3):
        began = time.thread_time()
        assert len(parse_csr(largest).sans) == len(names)
        spent.append((time.thread_time() - began) * 1000)
    assert min(spent) <= CPU_MS_MAX


def _get_requested_sans(request: x509.CertificateSigningRequest) -> list[x509.GeneralName]:
    try:
        return list(request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []
