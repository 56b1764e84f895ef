"""Wrap a preset's steps in a script that either works or puts everything back.

The script runs in a shell of its own, so a failure does not end the one that it is pasted into.
It keeps each copy beside the original, because a rename also succeeds on a full disk.
"""

import textwrap
from collections.abc import Sequence
from pathlib import Path

_SCRIPT = """\
sh -eu <<'SETUP'
{before}# If a step fails or {unit} does not come back, these files are put back.
set -- {paths}
exists() {{ [ -e "$1" ] || [ -h "$1" ]; }}
is_running() {{ systemctl -q is-active {unit}{is_running}; }}
undo() {{
  for f; do
    if exists "$f.old$$"; then mv -f "$f.old$$" "$f"; else rm -f "$f"; fi
  done
  echo "The setup failed, and has been undone. See the log of {unit}." >&2
  [ -n "$applied" ] || return 0
  systemctl reset-failed {unit} || :
  systemctl {revert} {unit} || :
  is_running || echo "{unit} is NOT running. Its earlier files fail too." >&2
}}
for f; do ! exists "$f" || cp -a "$f" "$f.old$$"; done
applied=; umask 022; trap 'undo "$@"' EXIT; trap 'exit 1' HUP INT TERM

# The change:
{steps}
if is_running; then
  applied=yes; systemctl {apply} {unit}; sleep 2; is_running
else echo "{unit} is not running. It will use the change when it starts."; fi
{after}trap - EXIT; for f; do rm -f "$f.old$$"; done
SETUP
"""


def render(
    steps: str,
    paths: Sequence[str],
    unit: str,
    *,
    restart: bool,
    before: str,
    after: str,
    is_running: str,
) -> str:
    """Return the command for a root shell. `paths` are shell words for all that `steps` change.

    `is_running` is a further test for a server whose unit stays active without it.
    """
    lines = textwrap.wrap(" ".join(paths), 70, break_long_words=False, break_on_hyphens=False)
    return _SCRIPT.format(
        before=before,
        paths=" \\\n  ".join(lines),
        steps=steps,
        after=after,
        unit=unit,
        is_running=f" && {is_running}" if is_running else "",
        apply="restart" if restart else "reload",
        revert="restart" if restart else "reload-or-restart",
    )


def find_missing_directory(paths: Sequence[str]) -> Path | None:
    """Return the first directory of these absolute paths that this host does not have."""
    for directory in (Path(path).parent for path in paths if path.startswith("/")):
        try:
            directory.stat()
        except PermissionError:
            continue  # the script runs as root
        except OSError:
            return directory
    return None
