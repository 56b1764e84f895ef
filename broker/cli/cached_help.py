"""Print pre-rendered `certmesh --help` text, avoiding the slow imports needed to render it.

`python -m contrib.generate.documents` generates the text for the common widths, and a test checks
that it is current.
"""

import contextlib
import os

GENERATED_DIR = os.path.join(os.path.dirname(__file__), "generated")  # noqa: PTH118, PTH120 (pathlib takes 4 ms)
WIDTHS = (80, 100)
"""The width used for pipes, and the maximum width used for terminals."""
HELP_ARGUMENTS = (["-h"], ["--help"], ["help"])
STDOUT = 1


def print_cached_help(args: list[str]) -> bool:
    """Print the cached top-level help if `args` requests it; return whether it was printed."""
    width = min(_get_terminal_width(), max(WIDTHS))
    if args not in HELP_ARGUMENTS or width not in WIDTHS:
        return False
    with open(f"{GENERATED_DIR}/help-{width}.txt", "rb") as file:  # noqa: PTH123 (as above)
        text = file.read()
    with contextlib.suppress(BrokenPipeError):  # for example `certmesh --help | head`
        os.write(STDOUT, text)
    return True


def _get_terminal_width() -> int:
    """Return the width as `shutil.get_terminal_size` does."""
    with contextlib.suppress(ValueError):
        if (columns := int(os.environ.get("COLUMNS", "0"))) > 0:
            return columns
    with contextlib.suppress(OSError):
        return os.get_terminal_size(STDOUT).columns or min(WIDTHS)
    return min(WIDTHS)
