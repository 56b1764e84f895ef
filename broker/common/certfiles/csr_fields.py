"""Read a PKCS #10 request as firmware writes it, which is often not valid DER.

Only the outer structure, the key and the signature must be well-formed (RFC 2986 4). The subject
and the attributes are read as far as possible, to tell the operator what the device asked for.
Nothing is verified here; see `rules.pki.operator_csr`.
"""

import ipaddress
from collections.abc import Collection, Iterator

import msgspec

from broker.common.certfiles.ber import BIT_STRING, INTEGER, SEQUENCE, Element, read_element

CSR_BYTES_MAX = 16_384
TEXT_LENGTH_MAX = 253
IGNORED_MAX = 16

_COMMON_NAME = "2.5.4.3"
_EXTENSION_REQUESTS = ("1.2.840.113549.1.9.14", "1.3.6.1.4.1.311.2.1.14")
_SAN = "2.5.29.17"
_BASIC_CONSTRAINTS = "2.5.29.19"
_EXTENDED_KEY_USAGE = "2.5.29.37"
_TLS_USAGES = ("1.3.6.1.5.5.7.3.1", "1.3.6.1.5.5.7.3.2")
_BOOLEAN = 0x01
_EMAIL = 0x81
_DNS_NAME = 0x82
_URI = 0x86
_IP_ADDRESS = 0x87
_CODECS = {0x14: "latin-1", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}
"""The encodings of T61String, UniversalString and BMPString. The other types are UTF-8 or ASCII."""


class CSRFields(msgspec.Struct, frozen=True):
    """The parts of a CSR.

    Attributes:
        signed: The bytes that the signature covers.
        sans: The requested DNS names and IP addresses.
        unsupported: Descriptions of what else it requests that no certificate here can have.
    """

    signed: bytes
    spki: Element
    algorithm: Element
    signature: bytes
    common_names: tuple[str, ...]
    sans: tuple[str, ...]
    unsupported: tuple[str, ...]

    @property
    def names(self) -> tuple[str, ...]:
        """All requested names, starting with the common name."""
        return tuple(dict.fromkeys((*self.common_names, *self.sans)))

    def list_ignored_csr_fields(self, granted: Collection[str]) -> tuple[str, ...]:
        """Return what the CSR requests that a certificate for the `granted` names lacks."""
        names = (name for name in self.names if name.lower() not in granted)
        return tuple(dict.fromkeys((*names, *self.unsupported)))[:IGNORED_MAX]


def read_csr_fields(der: bytes) -> CSRFields:
    """Split a CSR into its parts.

    Raises:
        ValueError: It is too large or does not have the structure of a CSR.
    """
    if len(der) > CSR_BYTES_MAX:
        raise ValueError("too large")
    request = read_element(der)
    info, algorithm, signature = request.list_children()
    version, subject, spki, *attributes = info.list_children()
    key_algorithm, key = spki.list_children()
    sequences = (request, info, subject, spki, key_algorithm, algorithm)
    if (
        request.raw != der
        or any(element.tag != SEQUENCE for element in sequences)
        or (version.tag, key.tag, signature.tag) != (INTEGER, BIT_STRING, BIT_STRING)
    ):
        raise ValueError("not a PKCS #10 request")
    common_names: list[str] = []
    sans: list[str] = []
    unsupported: list[str] = []
    try:
        common_names.extend(_iter_common_names(subject))
    except ValueError:
        unsupported.append("an unreadable subject")
    try:
        for oid, value in _iter_requested_extensions(attributes):
            _read_extension(oid, value, sans, unsupported)
    except ValueError:
        unsupported.append("unreadable extensions")
    return CSRFields(
        signed=info.raw,
        spki=spki,
        algorithm=algorithm,
        signature=signature.content[1:],
        common_names=tuple(common_names),
        sans=tuple(sans),
        unsupported=tuple(unsupported),
    )


def _iter_common_names(subject: Element) -> Iterator[str]:
    for relative_name in subject.list_children():
        for attribute in relative_name.list_children():
            oid, value = attribute.list_children()
            if oid.read_oid() == _COMMON_NAME and value.content:
                yield _decode_text(value)


def _iter_requested_extensions(attributes: list[Element]) -> Iterator[tuple[str, Element]]:
    for attribute in attributes[0].list_children() if attributes else ():
        oid, values = attribute.list_children()
        for extensions in values.list_children() if oid.read_oid() in _EXTENSION_REQUESTS else ():
            for extension in extensions.list_children():
                extension_oid, *_critical, value = extension.list_children()
                yield extension_oid.read_oid(), value


def _read_extension(oid: str, value: Element, sans: list[str], unsupported: list[str]) -> None:
    if oid not in {_SAN, _BASIC_CONSTRAINTS, _EXTENDED_KEY_USAGE}:
        return
    for item in read_element(value.content).list_children():
        if oid == _BASIC_CONSTRAINTS:
            if item.tag == _BOOLEAN and any(item.content):
                unsupported.append("CA:TRUE")
        elif oid == _EXTENDED_KEY_USAGE:
            if item.read_oid() not in _TLS_USAGES:
                unsupported.append(f"extended key usage {item.read_oid()}")
        elif item.tag == _DNS_NAME:
            sans.append(_decode_text(item))
        elif item.tag == _IP_ADDRESS:
            sans.append(str(ipaddress.ip_address(item.content)))
        elif item.tag in {_EMAIL, _URI}:
            unsupported.append(f"{'email' if item.tag == _EMAIL else 'URI'}:{_decode_text(item)}")
        else:
            unsupported.append("a name of another type, such as a UPN")


def _decode_text(element: Element) -> str:
    return element.content.decode(_CODECS.get(element.tag, "utf-8"), "replace")[:TEXT_LENGTH_MAX]
