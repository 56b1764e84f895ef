"""Build messages from their type annotations: fixed samples and Hypothesis strategies.

A new message needs no change here unless it uses a field type that no other message uses.
"""

import functools
from collections.abc import Callable
from typing import Any, get_args

import msgspec
from hypothesis import strategies as st
from msgspec import inspect

from broker.wire.journal.facts import AnyFact
from broker.wire.messages import AnyEvent, AnyReply, AnyRequest
from broker.wire.processes.work import WorkItem, WorkResult

REQUESTS: tuple[type[msgspec.Struct], ...] = get_args(AnyRequest)
REPLIES: tuple[type[msgspec.Struct], ...] = get_args(AnyReply)
EVENTS: tuple[type[msgspec.Struct], ...] = get_args(AnyEvent)
FACTS: tuple[type[msgspec.Struct], ...] = get_args(AnyFact)
WORK_ITEMS: tuple[type[msgspec.Struct], ...] = get_args(WorkItem)
WORK_RESULTS: tuple[type[msgspec.Struct], ...] = get_args(WorkResult)

_INT64_MAX = 2**63 - 1


def get_wire_tag(kind: type[msgspec.Struct]) -> str:
    """Return the `kind` a struct carries on the wire."""
    tag = kind.__struct_config__.tag
    assert isinstance(tag, str)
    return tag


def make_sample_message[S: msgspec.Struct](kind: type[S]) -> S:
    """Return one fixed instance of `kind` with every field filled, optional ones too."""
    return kind(
        **{
            field.name: _make_sample_value(field.type, field.name)
            for field in _get_struct_fields(kind)
        }
    )


def make_message_strategy[S: msgspec.Struct](kind: type[S]) -> st.SearchStrategy[S]:
    """Return a strategy for instances of `kind` within the bounds of its annotations."""
    return st.builds(
        kind,
        **{field.name: _make_strategy_for_type(field.type) for field in _get_struct_fields(kind)},
    )


@functools.cache
def _get_struct_fields(kind: type[msgspec.Struct]) -> tuple[inspect.Field, ...]:
    described = inspect.type_info(kind)
    assert isinstance(described, inspect.StructType)
    return described.fields


def _make_sample_value(kind: inspect.Type, name: str) -> Any:
    return _FIXED[type(kind)](kind, name)


def _make_sample_text(kind: Any, name: str) -> str:
    return "c0ffee".ljust(kind.min_length or 0, "0") if kind.pattern else name


def _make_sample_union_value(kind: Any, name: str) -> Any:
    known = [part for part in kind.types if not isinstance(part, inspect.NoneType)]
    return _make_sample_value(known[0], name)


_FIXED: dict[type[inspect.Type], Callable[[Any, str], Any]] = {
    inspect.BoolType: lambda _kind, _name: True,
    inspect.IntType: lambda _kind, name: len(name),
    inspect.FloatType: lambda _kind, _name: 0.5,
    inspect.StrType: _make_sample_text,
    inspect.BytesType: lambda kind, _name: bytes(range(kind.min_length or 4)),
    inspect.NoneType: lambda _kind, _name: None,
    inspect.AnyType: lambda _kind, name: name,
    inspect.CustomType: lambda _kind, name: name,  # `object`: any plain value
    inspect.LiteralType: lambda kind, _name: kind.values[0],
    inspect.EnumType: lambda kind, _name: next(iter(kind.cls)),
    inspect.StructType: lambda kind, _name: make_sample_message(kind.cls),
    inspect.VarTupleType: lambda kind, name: (_make_sample_value(kind.item_type, name),),
    inspect.DictType: lambda kind, name: {
        _make_sample_value(kind.key_type, name): _make_sample_value(kind.value_type, name)
    },
    inspect.UnionType: _make_sample_union_value,
}


def _make_strategy_for_type(kind: inspect.Type) -> st.SearchStrategy[Any]:
    return _STRATEGIES[type(kind)](kind)


def _make_text_strategy(kind: Any) -> st.SearchStrategy[str]:
    alphabet = "0123456789abcdef" if kind.pattern else st.characters(exclude_categories=["Cs"])
    shortest = kind.min_length or 0
    longest = max(shortest, min(kind.max_length or 32, 32))
    return st.text(alphabet, min_size=shortest, max_size=longest)


def _make_bytes_strategy(kind: Any) -> st.SearchStrategy[bytes]:
    shortest = kind.min_length or 0
    return st.binary(min_size=shortest, max_size=max(shortest, min(kind.max_length or 64, 64)))


def _make_int_strategy(kind: Any) -> st.SearchStrategy[int]:
    lowest = -_INT64_MAX if kind.ge is None else kind.ge
    highest = _INT64_MAX if kind.le is None else kind.le
    return st.integers(lowest, highest if kind.lt is None else kind.lt - 1)


def _make_float_strategy(kind: Any) -> st.SearchStrategy[float]:
    if kind.gt is None:
        return st.floats(allow_nan=False)
    return st.floats(kind.gt, kind.lt, exclude_min=True, exclude_max=True)


def _make_tuple_strategy(kind: Any) -> st.SearchStrategy[tuple[Any, ...]]:
    longest = min(kind.max_length or 3, 3)
    parts = st.lists(
        _make_strategy_for_type(kind.item_type), min_size=kind.min_length or 0, max_size=longest
    )
    return parts.map(tuple)


_ANYTHING = st.one_of(st.none(), st.booleans(), st.text(max_size=8))
_STRATEGIES: dict[type[inspect.Type], Callable[[Any], st.SearchStrategy[Any]]] = {
    inspect.BoolType: lambda _kind: st.booleans(),
    inspect.IntType: _make_int_strategy,
    inspect.FloatType: _make_float_strategy,
    inspect.StrType: _make_text_strategy,
    inspect.BytesType: _make_bytes_strategy,
    inspect.NoneType: lambda _kind: st.none(),
    inspect.AnyType: lambda _kind: _ANYTHING,
    inspect.CustomType: lambda _kind: _ANYTHING,
    inspect.LiteralType: lambda kind: st.sampled_from(kind.values),
    inspect.EnumType: lambda kind: st.sampled_from(list(kind.cls)),
    inspect.StructType: lambda kind: make_message_strategy(kind.cls),
    inspect.VarTupleType: _make_tuple_strategy,
    inspect.DictType: lambda kind: st.dictionaries(
        _make_strategy_for_type(kind.key_type), _make_strategy_for_type(kind.value_type), max_size=3
    ),
    inspect.UnionType: lambda kind: st.one_of(
        [_make_strategy_for_type(part) for part in kind.types]
    ),
}
