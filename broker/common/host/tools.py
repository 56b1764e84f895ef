"""Run a short-lived system tool, such as systemctl or ssh-keygen."""

import subprocess
from collections.abc import Sequence
from typing import Any

from broker.common.errors import DeadlineError, UnavailableError


def run(
    command: Sequence[str], timeout_s: float, stdin: str = "", **options: Any
) -> subprocess.CompletedProcess[str]:
    """Return the tool's exit status and output. `options` are those of `subprocess.run`.

    Raises:
        UnavailableError: The tool is missing or cannot be started.
        DeadlineError: The tool timed out.
    """
    try:
        return subprocess.run(  # noqa: S603 (an argument list, no shell)
            command,
            input=stdin,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
            **options,
        )
    except FileNotFoundError:
        raise UnavailableError(f"{command[0]} is not installed") from None
    except OSError as error:
        raise UnavailableError(f"cannot run {command[0]}: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise DeadlineError(f"{command[0]} timed out after {timeout_s:g} s") from None
