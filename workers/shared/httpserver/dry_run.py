"""Refuse a request that seems to ask for a dry run, if its route would carry it out.

Other unknown fields are ignored, because a newer client may send them.
"""

import re
from collections.abc import Iterable, Iterator
from functools import cache
from urllib.parse import unquote_plus

import msgspec

from broker.common.errors import MalformedMessageError
from broker.wire.reasons import Reason
from workers.shared.httpserver.routes import Route

FIELD = "dry_run"
FORM_FIELDS_MAX = 64
NAME_LENGTH_MAX = 64
_SEPARATORS = r"[\W_]*"
_LOOKALIKE = re.compile(_SEPARATORS + _SEPARATORS.join("dryrun") + _SEPARATORS, re.IGNORECASE)
_objects = msgspec.json.Decoder(dict[str, msgspec.Raw])


def refuse_if_ignored(route: Route, query_names: Iterable[str], raw: bytes) -> None:
    """Raise `MalformedMessageError` for a name that reads "dryrun" and that `route` lacks."""
    declared = {parameter.name for parameter in route.query}
    ignored = (*(n for n in query_names if n not in declared), *_iter_ignored(raw, route.body))
    for name in filter(_LOOKALIKE.fullmatch, ignored):
        hint = "this route has no dry run; remove the field to carry out the request"
        if route.body is not None and FIELD in route.body.__struct_fields__:
            hint = f'send "{FIELD}": true at the top level of the body'
        raise MalformedMessageError(
            f"this route would ignore {name[:NAME_LENGTH_MAX]!a}, so nothing was done",
            hint=hint,
            reason=Reason.HTTP_DRY_RUN_IGNORED,
        )


def _iter_ignored(raw: bytes, kind: type[msgspec.Struct] | None) -> Iterator[str]:
    """Yield the names in a body, and in the structs directly nested in it, that are not fields."""
    known = _get_fields(kind) if kind else {}
    for name, value in _split_fields(raw).items():
        if name not in known:
            yield name
        elif (nested := known[name]) is not None:
            yield from _iter_ignored(bytes(value), nested)


@cache
def _get_fields(kind: type[msgspec.Struct]) -> dict[str, type[msgspec.Struct] | None]:
    """Return the names of a struct's fields, each with its type if that is a struct."""
    return {
        field.encode_name: field.type
        if isinstance(field.type, type) and issubclass(field.type, msgspec.Struct)
        else None
        for field in msgspec.structs.fields(kind)
    }


def _split_fields(raw: bytes) -> dict[str, msgspec.Raw]:
    """Split a JSON object, or else a form, whose values are left out."""
    if not raw:
        return {}
    try:
        return _objects.decode(raw)
    except msgspec.MsgspecError, RecursionError, ValueError:
        pairs = raw.decode(errors="replace").split("&", FORM_FIELDS_MAX)
        return {unquote_plus(pair.partition("=")[0]): msgspec.Raw() for pair in pairs}
