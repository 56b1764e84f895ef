"""Mutate valid inputs, either at the byte level or within their JSON or msgpack structure.

An edit is three integers (operation, position, value), so that Hypothesis can generate and shrink
it, and libFuzzer can derive it from a random number.
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from tests.models.fuzz.target import Form

Edit = tuple[int, int, int]

DEEP = 20_000
SHALLOW = 2_500
"""A nesting depth that exceeds every decoder's limit but still fits in an invite."""
HOSTILE_VALUES: tuple[Any, ...] = (
    None,
    True,
    -1,
    0,
    2**31,
    2**53,
    2**63 - 1,
    -(2**63),
    2**64 - 1,
    1e308,
    0.0,
    "",
    "\x00",
    "\x1b[2J\r\n",
    "\u202e\u2066\ufeff",
    "../../../etc/passwd",
    "-rf",
    "CON",
    "a" * 64 + ".example",
    "xn--\ud7ff",
    "%s%n{0}",
    "9" * 5000,
    "::ffff:1.2.3.4%eth0",
    "2026-13-45T99:99:99Z",
    "A" * 70_000,
    b"",
    b"\x00",
    b"\xff" * 300,
    b"\x30\x84\xff\xff\xff\xff",
    [],
    {},
    [[]] * 64,
    {"kind": "ready"},
    {str(number): number for number in range(200)},
)
"""Replacement values: too large, too small, of the wrong type, or with a special meaning."""

HOSTILE_TOKENS = (
    b"\x00",
    b"\xff",
    b"\r\n\r\n",
    b"\x1b]0;",
    b"\xc1",
    b"\xdd\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x91" * DEEP,
    b"[" * DEEP,
    b"[" * SHALLOW,
    b'{"a":' * DEEP,
    b"9" * 5000,
    b"1e999",
    b"\xed\xa0\x80",
    b'"\\ud800"',
    b"\x30\x80",
    b"\x02\x01\xff",
    b"-----BEGIN CERTIFICATE-----",
    b"%00%2e%2e%2f",
)


def apply_mutations(seed: bytes, form: Form, edits: Sequence[Edit], bytes_max: int) -> bytes:
    """Apply `edits` to `seed` and truncate the result to `bytes_max`."""
    data = seed
    for operation, position, value in edits:
        data = _apply_mutation(data, form, operation, position, value)
    return data[:bytes_max]


def generate_hostile_token_variants(seed: bytes) -> Iterator[bytes]:
    """Yield `seed` with each hostile token inserted at several offsets and as an unknown field."""
    for token in HOSTILE_TOKENS:
        for part in (1, 2, 3):
            offset = len(seed) * part // 4
            yield seed[:offset] + token + seed[offset:]
        head, brace, tail = seed.partition(b"{")
        if brace:
            yield head + brace + b'"z":' + token + b"," + tail


def _apply_mutation(data: bytes, form: Form, operation: int, position: int, value: int) -> bytes:
    structured_edit = _STRUCTURED_EDITS.get(form)
    if structured_edit is not None and operation % 2:
        with contextlib.suppress(ValueError, TypeError, RecursionError, msgspec.MsgspecError):
            return structured_edit(data, operation // 2, position, value)
    return _BYTE_EDITS[operation // 2 % len(_BYTE_EDITS)](data, position, value)


def _corrupt_one_byte(data: bytes, position: int, value: int) -> bytes:
    if not data:
        return bytes([value % 256])
    offset = position % len(data)
    return data[:offset] + bytes([data[offset] ^ (1 + value % 255)]) + data[offset + 1 :]


def _insert_hostile_token(data: bytes, position: int, value: int) -> bytes:
    offset = position % (len(data) + 1)
    return data[:offset] + HOSTILE_TOKENS[value % len(HOSTILE_TOKENS)] + data[offset:]


def _overwrite_with_hostile_token(data: bytes, position: int, value: int) -> bytes:
    offset, token = position % (len(data) + 1), HOSTILE_TOKENS[value % len(HOSTILE_TOKENS)]
    return data[:offset] + token + data[offset + len(token) :]


def _truncate_bytes(data: bytes, position: int, value: int) -> bytes:
    offset = position % (len(data) + 1)
    return data[:offset] if value % 2 else data[offset:]


def _delete_byte_range(data: bytes, position: int, value: int) -> bytes:
    offset = position % (len(data) + 1)
    return data[:offset] + data[offset + 1 + value % 32 :]


def _repeat_byte_range(data: bytes, position: int, value: int) -> bytes:
    offset = position % (len(data) + 1)
    part = data[offset : offset + 64]
    return data[:offset] + part * (1 + value % 2000) + data[offset:]


_BYTE_EDITS: tuple[Callable[[bytes, int, int], bytes], ...] = (
    _corrupt_one_byte,
    _insert_hostile_token,
    _overwrite_with_hostile_token,
    _truncate_bytes,
    _delete_byte_range,
    _repeat_byte_range,
)


def _mutate_msgpack(data: bytes, operation: int, position: int, value: int) -> bytes:
    return msgspec.msgpack.encode(
        _mutate_nested_value(msgspec.msgpack.decode(data), operation, position, value)
    )


def _mutate_json(data: bytes, operation: int, position: int, value: int) -> bytes:
    changed = _mutate_nested_value(json.loads(data), operation, position, value)
    return json.dumps(changed, default=lambda raw: raw.hex()).encode()


def _mutate_http_body(data: bytes, operation: int, position: int, value: int) -> bytes:
    head, _, body = data.partition(b"\n")
    return head + b"\n" + _mutate_json(body, operation, position, value)


_STRUCTURED_EDITS: dict[Form, Callable[[bytes, int, int, int], bytes]] = {
    "msgpack": _mutate_msgpack,
    "json": _mutate_json,
    "http": _mutate_http_body,
}


def _mutate_nested_value(tree: Any, operation: int, position: int, value: int) -> Any:
    positions = _list_nested_element_positions(tree)
    if not positions:
        return HOSTILE_VALUES[value % len(HOSTILE_VALUES)]
    container, key = positions[position % len(positions)]
    match operation % 4:
        case 0 | 1:
            container[key] = HOSTILE_VALUES[value % len(HOSTILE_VALUES)]
        case 2:
            del container[key]
        case _:
            container[key] = [container[key]] * (2 + value % 300)
    return tree


def _list_nested_element_positions(tree: Any) -> list[tuple[Any, Any]]:
    """Return (container, key) for every element of a tree of dicts and lists."""
    found: list[tuple[Any, Any]] = []
    waiting = [tree] if isinstance(tree, (dict, list)) else []
    while waiting:
        part = waiting.pop()
        keys = part.keys() if isinstance(part, dict) else range(len(part))
        for key in list(keys):
            found.append((part, key))
            if isinstance(part[key], (dict, list)):
                waiting.append(part[key])
    return found
