"""Read how much key derivation an encrypted key or a PKCS #12 file demands, without doing any.

The file chooses its own iteration count, and OpenSSL would run billions in silence.
"""

from collections.abc import Iterator
from typing import NamedTuple

ITERATIONS_MAX = 5_000_000
"""Limit for a whole file. OWASP's advice of 1.3 million fits three times, as PKCS #12 needs."""

_INTEGER = 0x02
_OCTET_STRING = 0x04
_OID = 0x06
_CONSTRUCTED = 0x20
_LONG_FORM = 0x80
_DEPTH_MAX = 24
_PBE_PREFIXES = (bytes.fromhex("2a864886f70d0105"), bytes.fromhex("2a864886f70d010c01"))
"""The OID arcs of PKCS #5 (RFC 8018) and of the PKCS #12 schemes (RFC 7292)."""
_SCRYPT = bytes.fromhex("2b06010401da47040b")
_SCRYPT_WEIGHT = 4
"""Iterations charged per unit of N * r * p, which also limits scrypt's memory to 160 MB."""


class _Element(NamedTuple):
    tag: int
    content: bytes
    children: list[_Element]


def count_kdf_iterations(der: bytes) -> int:
    """Return the total of the iteration counts that are visible without the password.

    Accepts BER. Whatever cannot be parsed counts as nothing, since OpenSSL rejects it too.
    """
    top, _ = _parse(der, 0, len(der), 0)
    total = sum(_iter_kdf_iteration_counts(top, 0))
    match top:
        case [_Element(children=[version, _, _Element(children=[_, _, count])]), *_]:
            if version.tag == count.tag == _INTEGER:  # the MacData of a PFX
                total += int.from_bytes(count.content)
        case _:
            pass
    return total


def _iter_kdf_iteration_counts(elements: list[_Element], depth: int) -> Iterator[int]:
    match elements:
        case [oid, parameters] if oid.tag == _OID:
            numbers = [int.from_bytes(e.content) for e in parameters.children if e.tag == _INTEGER]
            if oid.content.startswith(_PBE_PREFIXES):
                yield sum(numbers[:1])
            elif oid.content == _SCRYPT:
                n, r, p = (min(number, ITERATIONS_MAX) for number in [*numbers, 1, 1, 1][:3])
                yield n * r * p * _SCRYPT_WEIGHT
    for element in elements if depth < _DEPTH_MAX else ():
        children = element.children
        if element.tag & ~_CONSTRUCTED == _OCTET_STRING:  # PKCS #12 nests structures in these
            children, _ = _parse(element.content, 0, len(element.content), depth + 1)
        yield from _iter_kdf_iteration_counts(children, depth + 1)


def _parse(data: bytes, at: int, end: int, depth: int) -> tuple[list[_Element], int]:
    """Parse elements up to `end` or an end-of-contents marker, and return the next offset too.

    The content of a constructed element is that of its children, which joins a chunked string.
    """
    elements: list[_Element] = []
    while at + 2 <= end and depth < _DEPTH_MAX:
        tag = data[at]
        length = data[at + 1]
        at += 2
        if not tag:
            return elements, at
        is_indefinite = length == _LONG_FORM
        if length > _LONG_FORM:
            start = at
            at = at + length - _LONG_FORM
            length = int.from_bytes(data[start:at])
        stop = end if is_indefinite else min(end, at + length)
        if tag & _CONSTRUCTED:
            children, after = _parse(data, at, stop, depth + 1)
            elements.append(_Element(tag, b"".join(child.content for child in children), children))
            at = after if is_indefinite else stop
        else:
            elements.append(_Element(tag, data[at:stop], []))
            at = stop
    return elements, end
