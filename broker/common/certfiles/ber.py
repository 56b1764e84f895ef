"""A minimal BER reader (X.690), for the encodings that cryptography's DER parser rejects."""

from typing import NamedTuple

INTEGER = 0x02
BIT_STRING = 0x03
OID = 0x06
SEQUENCE = 0x30
CONTEXT_0 = 0xA0
INDEFINITE_LENGTH = 0x80
END_OF_CONTENTS = b"\0\0"
DEPTH_MAX = 16
OID_BYTES_MAX = 64


class Element(NamedTuple):
    """One element: its tag, its contents, and its whole encoding as it was read."""

    tag: int
    content: bytes
    raw: bytes

    def list_children(self) -> list[Element]:
        """Parse the contents as a series of elements. Raises `ValueError` if they are not."""
        children = []
        rest = self.content
        while rest:
            children.append(read_element(rest))
            rest = rest[len(children[-1].raw) :]
        return children

    def read_oid(self) -> str:
        """Return an object identifier in dotted form. Raises `ValueError` if this is not one."""
        if self.tag != OID or len(self.content) > OID_BYTES_MAX:
            raise ValueError("not an object identifier")
        arcs = []
        value = 0
        for octet in self.content:
            value = value << 7 | octet & 0x7F
            if not octet & 0x80:
                arcs.append(value)
                value = 0
        combined, *others = arcs
        first = min(combined // 40, 2)
        return ".".join(map(str, (first, combined - 40 * first, *others)))


def read_element(data: bytes, depth: int = 0) -> Element:
    """Read the first element of `data`.

    Raises:
        ValueError: It is truncated or nested too deeply.
    """
    tag, length = data[:2]
    start = 2
    if length == INDEFINITE_LENGTH:
        if depth >= DEPTH_MAX:
            raise ValueError("nested too deeply")
        end = start
        while data[end : end + 2] != END_OF_CONTENTS:
            end += len(read_element(data[end:], depth + 1).raw)
        return Element(tag, data[start:end], data[: end + 2])
    if length > INDEFINITE_LENGTH:
        start += length - INDEFINITE_LENGTH
        length = int.from_bytes(data[2:start])
    if start + length > len(data):
        raise ValueError("truncated")
    return Element(tag, data[start : start + length], data[: start + length])
