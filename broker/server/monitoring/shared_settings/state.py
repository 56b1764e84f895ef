"""State of the sharing subsystem."""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from broker.common.settings.sections import NotifySettings, Settings
from broker.server.authority.keys.state import AuthorityState
from broker.server.cluster.backup.state import BackupState
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.monitoring.shared_settings.store import LocalCopy


class ReporterCandidate(NamedTuple):
    """A member that has sent heartbeats from `since` to `until`, and holds the targets `digest`."""

    since: int
    until: int
    is_able: bool
    digest: str


class SharingState(Subsystem):
    """This node's copy of the shared settings, and its progress in applying them.

    Attributes:
        local: The copy on disk, or None before it has been read.
        synced_inputs: What `local` was derived from.
        error: Why the last attempt to apply the settings failed, and `retry_at_ms` when to retry.
        sealed: The features whose current settings this node cannot decrypt.
        rejected: By feature, why it cannot be combined with this node's own settings.
        own_keys: The keys that certmesh.toml or the environment sets.
        changed: The features whose workers may still run with earlier settings.
        changed_ms: When the settings in effect last changed.
        outdated: By process ID, whether a worker has earlier settings, since that change.
        restarted: The programs that were restarted for that change.
        addresses: What the names in the CA's URLs resolve to here.
        resolve_at_ms: When to look them up again.
        candidates: On the primary, the members that are online, and whether each could report.
        next_choice_ms: When to choose the reporters again.
        lent_settings: On a reporter, the digest and the parsed form of its targets.
        use_settings: Callback that gives all subsystems new settings.
    """

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    authority: AuthorityState
    failover: FailoverState
    replication: ReplicationState
    backups: BackupState
    local: LocalCopy | None = None
    synced_inputs: tuple[object, ...] = ()
    error: str = ""
    retry_at_ms: int = 0
    sealed: frozenset[str] = frozenset()
    rejected: dict[str, str] = msgspec.field(default_factory=dict)
    own_keys: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    changed_ms: int = 0
    outdated: dict[int, bool] = msgspec.field(default_factory=dict)
    restarted: set[str] = msgspec.field(default_factory=set)
    addresses: dict[str, frozenset[str]] = msgspec.field(default_factory=dict)
    resolve_at_ms: int = 0
    candidates: dict[str, ReporterCandidate] = msgspec.field(default_factory=dict)
    next_choice_ms: int = 0
    lent_settings: tuple[str, NotifySettings] = ("", NotifySettings())
    use_settings: Callable[[Settings], None] = lambda _settings: None
