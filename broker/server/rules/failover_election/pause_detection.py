"""Detect pauses of this node, and a journal that has fallen behind.

A pause shows up as a long gap between ticks, on a clock that keeps running during suspend. After a
pause, a node cannot rely on its role or on the silence that it observed.
"""

from collections.abc import Iterable

from broker.common.units import Millis
from broker.server.rules.failover_election.inputs import (
    ElectionInputs,
    ElectionTiming,
    JournalTermAndSequence,
)
from broker.server.rules.failover_election.leader_heartbeats import NodeContactTracker


class PauseDetector:
    """Tracks this node's last tick and the progress of its role check after a pause.

    Args:
        timing: Election intervals.
        now_ms: Boot-time clock.
        restored: This node was restored from a backup. Plain members may know of later writes too,
            so the role check waits long enough for each of them to make contact.
    """

    def __init__(self, timing: ElectionTiming, now_ms: Millis, *, restored: bool) -> None:
        self._timing = timing
        self._restored = restored
        self._tick_ms = self._check_started_ms = now_ms
        self._rounds = 0

    def get_time_since_last_tick_ms(self, now_ms: Millis) -> int:
        return now_ms - self._tick_ms

    def was_paused(self, now_ms: Millis) -> bool:
        """Return whether the last tick was so long ago that another node may have taken over."""
        return self.get_time_since_last_tick_ms(now_ms) > self._timing.process_pause_threshold_ms

    def tick(self, now_ms: Millis) -> None:
        self._tick_ms = now_ms

    def start_checking_if_still_primary(self, now_ms: Millis) -> None:
        """Start checking with the other key holders whether this node is still the primary."""
        self._check_started_ms = now_ms
        self._rounds = 0

    def count_finished_peer_probe_round(self) -> None:
        """Count a finished round of probes of the other CA key holders.

        The first round may have started before this node began checking whether it is still the
        primary.
        """
        self._rounds += 1

    def clear_restored_from_backup_flag(self) -> None:
        """Forget that this node was restored from a backup, after a new term or a step-down."""
        self._restored = False

    def is_primary_recheck_done(
        self, rivals: Iterable[str], others: int, contacts: NodeContactTracker, now_ms: Millis
    ) -> bool:
        """Return whether every other key holder has answered or the role check has timed out.

        Messages received during the first tick are ignored, because they may have been buffered
        since before the pause. The short timeout applies only once probes are being sent, because
        on a machine that is still booting the lack of an answer means nothing.
        """
        timing = self._timing
        timeout_ms = timing.grace_ms if self._restored else timing.primary_recheck_timeout_ms
        waited_ms = now_ms - self._check_started_ms
        if waited_ms >= timeout_ms and (self._rounds > 1 or waited_ms >= timing.grace_ms):
            return True
        if self._restored:
            return not others
        since_ms = Millis(self._check_started_ms + timing.tick_ms)
        return all(contacts.has_contact_since(host, since_ms) for host in rivals)


def describe_journal_lag(published: JournalTermAndSequence, inputs: ElectionInputs) -> str:
    """Describe how far this journal lags behind the highest published head, or return ""."""
    if published <= inputs.version:
        return ""
    local = inputs.version
    if local.term == published.term:
        return f"lagging: row {local.sequence} of {published.sequence}"
    return (
        f"lagging: the mesh has reached term {published.term}, but this journal ends in term "
        f"{local.term}"
    )
