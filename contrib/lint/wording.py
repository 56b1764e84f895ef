"""Find the messages whose wording more than one test depends on.

Run `python -m contrib.lint.wording` for the list. A message is a string literal of the product. A
test pins it by comparing something with words from it, in `match=` or in an `assert`. The words may
be a literal, a constant of the test module or a parameter of the test. These do not pin a message:

- commands and options, such as those in a hint;
- a single word, which is usually a value;
- the operating system's error messages;
- text that the test module supplies itself, such as a canned reply.

If several messages contain the words, there may be as many tests as messages.
"""

import ast
import errno
import gc
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
COMMANDS_TABLE = "broker/cli/generated/completions.tsv"
GAP = "\0"
"""Stands for a replacement field of an f-string, and for a wildcard of a regular expression."""
WORD = re.compile(r"[A-Za-z][A-Za-z']*")
FIELD = re.compile(r"\{\w*\}|\.[*+]\??|\\[dswS][*+]?|[\^$]")
COMMAND = re.compile(r"(?:sudo |certmesh |systemctl |(?<!\w)--)[^;:,\n]*")
NOT_PROSE = re.compile(r'[=<>]|": |^[A-Z]+ [A-Z]+\b|^#')
"""Configuration, markup, JSON, SQL and PEM."""
OS_ERRORS = frozenset(map(os.strerror, errno.errorcode))
COMPARING_METHODS = frozenset({"startswith", "endswith", "count", "search", "fullmatch", "match"})
WORDS_TO_QUOTE_MESSAGE = 3
"""A longer phrase quotes a message if it contains that many of its words in a row."""


class Literal(NamedTuple):
    path: str
    line: int
    text: str


Pins = dict[tuple[Literal, ...], dict[str, Literal]]
"""For each message, or set of messages that share some words, each test and its phrase."""


def _get_text(node: ast.AST) -> str | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(_get_text(part) or GAP for part in node.values)
    return None


def _iter_strings(root: ast.AST) -> Iterator[ast.expr]:
    """Yield the string literals below a node that have a space. Docstrings are skipped."""
    pending = [root]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Constant | ast.JoinedStr):
            if " " in (_get_text(node) or ""):
                yield node
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            pending += ast.iter_child_nodes(node)


class Messages:
    """The string literals of the product, indexed by their pairs of words."""

    def __init__(self, root: Path) -> None:
        self._by_pair: dict[tuple[str, ...], list[Literal]] = defaultdict(list)
        self._parts_by_start: dict[tuple[str, ...], set[str]] = defaultdict(set)
        commands = (root / COMMANDS_TABLE).read_text(encoding="utf-8").splitlines()
        self._commands = {tuple(line.partition("\t")[0].split()[:2]) for line in commands}
        seen = set[str]()
        for path in sorted((*root.glob("broker/**/*.py"), *root.glob("workers/**/*.py"))):
            name = path.relative_to(root).as_posix()
            for node in _iter_strings(ast.parse(path.read_bytes())):
                if (text := FIELD.sub(GAP, _get_text(node) or "")) not in seen:
                    seen.add(text)
                    self._add(Literal(name, node.lineno, text))

    def _add(self, message: Literal) -> None:
        for pair in set(pairwise(WORD.findall(message.text))):
            self._by_pair[pair].append(message)
        for part in message.text.split(GAP):
            if len(words := WORD.findall(part)) >= WORDS_TO_QUOTE_MESSAGE:
                self._parts_by_start[words[0], words[1]].add(part.strip())

    def _find_containing(self, fragment: str) -> tuple[Literal, ...]:
        pairs = list(pairwise(WORD.findall(fragment)))
        if " " not in fragment or fragment in OS_ERRORS or not pairs or pairs[0] in self._commands:
            return ()
        return tuple(found for found in self._by_pair.get(pairs[0], ()) if fragment in found.text)

    def iter_quoted(self, phrase: str) -> Iterator[tuple[str, tuple[Literal, ...]]]:
        """Yield each fragment of `phrase` that is wording, and the messages that contain it."""
        for gapless in COMMAND.sub(GAP, FIELD.sub(GAP, phrase).replace("\\", "")).split(GAP):
            fragment = gapless.strip()
            if found := self._find_containing(fragment):
                yield fragment, found
                continue
            # The phrase spans replacement fields or several messages.
            for pair in pairwise(WORD.findall(fragment)):
                for part in self._parts_by_start.get(pair, ()):
                    if part in fragment and (found := self._find_containing(part)):
                        yield part, found


