"""Find functions that make too many decisions to be read from top to bottom.

Run `python -m contrib.lint.decisions`. The count is the cyclomatic complexity. Unlike ruff's C901,
it includes the decisions inside expressions. A nested function also counts toward its parent.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
DIRECTORIES = ("broker", "workers", "contrib", "bench")
DECISIONS_MAX = 20
BRANCHES = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)


def count(function: ast.AST) -> int:
    """Return 1, plus 1 for each branch, loop, exception handler, `and` and `or`."""
    total = 1
    for node in ast.walk(function):
        if isinstance(node, BRANCHES):
            total += 1
        elif isinstance(node, ast.BoolOp):
            total += len(node.values) - 1
        elif isinstance(node, ast.comprehension):
            total += 1 + len(node.ifs)
    return total


def iter_errors(root: Path) -> Iterator[str]:
    """Yield a message for each function above the limit."""
    paths = (path for name in DIRECTORIES for path in root.glob(f"{name}/**/*.py"))
    for path in sorted(paths):
        for node in ast.walk(ast.parse(path.read_text("utf-8"), path)):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            if (total := count(node)) > DECISIONS_MAX:
                yield (
                    f"{path.relative_to(root)}:{node.lineno}: {node.name} has {total} decisions, "
                    f"and the limit is {DECISIONS_MAX}; rewrite it with named steps"
                )


if __name__ == "__main__":
    sys.exit("\n".join(iter_errors(ROOT)) or 0)
