"""Inspect and strip 64-bit little-endian ELF files. binutils handles only its own architecture."""

import re
import struct
from typing import NamedTuple

_PT_LOAD = 1
_PT_DYNAMIC = 2
_DT_NEEDED = 1
_DT_STRTAB = 5
_DT_STRSZ = 10


class _Segment(NamedTuple):
    kind: int
    offset: int
    address: int
    size: int


def _list_segments(binary: bytes) -> list[_Segment]:
    start, size, count = struct.unpack_from("<Q14xHH", binary, 0x20)
    offsets = range(start, start + count * size, size)
    return [_Segment(*struct.unpack_from("<I4xQQ8xQ", binary, offset)) for offset in offsets]


def _read_dynamic(binary: bytes) -> tuple[list[tuple[int, int]], bytes]:
    """Return the dynamic linker's entries and its string table."""
    segments = _list_segments(binary)
    (dynamic,) = (segment for segment in segments if segment.kind == _PT_DYNAMIC)
    table = binary[dynamic.offset : dynamic.offset + dynamic.size]
    entries = list(struct.iter_unpack("<qQ", table))
    address = dict(entries)[_DT_STRTAB]
    size = dict(entries)[_DT_STRSZ]
    load = next(s for s in segments if s.kind == _PT_LOAD and 0 <= address - s.address < s.size)
    start = load.offset + address - load.address
    return entries, binary[start : start + size]


def list_needed(binary: bytes) -> list[str]:
    """Return the libraries that the file links to."""
    entries, strings = _read_dynamic(binary)
    return [strings[at : strings.index(0, at)].decode() for tag, at in entries if tag == _DT_NEEDED]


def list_symbol_versions(binary: bytes) -> list[tuple[str, tuple[int, ...]]]:
    """Return pairs such as `("GLIBC", (2, 28))`."""
    found = re.findall(rb"\0([A-Z]+)_(\d+(?:\.\d+)+)(?=\0)", _read_dynamic(binary)[1])
    return [(name.decode(), tuple(map(int, number.split(b".")))) for name, number in found]


def strip(binary: bytes) -> bytes:
    """Drop what follows the last segment: debugging data, static symbols and section headers."""
    end = max(segment.offset + segment.size for segment in _list_segments(binary))
    stripped = bytearray(binary[:end])
    stripped[0x28:0x30] = bytes(8)  # e_shoff
    stripped[0x3C:0x40] = bytes(4)  # e_shnum, e_shstrndx
    return bytes(stripped)
