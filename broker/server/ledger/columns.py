"""Read the results of queries by column name.

A row class names what it needs, so the order of the columns in a query does not matter. A query
that lacks one of them fails, even if the field has a default. Journal rows are the exception:
their columns never change, because their order is part of the hash.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, cast, get_type_hints

import msgspec

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Cursor
from broker.wire.authority.policy import Policy
from broker.wire.certificates.inventory import HolderKind
from broker.wire.node import NodeEndpoint

Columns = Mapping[str, Any]
"""One result row. Give each computed column of a query a name with `AS`."""

_DECODERS: dict[object, Callable[[Any], object]] = {
    bool: bool,
    tuple[str, ...]: sql_common.decode_string_list_column,
    NodeEndpoint: sql_common.decode_endpoint,
    Policy: msgspec.json.Decoder(Policy).decode,
    HolderKind: HolderKind,
}
"""By the type of a field, how its column is decoded. All other types are stored as they are."""


def fetch_all(cursor: Cursor) -> list[Columns]:
    names = [column[0] for column in cursor.description]
    return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def to_row[Row](kind: type[Row], columns: Columns, **computed: object) -> Row:
    """Fill each field that is not `computed` from the column with its name."""
    fields = dict(computed)
    for name, decode in _list_fields(cast(type, kind)):
        if name not in computed:
            fields[name] = decode(columns[name]) if decode else columns[name]
    return kind(**fields)


@functools.cache
def _list_fields(kind: type) -> list[tuple[str, Callable[[Any], object] | None]]:
    return [(name, _DECODERS.get(hint)) for name, hint in get_type_hints(kind).items()]
