"""Parse a setting's value as people type it: for `config set`, `--setting` and the environment.

The setting's type decides how the text is read, so no TOML quoting is needed, and it does not
matter which quotes a shell or an env file removed or kept. The result is the value as certmesh.toml
holds it. Text that could be misread is rejected.
"""

import contextlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal, get_args, get_origin

from broker.common.duration import Duration, format_duration_exact
from broker.common.settings import advertised_addresses
from broker.common.settings.probe_target import PORT_MAX
from broker.common.settings.toml_parsing import InvalidTOMLError, parse_lenient_toml

DEFAULT_MESH_PORT = 7643
QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_TRUE = frozenset({"true", "yes", "on", "1", "enabled"})
_FALSE = frozenset({"false", "no", "off", "0", "disabled"})
_UNITS_MS = {
    word: size_ms
    for size_ms, words in (
        (1, "ms"),
        (1000, "s sec secs second seconds"),
        (60_000, "m min mins minute minutes"),
        (3_600_000, "h hr hrs hour hours"),
        (86_400_000, "d day days"),
        (604_800_000, "w week weeks"),
    )
    for word in words.split()
}
_DURATION_PART = r"([0-9]{1,9}(?:\.[0-9]{1,3})?)\s*([A-Za-z]+)\s*"


class InvalidChoiceError(ValueError):
    """The value is not one of the setting's choices."""


def parse_setting_text(name: str, kind: object, text: str) -> object:
    """Parse `text` as the setting `name` (`section.key`), whose type is `kind`.

    Raises:
        ValueError: The text is not a value of that type. The message does not name the setting.
    """
    text = _unquote(text)
    if get_origin(kind) is tuple:
        items = [_parse_scalar(get_args(kind)[0], item) for item in _split_list(text)]
        parse_item = _ITEM_PARSERS.get(name)
        return [parse_item(str(item)) for item in items] if parse_item else items
    return _parse_scalar(kind, text)


def parse_new_setting(name: str, kind: object, text: str) -> object:
    """Parse a setting that a command is about to store. Raises `ValueError` like the above."""
    value = parse_setting_text(name, kind, text)
    if name.endswith(("_file", "_dir", ".directory")) and str(value).startswith("~"):
        raise ValueError(f'the node does not expand "~" in "{value}"; use an absolute path')
    return value


def iter_unusable_items(name: str, items: Sequence[str]) -> Iterator[str]:
    """Yield a description of each stored item of the list setting `name` that has no effect."""
    for item in items:
        try:
            parsed = _ITEM_PARSERS[name](item)
        except ValueError as error:
            yield str(error)
        else:
            if parsed != item:
                yield f'"{item}" must be written as "{parsed}"'


def _parse_scalar(kind: object, text: str) -> object:
    if kind is bool:
        if isinstance(literal := _parse_toml_value(text), bool):  # may have a comment after it
            return literal
        if text.lower() not in _TRUE | _FALSE:
            raise ValueError(f'expected true or false, not "{text}"')
        return text.lower() in _TRUE
    if kind is Duration:
        return _parse_duration(text)
    if kind is int or kind is float:
        return _parse_number(text, is_whole=kind is int)
    if get_origin(kind) is Literal:
        if text.lower() not in get_args(kind):
            choices = ", ".join(filter(None, get_args(kind)))
            raise InvalidChoiceError(f'expected one of {choices}, not "{text}"')
        return text.lower()
    return text


def _parse_number(text: str, *, is_whole: bool) -> object:
    literal = _parse_toml_value(text)
    if type(literal) is int or (type(literal) is float and not is_whole):
        return literal
    try:
        return int(text) if is_whole else float(text)
    except ValueError:
        expected = "a whole number" if is_whole else "a number such as 0.5"
        raise ValueError(f'expected {expected}, not "{text}"') from None


def _parse_duration(text: str) -> str:
    """Return a duration such as `90 days` or `1h30m` in the file's syntax."""
    with contextlib.suppress(ValueError):
        Duration.parse(text)
        return text
    parts = re.findall(_DURATION_PART, text) if re.fullmatch(f"({_DURATION_PART})+", text) else []
    # A capital M may mean months.
    if not parts or any(unit == "M" or unit.lower() not in _UNITS_MS for _, unit in parts):
        raise ValueError(f'expected a duration such as 90s, 5m, 12h or 30d, not "{text}"')
    total_ms = sum(float(number) * _UNITS_MS[unit.lower()] for number, unit in parts)
    return format_duration_exact(round(total_ms))


def _split_list(text: str) -> list[str]:
    """Split a TOML array, or items separated by commas or spaces, with or without brackets."""
    literal = _parse_toml_value(text)
    if isinstance(literal, list) and all(isinstance(item, str) for item in literal):
        return literal
    is_bracketed = text.startswith("[") and text.endswith("]")
    if is_bracketed and "]" not in text[1:-1].partition("[")[0]:  # unlike [fd00::1]:9,[fd00::2]
        text = text[1:-1]
    return [_unquote(item) for item in re.split(r"[,\s]+", text) if item]


def _unquote(text: str) -> str:
    """Remove surrounding whitespace and one pair of quotes."""
    text = text.strip()
    if isinstance(literal := _parse_toml_value(text), str):
        return literal
    inner = text[1:-1]
    if len(text) > 1 and text[0] + text[-1] in QUOTES:
        is_one_value = text[-1] not in inner or inner.startswith("[")  # unlike "a", "b"
        return inner if is_one_value else text
    return text


def _parse_toml_value(text: str) -> object:
    """Return the value if `text` is exactly one TOML value, else None."""
    try:
        table = parse_lenient_toml(f"value = {text}")
    except InvalidTOMLError:
        return None
    return table["value"] if len(table) == 1 else None


def _remove_ipv6_brackets(text: str) -> str:
    return match[1] if (match := re.fullmatch(r"\[(.*:.*)\]", text)) else text


def _parse_node_address(text: str) -> str:
    text = _remove_ipv6_brackets(text)
    if not advertised_addresses.is_host_or_address(text):
        raise ValueError(f'"{text}" is not an IP address or host name without a port or netmask')
    return text


def _parse_interface_address(text: str) -> str:
    if not advertised_addresses.filter_ip_literals([text]):
        raise ValueError(f'"{text}" is not an IP address; give the address of the interface')
    return text


def _parse_peer(text: str) -> str:
    text = _remove_ipv6_brackets(text)
    if advertised_addresses.is_host_or_address(text):
        return advertised_addresses.join_host_port(text, DEFAULT_MESH_PORT)
    host, _, port = text.rpartition(":")
    is_port = re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) <= PORT_MAX
    if not (
        host
        and is_port
        and advertised_addresses.is_host_or_address(
            advertised_addresses.split_host_and_port(text)[0]
        )
    ):
        raise ValueError(f'"{text}" is not ADDRESS:PORT, such as 192.168.1.10:7643')
    return text


_ITEM_PARSERS: Mapping[str, Callable[[str], str]] = {
    "node.addresses": _parse_node_address,
    "discovery.interfaces": _parse_interface_address,
    "discovery.peers": _parse_peer,
}
ADDRESS_LISTS = tuple(_ITEM_PARSERS)
"""Lists that are checked on entry but not on loading, so that a stored mistake stops no node."""
