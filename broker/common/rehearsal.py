"""The mark of a node that `backup restore --rehearse` created, and that is only for looking at.

The mark is a file in the home directory. While it exists:

- `settings.loading` turns off every port, hook, alert target and schedule, whoever has set them.
- Only the broker, the console and the watchdog start; see `run_process`.
- The broker answers only the console's questions; see `server.cluster.backup.rehearsal`.
- The CLI runs only the commands in `cli.node.rehearsal`.

The last three are lists of what is allowed, so a new program, request or command is refused.
"""

import os
from pathlib import Path

from broker.common.errors import ConflictError
from broker.common.sentences import Command
from broker.wire.reasons import Reason

FILE_NAME = "rehearsal"
END_COMMAND = Command("certmesh ca destroy --rehearsal")
"""The option makes it harmless on the real CA, which has the same host name."""


def is_marked(home: Path) -> bool:
    return os.path.lexists(home / FILE_NAME)


def build_refusal(action: str) -> ConflictError:
    """Return the error for an `action`, such as "run hooks", that a rehearsal does not take."""
    return ConflictError(
        f"this node is a rehearsal of a restore, so it does not {action}; nothing was changed",
        hint=t"use the real CA, or end the rehearsal: {END_COMMAND}",
        reason=Reason.NODE_REHEARSAL,
    )
