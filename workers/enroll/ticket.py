"""Storage for `ticket.json`, which lets a later run resume a join in progress."""

import msgspec

from broker.common.errors import MalformedMessageError
from broker.common.runtime.files import write_atomic
from broker.common.runtime.paths import Paths
from broker.wire.json_files import decode_json
from workers.enroll.join_rules import SavedJoinState

TICKET_FILE_NAME = "ticket.json"


class TicketFile:
    """Stores at most one ticket. Only the owner can read it, since it has the polling secret."""

    def __init__(self, paths: Paths) -> None:
        self._path = paths.data / TICKET_FILE_NAME

    def load(self) -> SavedJoinState | None:
        """Return the ticket, or None if it is missing or corrupt (the join then restarts)."""
        try:
            return decode_json(self._path.read_bytes(), SavedJoinState)
        except OSError, MalformedMessageError:
            return None

    def save(self, ticket: SavedJoinState) -> None:
        """Write the ticket atomically and durably."""
        write_atomic(self._path, msgspec.json.encode(ticket))

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
