"""Look up a fact about this host once, while a command goes through many services.

Outside a `remembering` block, every call looks again. A block must not wait, or change what its
lookups have found.
"""

import functools
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_found: ContextVar[dict[Hashable, Any] | None] = ContextVar("found", default=None)


@contextmanager
def remembering() -> Iterator[None]:
    with _found.set({}):
        yield


def recall[R](key: Hashable, look_up: Callable[[], R]) -> R:
    """Return the earlier result for `key`, if this block has one. An exception is no result."""
    if (found := _found.get()) is None:
        return look_up()
    if key not in found:
        found[key] = look_up()
    result: R = found[key]
    return result


def remembered[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a lookup whose arguments are hashable, and whose result nobody changes."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        return recall((function, args, *kwargs.items()), lambda: function(*args, **kwargs))

    return call
