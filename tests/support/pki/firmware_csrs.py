"""CSRs as firmware writes them: correctly signed, but not valid DER or not valid PKCS #10."""

import functools

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from broker.server.rules.pki.chain import encode_public_key_info

NAME = "dev.home.arpa"


def tlv(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    size = len(content)
    octets = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([tag, size] if size < 128 else [tag, 128 + len(octets), *octets]) + content


sequence = functools.partial(tlv, 0x30)


def oid(hex_digits: str) -> bytes:
    return tlv(6, bytes.fromhex(hex_digits))


def rdn(kind: str, tag: int, text: bytes) -> bytes:
    return tlv(0x31, sequence(oid(f"5504{kind}"), tlv(tag, text)))


def extension_request(*extensions: bytes) -> bytes:
    return sequence(oid("2a864886f70d01090e"), tlv(0x31, sequence(*extensions)))


@functools.cache
def get_device_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65_537, 2048)


COMMON_NAME = rdn("03", 12, NAME.encode())
SAN_VALUE = tlv(4, sequence(tlv(0x82, NAME.encode())))
SAN = sequence(oid("551d11"), SAN_VALUE)
EMPTY_ATTRIBUTES = tlv(0xA0)


def build_info(
    subject: bytes = COMMON_NAME,
    attributes: bytes = EMPTY_ATTRIBUTES,
    version: int = 0,
    spki: bytes = b"",
) -> bytes:
    spki = spki or encode_public_key_info(get_device_key().public_key())
    return sequence(tlv(2, bytes([version])), sequence(subject), spki, attributes)


def sign_info(info: bytes) -> bytes:
    signature = get_device_key().sign(info, padding.PKCS1v15(), hashes.SHA256())
    return sequence(info, sequence(oid("2a864886f70d01010b"), tlv(5)), tlv(3, b"\0", signature))


def with_extensions(*extensions: bytes) -> bytes:
    return build_info(attributes=tlv(0xA0, extension_request(*extensions)))


@functools.cache
def build_firmware_infos() -> dict[str, bytes]:
    """Return the DER CertificationRequestInfo of each malformed CSR, keyed by its defect."""
    password = sequence(oid("2a864886f70d010907"), tlv(0x31, tlv(19, b"word")))
    modulus = get_device_key().public_key().public_numbers().n.to_bytes(256)
    unsigned = tlv(3, b"\0", sequence(tlv(2, modulus), tlv(2, b"\1\0\1")))
    return {
        "version 1": build_info(version=1),
        "no attributes": build_info(attributes=b""),
        "unsorted attributes": build_info(attributes=tlv(0xA0, extension_request(SAN), password)),
        "explicit critical FALSE": with_extensions(
            sequence(oid("551d11"), tlv(1, b"\0"), SAN_VALUE)
        ),
        "duplicate extension": with_extensions(SAN, SAN),
        "broken extension": with_extensions(sequence(oid("551d11"), tlv(4, b"\x30\x7f"))),
        "underscore in PrintableString": build_info(rdn("03", 19, b"my_printer")),
        "three-letter country": build_info(rdn("06", 19, b"USA") + COMMON_NAME),
        "empty country and name": build_info(rdn("06", 19, b"") + rdn("03", 12, b"")),
        "Latin-1 in T61String": build_info(rdn("0a", 20, "Büro".encode("latin-1"))),
        "two common names": build_info(rdn("03", 12, b"printer") + COMMON_NAME),
        "overlong length": b"\x30\x84\0\0" + build_info()[2:],
        "indefinite length": b"\x30\x80" + build_info()[4:] + b"\0\0",
        "negative modulus": build_info(
            spki=sequence(sequence(oid("2a864886f70d010101")), unsigned)
        ),
    }
