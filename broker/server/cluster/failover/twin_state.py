"""What a key holder knows of its twins; see `cluster.failover.twins`.

The durable part is a file, because twins that use PostgreSQL share even their local values. The
announcer reads its `hold` too.
"""

import secrets
from typing import NamedTuple

import msgspec

from broker.common.errors import LedgerDamagedError
from broker.common.runtime.files import write_atomic
from broker.common.runtime.paths import Paths
from broker.common.units import Millis
from broker.wire.cluster.twins import TwinReport
from broker.wire.revocation.site_lists import SealedLists

CONTACT_TIMEOUT_MS = 60_000


class Location(NamedTuple):
    """An address and a mesh port."""

    address: str
    port: int


class Hold(msgspec.Struct, frozen=True):
    """Where the twin runs that this machine has yielded to, and what that twin last reported."""

    location: Location
    choices: int
    term: int
    is_primary: bool


class Meeting(NamedTuple):
    """Where a twin has run, and about when it last reported from there."""

    location: Location
    at: int


class TwinRecord(msgspec.Struct, frozen=True):
    """Where the identity `member_id` runs and has run, newest first, and whether it is held here.

    `choices` and `moves` are those of `TwinStanding`. `met` has the latest meeting first.
    """

    member_id: str = ""
    own: tuple[Location, ...] = ()
    former: tuple[Location, ...] = ()
    moves: int = 0
    moved_at: int = 0
    choices: int = 0
    hold: Hold | None = None
    met: tuple[Meeting, ...] = ()


class Contact(NamedTuple):
    """A twin's latest report, and the digest of the last bundle that was adopted from it.

    `is_silent` means that a call to it has failed since that report. `lists` are those in the
    twin's present bundle, or None if that was not adopted.
    """

    location: Location
    report: TwinReport
    at_ms: Millis
    adopted: str = ""
    is_silent: bool = False
    lists: SealedLists | None = None


def make_instance_id() -> str:
    return secrets.token_hex(8)


class TwinState(msgspec.Struct):
    """The search for twins, and its results.

    Attributes:
        moved_ms: When this identity last changed its address. It may be before the boot.
        leads: Where other hosts place this identity. Each is called once.
        due: The locations whose answer is outstanding.
        next_ms: When to call the former locations again.
        wait_until_ms: Until when a starting primary waits for the `due` answers, or 0.
        contacts: By instance ID, with the latest last.
    """

    record: TwinRecord = TwinRecord()
    instance: str = msgspec.field(default_factory=make_instance_id)
    moved_ms: int = 0
    leads: tuple[Location, ...] = ()
    due: tuple[Location, ...] = ()
    next_ms: int = 0
    wait_until_ms: int = 0
    contacts: dict[str, Contact] = msgspec.field(default_factory=dict)

    def list_running(self, now_ms: Millis) -> list[Contact]:
        """Return the twins that have reported recently."""
        return [one for one in self.contacts.values() if now_ms - one.at_ms < CONTACT_TIMEOUT_MS]


def read_record(paths: Paths) -> TwinRecord:
    """Read the stored record.

    Raises:
        LedgerDamagedError: It is unreadable. It is never treated as absent, as it may have a hold.
    """
    try:
        return msgspec.json.decode(paths.locations.read_bytes(), type=TwinRecord)
    except FileNotFoundError:
        return TwinRecord()
    except (OSError, msgspec.DecodeError) as error:
        raise LedgerDamagedError(
            f"{paths.locations} cannot be read: {error}",
            hint="if no other machine runs a copy of this host's disk, delete that file",
        ) from None


def write_record(paths: Paths, record: TwinRecord) -> None:
    write_atomic(paths.locations, msgspec.json.encode(record))
