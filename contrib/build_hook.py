"""A Hatch build hook that records the Git commit in the wheel and the source archive.

`certmesh version` reads the file. A source archive has no Git directory, but contains the file, so
a wheel that is built from the archive inherits it.
"""

import subprocess
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

COMMIT_FILE = "broker/common/runtime/COMMIT"


class CommitHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._directory = tempfile.TemporaryDirectory()
        if version != "editable" and (commit := describe_commit(Path(self.root))):
            file = Path(self._directory.name, "COMMIT")
            file.write_text(f"{commit}\n", encoding="ascii")
            build_data["force_include"][str(file)] = COMMIT_FILE

    def finalize(self, *_: object) -> None:
        self._directory.cleanup()


def describe_commit(tree: Path) -> str:
    """Return the commit, with `-dirty` if tracked files differ, or "" if Git cannot tell."""
    if (tree / COMMIT_FILE).exists() or not (tree / ".git").exists():
        return ""
    git = ("git", "--no-optional-locks", "-C", str(tree))
    try:
        commit = subprocess.check_output((*git, "rev-parse", "HEAD"), text=True)
        changes = subprocess.check_output((*git, "status", "--porcelain", "--untracked-files=no"))
    except (OSError, subprocess.CalledProcessError):
        return ""
    return commit[:12] + ("-dirty" if changes else "")
