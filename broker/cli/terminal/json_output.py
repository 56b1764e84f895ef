"""Convert wire structs to `--json` output, with RFC 3339 times and durations in seconds.

For example, `not_after: 1795440000` and `silent_ms: 400` become `"not_after":
"2026-11-23T13:20:00Z"` and `"silent_s": 0.4`. Time fields are recognized by their type annotation,
so new fields need no change here.
"""

import base64
from collections.abc import Mapping
from functools import cache
from typing import Any, get_args, get_type_hints

import msgspec

from broker.common.display.formatting import format_rfc3339
from broker.common.units import UnixSeconds
from broker.wire import command_spans


def to_json_value(value: msgspec.Struct) -> dict[str, Any]:
    """Return a wire struct as plain JSON values, without its wire tag."""
    times = _find_timestamp_fields(type(value))
    result: dict[str, Any] = {}
    for field in msgspec.structs.fields(value):
        name = field.encode_name
        if command_spans.holds_places(field.name, type(value)):
            continue  # they serve only to format a command for a person
        content = getattr(value, field.name)
        if field.name in times and content is not None:
            result[name] = format_rfc3339(content)
        elif name.endswith("_ms"):
            result[f"{name[:-3]}_s"] = None if content is None else content / 1000
        else:
            result[name] = _convert_nested_value_to_json(content)
    return result


def _convert_nested_value_to_json(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return to_json_value(value)
    if isinstance(value, (tuple, list)):
        return [_convert_nested_value_to_json(part) for part in value]
    if isinstance(value, Mapping):
        return {str(name): _convert_nested_value_to_json(part) for name, part in value.items()}
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return value


@cache
def _find_timestamp_fields(struct_type: type[msgspec.Struct]) -> frozenset[str]:
    hints = get_type_hints(struct_type)
    return frozenset(
        name for name, hint in hints.items() if hint is UnixSeconds or UnixSeconds in get_args(hint)
    )