def _iter_compared(test: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions that a test expects to find in a text."""
    for node in ast.walk(test):
        if isinstance(node, ast.keyword) and node.arg == "match":
            yield node.value
        elif isinstance(node, ast.Assert):
            for part in ast.walk(node.test):
                if isinstance(part, ast.Compare) and isinstance(part.ops[0], ast.In | ast.Eq):
                    yield from (
                        side
                        for side in (part.left, *part.comparators)
                        if not isinstance(side, ast.Call | ast.Attribute)
                    )
                elif getattr(getattr(part, "func", None), "attr", "") in COMPARING_METHODS:
                    yield from part.args


def _find_parameter_values(test: ast.FunctionDef) -> dict[str, list[ast.expr]]:
    values: dict[str, list[ast.expr]] = defaultdict(list)
    for mark in test.decorator_list:
        match mark:
            case ast.Call(ast.Attribute(attr="parametrize"), [names, ast.List(rows), *_]):
                columns = re.findall(r"\w+", ast.unparse(names))
                for row in rows:
                    cells = getattr(row, "elts", None) or getattr(row, "args", [])
                    for column, cell in zip(columns, cells if columns[1:] else [row], strict=False):
                        values[column].append(cell)
    return values


def _iter_phrases(module: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    """Yield the name of each test with each string that it expects."""
    constants = {
        ast.unparse(node.targets[0]): [node.value]
        for node in module.body
        if isinstance(node, ast.Assign) and _get_text(node.value)
    }
    for test in module.body:
        if isinstance(test, ast.FunctionDef | ast.AsyncFunctionDef) and test.name[:5] == "test_":
            known = constants | _find_parameter_values(test)
            for compared in _iter_compared(test):
                names = (node.id for node in ast.walk(compared) if isinstance(node, ast.Name))
                for value in (compared, *(v for name in names for v in known.get(name, ()))):
                    yield from ((test.name, node) for node in _iter_strings(value))


def find_pins(root: Path) -> Pins:
    """Return what the tests below `root` pin."""
    messages, pins = Messages(root), Pins()
    for path in sorted(root.glob("tests/**/test_*.py")):
        name, module = path.relative_to(root).as_posix(), ast.parse(path.read_bytes())
        phrases = list(_iter_phrases(module))
        if not phrases:
            continue
        expected = {node for _, node in phrases}
        supplied = GAP.join(_get_text(n) or "" for n in _iter_strings(module) if n not in expected)
        for test, node in phrases:
            phrase = Literal(name, node.lineno, _get_text(node) or "")
            for fragment, found in messages.iter_quoted(phrase.text):
                if fragment not in supplied and not NOT_PROSE.search(fragment):
                    pins.setdefault(found, {}).setdefault(f"{name}::{test}", phrase)
    return pins


def describe_shared_pins(root: Path) -> list[str]:
    """Describe each message that more than one test pins."""
    return [
        "\n    ".join(
            f"{found.path}:{found.line}: {found.text.replace(GAP, '{}')!r}"
            for found in (*messages, *tests.values())
        )
        for messages, tests in sorted(find_pins(root).items())
        if len(tests) > len(messages)
    ]


if __name__ == "__main__":
    gc.disable()  # collections would double the time, and syntax trees have no cycles
    sys.exit("\n".join(describe_shared_pins(ROOT)) or 0)
