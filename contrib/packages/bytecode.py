"""Compile modules without the docstrings and annotations that no process reads, to save memory.

`python -OO` would also drop asserts and the help text. Classes keep their docstrings, because
those are data: the descriptions in OpenAPI documents and in the settings file, and dnspython's
error messages. They also keep their annotations, which declare fields.

Run this file with the Python that will load the bytecode, and with `-Xno_debug_ranges`, which keeps
line numbers but not columns. It needs only the standard library.
"""

import argparse
import ast
import marshal
from importlib import util
from pathlib import Path

KEEP_DOCSTRINGS = ("/broker/cli/", "/supervisor/", "/pycparser/")
"""They are click's help text, XML-RPC method signatures, and the grammar of pycparser 2."""
IGNORE_ANNOTATIONS = frozenset(
    {
        *("property", "cached_property", "setter", "deleter", "classmethod", "staticmethod"),
        *("abstractmethod", "override", "overload", "final", "wraps", "cache", "lru_cache"),
        *("contextmanager", "asynccontextmanager"),
    }
)
"""Decorators that read no annotations. Others may, as `handler` and `singledispatch` do."""
SKIPPED_DIRECTORIES = {"lexers", "test", "tests"}
UNCHECKED_HASH = 0b01
CHECKED_HASH = 0b11
"""Flags of PEP 552. Neither depends on a file's time, which packages and image layers change."""


def compile_directory(directory: Path, *, installed_as: Path, check_source: bool) -> None:
    """Write the bytecode of each module under `directory` to its `__pycache__`.

    Args:
        directory: Where the modules are now.
        installed_as: Where they will be. The result then does not depend on the build directory.
        check_source: Whether Python ignores the bytecode of a module that has been edited.
    """
    flags = CHECKED_HASH if check_source else UNCHECKED_HASH
    for file in sorted(directory.rglob("*.py")):
        relative = file.relative_to(directory)
        if SKIPPED_DIRECTORIES.isdisjoint(relative.parts):
            source = file.read_bytes()
            header = util.MAGIC_NUMBER + flags.to_bytes(4, "little") + util.source_hash(source)
            cache = Path(util.cache_from_source(file))
            cache.parent.mkdir(exist_ok=True)
            cache.write_bytes(header + _compile(source, str(installed_as / relative)))


def _compile(source: bytes, filename: str) -> bytes:
    tree = ast.parse(source, filename)
    if b"__doc__" not in source and not any(part in filename for part in KEEP_DOCSTRINGS):
        _remove_docstrings(tree)
    _remove_annotations(tree)
    return marshal.dumps(compile(tree, filename, "exec", dont_inherit=True, optimize=0))


def _remove_docstrings(node: ast.AST) -> None:
    """Remove those of the module and its functions. Other statements keep their line numbers."""
    documented = (ast.Module, ast.FunctionDef, ast.AsyncFunctionDef)
    if isinstance(node, documented) and ast.get_docstring(node, clean=False) is not None:
        node.body = node.body[1:] or [ast.copy_location(ast.Pass(), node.body[0])]
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            _remove_docstrings(child)


def _remove_annotations(node: ast.AST) -> None:
    """Remove those of functions. Python keeps a second function for each, which evaluates them."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and all(
        _get_name(decorator) in IGNORE_ANNOTATIONS for decorator in node.decorator_list
    ):
        node.returns = None
        for argument in ast.iter_child_nodes(node.args):
            if isinstance(argument, ast.arg):
                argument.annotation = None
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            _remove_annotations(child)


def _get_name(decorator: ast.expr) -> str:
    """Return the name without its module and arguments, such as `lru_cache`."""
    called = decorator.func if isinstance(decorator, ast.Call) else decorator
    return ast.unparse(called).rpartition(".")[2]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--installed-as", type=Path)
    parser.add_argument("--check-source", action="store_true")
    options = parser.parse_args()
    compile_directory(
        options.directory,
        installed_as=options.installed_as or options.directory,
        check_source=options.check_source,
    )
