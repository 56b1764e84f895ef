"""Track which hosts are switched off, so that their silence is not taken for a partition.

The findings are persisted, and last until a message contradicts them.
"""

from collections.abc import Container

from broker.common.units import Millis
from broker.server.rules.failover_election.inputs import ElectionTiming, PersistedElectionState
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.ids import Role


class HostAbsenceTracker:
    """What one key holder knows about the absence of other hosts.

    Attributes:
        sole_peer: The key holder that stayed in contact while neither of the two heard from any
            other host, or "". A node that loses all of its peers at once has none.
        stopped: The key holders that announced a shutdown, each with its broker's instance ID.
        is_back_alone: This node was shut down cleanly, and has heard nobody since it started. The
            others may have been switched off meanwhile.
    """

    def __init__(
        self, timing: ElectionTiming, persisted: PersistedElectionState, now_ms: Millis
    ) -> None:
        self._timing = timing
        is_current = not persisted.contested  # a backup does not show who is running now
        self.sole_peer = persisted.sole_peer if is_current else ""
        self.stopped = dict(persisted.stopped) if is_current else {}
        self.is_back_alone = persisted.clean_stop and is_current
        self._is_stopping = False
        self._instances: dict[str, str] = {}
        self._last_host = ""
        self._last_contact_ms = self._exclusive_since_ms = now_ms

    @property
    def clean_stop(self) -> bool:
        """Whether the next start counts as a return from a clean shutdown."""
        return self._is_stopping or self.is_back_alone

    def record_own_stop(self, now_ms: Millis, *, rivals_down: bool) -> None:
        """Record a clean shutdown, unless this node is cut off from a possible primary.

        Otherwise, rebooting a standby to repair its network would make it take over.
        """
        if rivals_down or (self._last_host and not self._is_isolated(now_ms)):
            self._is_stopping = True

    def _is_isolated(self, now_ms: Millis) -> bool:
        return now_ms - self._last_contact_ms > self._timing.isolation_threshold_ms

    def record_contact(self, host: str, now_ms: Millis) -> None:
        self.is_back_alone = False
        if self._is_isolated(now_ms) or host != self._last_host:
            self._exclusive_since_ms = now_ms
        if host != self.sole_peer:
            self.sole_peer = ""
        self._last_host = host
        self._last_contact_ms = now_ms

    def record_role_report(
        self, claim: KeyHolderRoleReport, own_role: Role, now_ms: Millis
    ) -> None:
        """Learn from a key holder's report. Call `record_contact` first."""
        # Two standbys that hear only each other may be the ones that are cut off.
        has_primary = "primary" in (own_role, claim.role)
        exclusive_ms = now_ms - self._exclusive_since_ms
        if claim.hears_others:
            self.sole_peer = ""
        elif has_primary and exclusive_ms >= self._timing.absence_threshold_ms:
            self.sole_peer = claim.host
        # Messages can overtake each other, so only the instance ID shows that a host is back.
        if not claim.stopping:
            self._instances[claim.host] = claim.life
            if self.stopped.get(claim.host) != claim.life:
                self.stopped.pop(claim.host, None)
        elif self._instances.get(claim.host, claim.life) == claim.life:
            self.stopped[claim.host] = claim.life

    def forget_removed(self, key_holders: Container[str]) -> None:
        for table in (self.stopped, self._instances):
            for host in [host for host in table if host not in key_holders]:
                del table[host]
