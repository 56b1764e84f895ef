"""Find product code that looks for words in a message, instead of testing a code or a reason.

Run `python -m contrib.lint.branches`. A message is recognized by the name of the variable or
attribute that holds it, and wording is a literal with a word and a space, or a constant.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
MESSAGE = re.compile(r"(\b|_)(detail|hint|reason|note|warning|problem|put_out|error|text)\)?$")
WORDING = re.compile(r"[a-z]{2} | [a-z]{2}")
SEARCHES = frozenset({"startswith", "endswith", "find", "partition"})
ALLOWED = {
    "broker/cli/service/unit.py": "the text of a unit file",
    "broker/common/display/health.py": "the warnings of an older broker, which sends no codes",
    "broker/common/display/hints.py": "the commands in a message, which it rewrites",
    "broker/server/cluster/failover/reachability.py": "a protocol phrase in probe replies",
    "broker/server/engine/peers/peer_auth.py": "the mark of a merge in stored revocations",
    "broker/server/holders/renewal_scheduling/deployment_reports.py": "a mark in stored reports",
    "broker/server/cluster/replication/standbys.py": "a protocol phrase in probe results",
    "broker/wire/codec.py": "the errors of msgspec",
    "workers/notify/mail.py": "the errors of the standard library",
    "workers/shared/peers/transport.py": "the errors of OpenSSL and urllib3",
}
"""The files that match text which has no code, and what that text is."""


def _is_wording(node: ast.expr) -> bool:
    if isinstance(node, ast.Name):
        return bool(re.search(r"_(PREFIX|MARKER|REFUSED|HINT|MESSAGE|WARNING)$", node.id))
    parts = node.values if isinstance(node, ast.JoinedStr) else [node]
    return any(isinstance(p, ast.Constant) and WORDING.search(str(p.value)) for p in parts)


def iter_branches(source: str) -> Iterator[ast.expr]:
    """Yield each expression that compares a message with some wording."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Compare(words, [ast.In() | ast.NotIn()], [message]) | ast.Compare(
                message, [ast.Eq() | ast.NotEq()], [words]
            ):
                pass
            case ast.Call(ast.Attribute(message, method), [words]) if method in SEARCHES:
                pass
            case _:
                continue
        if _is_wording(words) and MESSAGE.search(ast.unparse(message)):
            yield node


def find_branches(root: Path) -> dict[str, list[str]]:
    """Return the expressions by file, including the files in `ALLOWED`."""
    found = {
        path.relative_to(root).as_posix(): [
            f"{node.lineno}: {ast.unparse(node)}" for node in iter_branches(path.read_text("utf-8"))
        ]
        for path in sorted((*root.glob("broker/**/*.py"), *root.glob("workers/**/*.py")))
    }
    return {name: lines for name, lines in found.items() if lines}


if __name__ == "__main__":
    branches = find_branches(ROOT)
    errors = [f"{name}:{line}" for name in branches.keys() - ALLOWED for line in branches[name]]
    errors += (f"{name} needs no exception any more" for name in ALLOWED.keys() - branches)
    sys.exit("\n".join(errors) or 0)
