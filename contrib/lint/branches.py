"""Find product code that takes a message apart, so that rewording it would change behavior.

Run `python -m contrib.lint.branches`. A message is recognized by the name of the variable,
attribute or function that it comes from. Wording is a literal with a space, or a constant of the
product that holds one. Only `READER` may read certmesh's own sentences. `branches.toml` lists the
functions that match other text, with the reason.
"""

import ast
import re
import sys
import tomllib
from collections.abc import Collection, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
READER = "broker/wire/released_wording.py"
MESSAGE = re.compile(
    r"(^|_)(advice|detail|evidence|failure|hint|message|note|problem|put_out|refusal|remedy"
    r"|sentence|summary|warning|error|error_text|description)$"
)
AMBIGUOUS = frozenset({"reason", "cause"})
"""Names of both sentences and codes. A code may be compared, but not taken apart."""
FORMATTER = re.compile(r"_?(describe|explain|summarize|format)(_|$)")
DOCUMENT = re.compile(r"(file|files\[.*]|response|token|typed)$")
"""Objects whose `text` is their content."""
WORDING = re.compile(r"[a-z]{2} | [a-z]{2}|^[;:.] $|^ \($")
SEARCHES = frozenset(
    {"startswith", "endswith", "find", "rfind", "index", "rindex", "count", "replace"}
    | {"split", "rsplit", "partition", "rpartition", "removeprefix", "removesuffix"}
    | {"strip", "lstrip", "rstrip"}
)
REGEX_SEARCHES = frozenset({"search", "match", "fullmatch", "findall", "finditer", "sub", "subn"})
CONVERSIONS = frozenset({"lower", "upper", "casefold", "strip"})
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def _get_name(node: ast.AST) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
    return ""


def _has_wording(node: ast.AST, constants: Collection[str]) -> bool:
    match node:
        case ast.Constant(str(text)):
            return bool(WORDING.search(text))
        case ast.JoinedStr(parts) | ast.Tuple(parts) | ast.Set(parts) | ast.List(parts):
            return any(_has_wording(part, constants) for part in parts)
        case ast.FormattedValue(inner) | ast.Call(ast.Attribute(inner, "format")):
            return _has_wording(inner, constants)
    return _get_name(node) in constants


def list_constants(tree: ast.Module) -> set[str]:
    """Return the names of a module's constants that hold wording."""
    return {
        _get_name(node.targets[0])
        for node in tree.body
        if isinstance(node, ast.Assign) and _has_wording(node.value, ())
    } - {""}


class Scope:
    """Judges the expressions of one function, and follows messages into its variables."""

    def __init__(self, body: ast.AST, constants: Collection[str]) -> None:
        self._constants = constants
        self._aliases: set[str] = set()
        for node in ast.walk(body):
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.NamedExpr(ast.Name(name), value):
                    if self._is_message(value):
                        self._aliases.add(name)

    def _is_wording(self, node: ast.AST) -> bool:
        return _has_wording(node, self._constants)

    def _is_message(self, node: ast.AST) -> bool:
        match node:
            case ast.Attribute(owner, "text"):
                return not DOCUMENT.search(ast.unparse(owner))
            case ast.Call(ast.Attribute(inner, method)) if method in CONVERSIONS:
                return self._is_message(inner)
            case ast.Call(ast.Name("str"), [inner]) | ast.NamedExpr(_, inner):
                return self._is_message(inner)
            case ast.Call(function):
                return bool(FORMATTER.match(_get_name(function)))
            case ast.Name(name) if name in self._aliases:
                return True
        return bool(MESSAGE.search(_get_name(node)))

    def _is_text(self, node: ast.AST) -> bool:
        return self._is_message(node) or _get_name(node) in AMBIGUOUS

    def _compares(self, left: ast.expr, operator: ast.cmpop, right: ast.expr) -> bool:
        has_wording = self._is_wording(left) or self._is_wording(right)
        if isinstance(operator, ast.In | ast.NotIn):
            return has_wording or self._is_text(right) or self._is_message(left)
        if isinstance(operator, ast.Eq | ast.NotEq):
            return has_wording or (self._is_text(left) and self._is_text(right))
        return False

    def _searches(self, owner: ast.expr, method: str, arguments: list[ast.expr]) -> bool:
        if method in REGEX_SEARCHES or (method, _get_name(owner)) == ("split", "re"):
            return self._is_text(arguments[-1])
        if method == "fromkeys":
            listed = arguments[0]
            return isinstance(listed, ast.GeneratorExp) and self._is_message(listed.elt)
        return method in SEARCHES and (self._is_text(owner) or self._is_wording(arguments[0]))

    def is_branch(self, node: ast.AST) -> bool:
        match node:
            case ast.Compare(left, [operator], [right]):
                return self._compares(left, operator, right)
            case ast.Call(ast.Attribute(owner, method), [_, *_] as arguments):
                return self._searches(owner, method, arguments)
            case ast.SetComp(element) | ast.Call(ast.Name("set"), [ast.GeneratorExp(element)]):
                return self._is_message(element)
            case ast.Subscript(message, ast.Slice(lower=ast.Call())):
                return self._is_text(message)
            case ast.MatchValue(value):
                return self._is_wording(value)
        return False


def _iter_definitions(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.stmt]]:
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield from _iter_definitions(node.body, f"{prefix}{node.name}.")
        else:
            yield prefix + (node.name if isinstance(node, FUNCTIONS) else "<body>"), node


def iter_branches(tree: ast.Module, constants: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield the function, and the line and source, of each expression that reads a message.

    `constants` are those of other modules that hold wording.
    """
    known = {*constants, *list_constants(tree)}
    for function, definition in _iter_definitions(tree.body):
        scope = Scope(definition, known)
        for node in ast.walk(definition):
            if isinstance(node, ast.expr | ast.pattern) and scope.is_branch(node):
                yield function, f"{node.lineno}: {ast.unparse(node)}"


def find_errors(root: Path, exempt: Collection[str]) -> list[str]:
    """Return the findings outside `exempt`, which has `PATH::FUNCTION`, and its unused entries."""
    paths = sorted((*root.glob("broker/**/*.py"), *root.glob("workers/**/*.py")))
    trees = {p.relative_to(root).as_posix(): ast.parse(p.read_text("utf-8")) for p in paths}
    constants = {name for tree in trees.values() for name in list_constants(tree)}
    public = {name for name in constants if not name.startswith("_")}
    found = [
        (f"{path}::{function}", line)
        for path, tree in trees.items()
        if path != READER
        for function, line in iter_branches(tree, public)
    ]
    unused = sorted(set(exempt) - {place for place, _ in found})
    return [
        *(f"{place}:{line}" for place, line in found if place not in exempt),
        *(f"{place} needs no exemption any more" for place in unused),
    ]


def read_exemptions() -> dict[str, str]:
    """Return the reason for each exempt function."""
    groups = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))["exempt"]
    return {place: group["reason"] for group in groups for place in group["functions"]}


if __name__ == "__main__":
    sys.exit("\n".join(find_errors(ROOT, read_exemptions())) or 0)
