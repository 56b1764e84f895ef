"""A mypy plugin that refuses two ways of separating a `Sentence` from its commands."""

from collections.abc import Callable
from typing import override

from mypy.plugin import FunctionContext, MethodContext, Plugin
from mypy.types import Instance, Type, UnionType, get_proper_type

SENTENCE = "broker.common.sentences.Sentence"
LOST = "This loses the commands of a Sentence; use a t-string, or str() if that is intended"
NOT_TEXT = "The field {} cannot hold a Sentence"
STALE = "This keeps the commands of the old text; use **pack({}=...)"


def _may_be_sentence(kind: Type | None) -> bool:
    proper = get_proper_type(kind)
    if isinstance(proper, UnionType):
        return any(map(_may_be_sentence, proper.items))
    return isinstance(proper, Instance) and proper.type.has_base(SENTENCE)


def _check_format(context: MethodContext) -> Type:
    if any(_may_be_sentence(kind) for kinds in context.arg_types for kind in kinds):
        context.api.fail(LOST, context.context)
    return context.default_return_type


def _check_replace(context: FunctionContext) -> Type:
    """Check the fields that `msgspec.structs.replace` is given, which mypy itself does not."""
    struct = get_proper_type(context.arg_types[0][0])
    if isinstance(struct, Instance):
        for name, kind in zip(context.arg_names[-1], context.arg_types[-1], strict=True):
            field = struct.type.get(name or "")
            if struct.type.get(f"{name}_commands"):
                context.api.fail(STALE.format(name), context.context)
            elif field and _may_be_sentence(kind) and not _may_be_sentence(field.type):
                context.api.fail(NOT_TEXT.format(name), context.context)
    return context.default_return_type


class SentencePlugin(Plugin):
    @override
    def get_function_hook(self, fullname: str) -> Callable[[FunctionContext], Type] | None:
        return _check_replace if fullname == "msgspec.structs.replace" else None

    @override
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        """An f-string is checked as a call of `str.format`."""
        return _check_format if fullname == "builtins.str.format" else None


def plugin(_version: str) -> type[Plugin]:
    return SentencePlugin
