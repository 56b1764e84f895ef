"""Track the newest revocation of each kind and of each name, reading each journal row once."""

from collections.abc import Iterable

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.sql_common import decode_and_unwrap_record
from broker.wire.journal import facts

SSH_HOST_EVENT = "ssh.revoked host"
"""Kept apart from `ssh.revoked`, because clients enforce it and not sshd."""
NAMES_MAX = 4_096
_BY_NAME = (facts.DashboardAccessWithdrawn, facts.PersonBlocked, facts.SSHLabelRevoked)


class RevocationPositions:
    """The newest revocations that `advance` has passed."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[int, int]] = {}
        self._times: dict[str, int] = {}
        self._sequence = 0
        self._hash = ""

    def advance(self, ledger: Ledger, until: float = float("inf")) -> None:
        """Take in the revocations that were written up to the time `until`."""
        if ledger.get_row_hash_at_sequence(self._sequence) != self._hash:  # a rollback or a merge
            self._newest = {}
            self._sequence = 0
            self._hash = ""
        last = ledger.get_last_bundle_change_sequence()
        if last == self._sequence:
            return
        for term, sequence, at, payload in ledger.list_revocation_rows(self._sequence, last):
            if at > until:
                last = sequence - 1
                break
            fact = decode_and_unwrap_record(payload)
            is_host = isinstance(fact, facts.SSHRevoked) and fact.usage == "host"
            event = SSH_HOST_EVENT if is_host else str(fact.__struct_config__.tag)
            self._newest[event] = (term, sequence)
            if isinstance(fact, _BY_NAME) or (
                isinstance(fact, facts.GuestRevoked) and not fact.serial
            ):
                self._note_name(_shorten(fact.label), at)
        self._hash = ledger.get_row_hash_at_sequence(last)
        self._sequence = last

    def find_newest(self, events: Iterable[str]) -> tuple[int, int]:
        """Return the term and sequence of the newest revocation of these kinds."""
        return max(self._newest.get(event, (0, 0)) for event in events)

    def find_time(self, name: str) -> int:
        """Return when a person or a guest with this name last lost some access, or -1."""
        return self._times.get(_shorten(name), -1)

    def _note_name(self, name: str, at: int) -> None:
        self._times[name] = max(at, self._times.pop(name, at))
        if len(self._times) > NAMES_MAX:
            del self._times[next(iter(self._times))]


def _shorten(name: str) -> str:
    return name.partition("@")[0].lower()
