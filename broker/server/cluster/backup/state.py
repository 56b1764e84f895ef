"""State of the backup subsystem."""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from broker.common.sentences import Wording
from broker.server.authority.keys.state import AuthorityState
from broker.server.cluster.backup.copy_budget import Urgency, WrittenCopy
from broker.server.cluster.backup.file import BackupParams, StagedBackup
from broker.server.cluster.backup.keeper_state import KeeperState
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.wire.base import Body
from broker.wire.cluster.backup_copies import HeldCopy


class BackupProgress(msgspec.Struct):
    """Whether a backup is running, and the error from the last attempt.

    `make` writes the backup file and is called in a thread; None runs the `backup` subprocess.
    """

    make: Callable[[BackupParams], StagedBackup] | None = None
    running: bool = False
    failure: str = ""
    remedy: Wording = ""
    not_before_ms: int = 0


class SavedCopies(Body, frozen=True):
    """What the primary stores about the members' copies in the ledger's node-local state.

    `keepers` are the member IDs that it chose in `term`. `pin` and `keys` identify the CA and the
    key files in the `offered` copy, and `setup` this host's services and SSH rules in it. `spent`
    lists that copy and those of the day before it.
    """

    keepers: tuple[str, ...] = ()
    term: int = 0
    offered: HeldCopy | None = None
    pin: str = ""
    keys: str = ""
    spent: tuple[WrittenCopy, ...] = ()
    setup: str = ""


class ChangesSinceCopy(msgspec.Struct):
    """The urgency of the journal rows that follow the copy `digest`, up to `sequence`."""

    digest: str = ""
    sequence: int = 0
    urgency: Urgency = Urgency.DAY


class Uptime(NamedTuple):
    """The first and the last of a member's uninterrupted heartbeats."""

    since: int
    until: int


class CopyProgress(msgspec.Struct):
    """The primary's work on the copy that it offers to members."""

    saved: SavedCopies = SavedCopies()
    backlog: ChangesSinceCopy = msgspec.field(default_factory=ChangesSinceCopy)
    uptimes: dict[str, Uptime] = msgspec.field(default_factory=dict)
    running: bool = False
    failure: str = ""
    serving_since_ms: int = 0
    next_check_ms: int = 0
    due_since_ms: int = 0
    not_before_ms: int = 0
    retry_delay_ms: int = 0


class BackupState(Subsystem):
    """In-memory state of the backup subsystem."""

    core: CoreState
    node: NodeState
    authority: AuthorityState
    failover: FailoverState
    keeper: KeeperState = msgspec.field(default_factory=KeeperState)
    progress: BackupProgress = msgspec.field(default_factory=BackupProgress)
    copies: CopyProgress = msgspec.field(default_factory=CopyProgress)
