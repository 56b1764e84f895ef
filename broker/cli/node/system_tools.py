"""Run system tools such as systemctl, and resolve system paths under an alternate root."""

import os
from collections.abc import Sequence
from pathlib import Path

from broker.cli.terminal.progress import show_progress
from broker.cli.user_files import OSUser
from broker.common.errors import InternalError
from broker.common.host import tools

TOOL_TIMEOUT_S = 120
TOOL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def build_executable_search_path() -> str:
    """Return PATH plus the standard system directories, keeping only absolute entries.

    An empty or relative entry refers to the current directory, where another user could have placed
    a malicious program. An unset PATH contributes nothing.
    """
    directories = (*os.environ.get("PATH", "").split(os.pathsep), *TOOL_PATH.split(os.pathsep))
    return os.pathsep.join(directory for directory in directories if directory.startswith(os.sep))


def relocate_path_under_root(root: Path | None, path: Path) -> Path:
    """Return the absolute `path` relocated under `root`, or unchanged if `root` is None."""
    return path if root is None else root / path.relative_to("/")


def run_system_command(command: Sequence[str], stdin: str = "", user: OSUser | None = None) -> str:
    """Run a system tool, optionally as another user, and return its stdout.

    Raises:
        UnavailableError: The tool is not installed.
        DeadlineError: The tool timed out.
        InternalError: The tool failed. The message includes its last line of output.
    """
    home = {} if user is None else {"HOME": user.home}
    with show_progress(f"running {Path(command[0]).name}"):
        process = tools.run(
            command,
            TOOL_TIMEOUT_S,
            stdin,
            env={**os.environ, "PATH": build_executable_search_path(), "LC_ALL": "C", **home},
            user=None if user is None else user.uid,
            group=None if user is None else user.gid,
            extra_groups=None if user is None else user.groups,
        )
    if process.returncode != 0:
        output = (process.stderr.strip() or process.stdout.strip()).splitlines()
        last = output[-1] if output else f"exit status {process.returncode}"
        raise InternalError(f"{Path(command[0]).name} failed: {last}")
    return process.stdout
