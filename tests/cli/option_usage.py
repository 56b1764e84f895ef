"""Find which command-line options the tests pass to which commands, by reading their source.

Running the tests would be exact, but the slow ones take half an hour. Within one function, an
option belongs to the command that precedes it in the same call, tuple, list or string. If there is
none, as in `run(*words, "--force")`, it belongs to every command that the function names. A
function includes its decorators and the definitions in its module that it uses. A string that an
assertion only compares with does not count.
"""

import ast
import inspect
import re
from collections.abc import Collection, Iterator
from pathlib import Path

import click

Command = tuple[str, ...]
UNKNOWN_WORD = "?"
_FLAG = re.compile(r"[\" ]--[a-z]")
_TIMEOUT = re.compile(r"ctx\.(get_)?timeout_ms")
_WORD = re.compile(r"[^\s=]+")


def walk_commands(
    command: click.Command, words: Command = ()
) -> Iterator[tuple[Command, click.Command]]:
    """Yield each command and group with the words that select it."""
    yield words, command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            assert subcommand is not None
            yield from walk_commands(subcommand, (*words, name))


def find_used_options(source: str, commands: Collection[Command]) -> set[tuple[Command, str]]:
    """Return the (command, flag) pairs that a module uses."""
    scopes = find_scopes(source)
    runs = {scope[0]: list(iter_word_runs(scope[0])) for scope in scopes.values()}
    used: set[tuple[Command, str]] = set()
    for scope in scopes.values():
        used |= _assign_flags([run for node in scope for run in runs[node]], commands)
    return used


def reads_global_timeout(command: click.Command) -> bool:
    """Return whether a command uses `--timeout` for more than its API requests."""
    assert command.callback is not None
    function = inspect.unwrap(command.callback)
    source = Path(inspect.getfile(function)).read_text("utf-8")
    if not _TIMEOUT.search(source):
        return False
    scope = find_scopes(source)[function.__name__]
    return any(_TIMEOUT.search(ast.unparse(node)) for node in scope)


def find_used_options_in_tests(commands: Collection[Command]) -> set[tuple[Command, str]]:
    sources = (file.read_text("utf-8") for file in Path(__file__).parents[1].rglob("*.py"))
    relevant = (text for text in sources if _FLAG.search(text))
    return set().union(*(find_used_options(text, commands) for text in relevant))


def _assign_flags(runs: list[Command], commands: Collection[Command]) -> set[tuple[Command, str]]:
    # A helper such as `certmesh("config", *words)` supplies the group for the other runs.
    groups = {command[:-1] for command in commands}
    supplied = [
        run[:n]
        for run in runs
        for n in (2, 1)
        if run[:n] in groups and run[n : n + 1] == (UNKNOWN_WORD,)
    ]
    used, named, loose_flags = set(), set(), set()
    for run in runs:
        current: Command = ()
        for index, word in enumerate(run):
            if word.startswith("-") and current:
                used.add((current, word))
            elif word.startswith("-"):
                loose_flags.add(word)
            elif not current or run[index - 1] == "certmesh":
                candidates = (
                    (*group, *run[index : index + n])
                    for group in (*supplied, ())
                    for n in (3, 2, 1)
                )
                current = next((each for each in candidates if each in commands), ())
                named.add(current)
    return used | {(command, flag) for command in named - {()} for flag in loose_flags}


def find_scopes(source: str) -> dict[str, list[ast.stmt]]:
    """Map each top-level name to its definition, followed by the definitions that it needs."""
    nodes = {name: node for node in ast.parse(source).body for name in _list_defined_names(node)}
    uses = {
        node: {nodes[name] for name in find_names(node) & nodes.keys()} for node in nodes.values()
    }
    scopes = {name: [node] for name, node in nodes.items()}
    for scope in scopes.values():
        for node in scope:
            scope.extend(uses[node].difference(scope))
    return scopes


def _list_defined_names(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.Assign | ast.AnnAssign):
        names = (each for each in ast.walk(node) if isinstance(each, ast.Name))
        return [name.id for name in names if isinstance(name.ctx, ast.Store)]
    return []


def find_names(node: ast.stmt) -> set[str]:
    """Return the variables and fixtures that a definition uses."""
    names = (each for each in ast.walk(node) if isinstance(each, ast.Name | ast.arg))
    marks = " ".join(map(ast.unparse, getattr(node, "decorator_list", ())))
    fixtures = re.findall(r"\w+", " ".join(re.findall(r"usefixtures\((.*?)\)", marks)))
    return {*fixtures, *(each.id if isinstance(each, ast.Name) else each.arg for each in names)}


def iter_word_runs(node: ast.AST) -> Iterator[Command]:
    """Yield the words of each argument list, tuple, list and separate string."""
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Compare):  # its literal operands are expected output
        sequences = [child for child in children if isinstance(child, ast.Tuple | ast.List)]
        children = [child for child in children if child not in sequences]
        children += [item for sequence in sequences for item in sequence.elts]
    elif isinstance(node, ast.Call | ast.Tuple | ast.List):
        items = node.args if isinstance(node, ast.Call) else node.elts
        yield tuple(word for item in items for word in _split(item))
    elif not isinstance(node, ast.Expr):  # a docstring
        yield from (tuple(_split(child)) for child in children if _is_string(child))
    for child in children:
        if not _is_string(child):
            yield from iter_word_runs(child)


def _is_string(node: ast.AST) -> bool:
    return isinstance(node, ast.JoinedStr | ast.Constant)


def _split(node: ast.AST) -> list[str]:
    if isinstance(node, ast.JoinedStr):
        return [word for part in node.values for word in _split(part)]
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return _WORD.findall(node.value)
    return [UNKNOWN_WORD]
