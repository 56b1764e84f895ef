"""The result of a doctor check, and the repairs that `--fix` can apply. No I/O."""

from pathlib import Path

import msgspec

from broker.cli.terminal.check_output import State
from broker.common.sentences import Wording


class RestrictPermissionsFix(msgspec.Struct, frozen=True):
    """Remove other users' permissions from a file or directory by setting `mode`."""

    path: Path
    mode: int

    @property
    def description(self) -> str:
        """The repair as shown to the user."""
        return f"chmod {self.mode:o} {self.path}"


class MakeDirectoryFix(msgspec.Struct, frozen=True):
    """Create a missing node directory with mode 0700."""

    path: Path

    @property
    def description(self) -> str:
        """The repair as shown to the user."""
        return f"mkdir -m 700 {self.path}"


class RestartProgramsFix(msgspec.Struct, frozen=True):
    """Restart programs that supervisord has stopped retrying."""

    programs: tuple[str, ...]

    @property
    def description(self) -> str:
        """The repair as shown to the user."""
        return f"restarted: {', '.join(self.programs)}"


Remedy = RestrictPermissionsFix | MakeDirectoryFix | RestartProgramsFix
"""The repairs available to `--fix`. None loses data or affects anything outside this node."""


class Finding(msgspec.Struct, frozen=True):
    """One line of `certmesh doctor` output."""

    name: str
    state: State
    detail: Wording
    hint: Wording = ""
    remedies: tuple[Remedy, ...] = ()
    summary: Wording = ""
    """`detail` without the underlying error, which only `-v` and `--json` show."""

    @property
    def marked_detail(self) -> Wording:
        return self.detail

    @property
    def marked_hint(self) -> Wording:
        return self.hint

    def shorten(self) -> Finding:
        return msgspec.structs.replace(self, detail=self.summary or self.detail)
