"""Track leader heartbeats and contacts with other nodes.

A heartbeat that is newer than a known one shows that its primary was alive a moment ago, no matter
which node relayed it. A known or replayed heartbeat proves nothing. Neither does the first
heartbeat seen from a primary of an already known term, because it could be of any age.
"""

from collections.abc import Set as AbstractSet
from itertools import islice
from typing import NamedTuple

from broker.common.units import Millis
from broker.server.rules.failover_election.inputs import (
    ElectionTiming,
    PeerObservation,
    PersistedElectionState,
)
from broker.wire.cluster.failover import NO_DATABASE, get_state_code
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat

BEATS_MAX = 8


class NewLeaderHeartbeat(NamedTuple):
    """A newly seen leader heartbeat, and whether it proves that the primary is alive."""

    beat: PrimaryHeartbeat
    proves_liveness: bool


def restore_newest_leader_heartbeat(
    persisted: PersistedElectionState,
) -> dict[str, PrimaryHeartbeat]:
    """Rebuild the newest known leader heartbeat from the persisted election state."""
    if not persisted.leader or not persisted.beat_number:
        return {}
    newest = PrimaryHeartbeat("", persisted.leader, persisted.leader_term, persisted.beat_number)
    return {persisted.leader: newest}


def store_newer_leader_heartbeats(
    beats: dict[str, PrimaryHeartbeat],
    received: tuple[PrimaryHeartbeat, ...],
    host: str,
    highest_term: int,
) -> list[NewLeaderHeartbeat]:
    """Store and return the received heartbeats that are newer than the known ones.

    Args:
        beats: The newest heartbeat of each primary. When full, the oldest term is evicted.
        received: Verified heartbeats.
        host: This node, whose own heartbeats are ignored when they are echoed back.
        highest_term: The highest term known before this message. A heartbeat from a higher term
            proves liveness, because it follows a promotion that this node had not seen.
    """
    newer = []
    for beat in received:
        known = beats.get(beat.primary)
        if beat.primary == host or (known is not None and not _is_newer_heartbeat(beat, known)):
            continue
        if known is None and len(beats) >= BEATS_MAX:
            del beats[min(beats, key=lambda primary: beats[primary].term)]
        beats[beat.primary] = beat
        advanced = known is not None and known.term == beat.term
        newer.append(NewLeaderHeartbeat(beat, advanced or beat.term > highest_term))
    return newer


def find_rival_primaries(
    term: int, host: str, newer: list[NewLeaderHeartbeat], claim: KeyHolderRoleReport | None
) -> dict[str, bool]:
    """Return the other primaries of this term, as a map from host to whether it serves.

    A leader heartbeat counts as evidence only if its host ranks below this one. This node then
    starts a new term, which resolves the conflict. Stepping down because of a relayed heartbeat
    would be wrong: two old heartbeats relayed late by two members look like a live primary.
    """
    rivals = {
        new_beat.beat.primary: True
        for new_beat in newer
        if new_beat.proves_liveness
        and not new_beat.beat.left
        and new_beat.beat.term == term
        and new_beat.beat.primary > host
    }
    if claim is not None and claim.role == "primary" and claim.term == term:
        rivals[claim.host] = claim.serving or claim.host in rivals
    return rivals


def _is_newer_heartbeat(beat: PrimaryHeartbeat, known: PrimaryHeartbeat) -> bool:
    return (beat.term, beat.number) > (known.term, known.number)


ESTIMATE_DECAY_DIVISOR = 10
"""The start-time estimate relaxes by 1 s in 10, so it recovers if the primary's clock stalls."""


class HeartbeatAgeEstimator:
    """Estimates when a delayed leader heartbeat was signed, in terms of this node's clock.

    Each heartbeat carries its broker's signed uptime. The fastest-arriving one gives the latest
    possible start time of that broker, and so the delay of every other one. No clocks are compared.
    """

    def __init__(self, timing: ElectionTiming) -> None:
        self._relay_ms = timing.heartbeat_relay_delay_ms
        self._start_estimates: dict[str, tuple[int, Millis, Millis]] = {}

    def last_alive_ms(self, observation: PeerObservation, host: str, now_ms: Millis) -> Millis:
        """Return when `host` was last alive as primary, according to a message just received.

        Heartbeats from older releases carry no uptime and count as current.
        """
        beat = next((beat for beat in observation.beats if beat.primary == host), None)
        is_own = observation.is_reply and observation.sender == host
        if beat is None or not beat.lasted_ms:
            return now_ms
        late_ms = self._estimate_heartbeat_delay_ms(beat, now_ms, is_own=is_own)
        return Millis(now_ms - max(0, late_ms - self._relay_ms))

    def _estimate_heartbeat_delay_ms(
        self, beat: PrimaryHeartbeat, now_ms: Millis, *, is_own: bool
    ) -> int:
        implied_start_ms = Millis(now_ms - beat.lasted_ms)
        instance_id, estimated_start_ms, updated_ms = self._start_estimates.get(
            beat.primary, (beat.boot_count, implied_start_ms, now_ms)
        )
        estimated_start_ms = Millis(
            estimated_start_ms + (now_ms - updated_ms) // ESTIMATE_DECAY_DIVISOR
        )
        if is_own or instance_id != beat.boot_count or implied_start_ms < estimated_start_ms:
            estimated_start_ms = implied_start_ms
        self._start_estimates.pop(beat.primary, None)
        self._start_estimates[beat.primary] = (beat.boot_count, estimated_start_ms, now_ms)
        if len(self._start_estimates) > BEATS_MAX:
            del self._start_estimates[next(iter(self._start_estimates))]
        return implied_start_ms - estimated_start_ms


CONTACTS_MAX = 100_000


RECENT_CONTACTS_MAX = 1_000
"""Cap on the recent contacts scanned per tick. It is enough for any witness requirement."""


class NodeContactTracker:
    """When each node was last in authenticated contact, and what key holders last reported."""

    def __init__(self, grace_ms: int, now_ms: Millis) -> None:
        self._grace_ms = grace_ms
        self._began_ms = now_ms
        self._last_contact_ms: dict[str, Millis] = {}
        self._ineligible: dict[str, Millis] = {}
        self._idle: dict[str, Millis] = {}
        self._has_database: dict[str, bool] = {}

    def record_contact(self, host: str, now_ms: Millis) -> None:
        self._last_contact_ms.pop(host, None)
        self._last_contact_ms[host] = now_ms
        if len(self._last_contact_ms) > CONTACTS_MAX:
            del self._last_contact_ms[next(iter(self._last_contact_ms))]

    def record_role_report(self, claim: KeyHolderRoleReport, now_ms: Millis) -> None:
        """Record whether a key holder is serving and whether it could take over."""
        self._has_database[claim.host] = get_state_code(claim.reason) != NO_DATABASE
        if claim.serving:
            self._idle.pop(claim.host, None)
        else:
            self._idle[claim.host] = now_ms
        if claim.promotable or claim.role == "primary":
            self._ineligible.pop(claim.host, None)
        else:
            self._ineligible[claim.host] = now_ms

    def has_lost_database(self, host: str) -> bool:
        """Return whether a key holder last reported that it cannot use the shared database."""
        return not self._has_database.get(host, True)

    def get_last_contact_time_ms(self, host: str) -> Millis | None:
        return self._last_contact_ms.get(host)

    def has_contact_since(self, host: str, since_ms: Millis) -> bool:
        heard_ms = self._last_contact_ms.get(host)
        return heard_ms is not None and heard_ms >= since_ms

    def silent_ms(self, now_ms: Millis) -> int:
        """Return the time since the last contact with any node."""
        return now_ms - next(reversed(self._last_contact_ms.values()), self._began_ms)

    def hears_several_hosts(self, now_ms: Millis) -> bool:
        """Return whether at least two nodes were in contact within the grace period."""
        second_ms = next(islice(reversed(self._last_contact_ms.values()), 1, None), None)
        return second_ms is not None and now_ms - second_ms <= self._grace_ms

    def witnesses(self, since_ms: Millis, now_ms: Millis, primary: str) -> frozenset[str]:
        """Return the nodes in contact since `since_ms`, which can confirm that the primary is down.

        The primary counts as a witness only if it has reported that it is not serving.
        """
        present = {
            host
            for host in self.list_recently_contacted_hosts(now_ms)
            if self.has_contact_since(host, since_ms)
        }
        return frozenset(present if self.is_idle(primary, now_ms) else present - {primary})

    def is_idle(self, host: str, now_ms: Millis) -> bool:
        """Return whether `host` reported within the grace period that it is not serving."""
        reported_ms = self._idle.get(host)
        return reported_ms is not None and now_ms - reported_ms < self._grace_ms

    def list_recently_contacted_hosts(self, now_ms: Millis) -> frozenset[str]:
        """Return the nodes in contact within the grace period, at most `RECENT_CONTACTS_MAX`."""
        hosts: set[str] = set()
        for host, heard_ms in reversed(self._last_contact_ms.items()):
            if now_ms - heard_ms > self._grace_ms or len(hosts) >= RECENT_CONTACTS_MAX:
                break
            hosts.add(host)
        return frozenset(hosts)

    def reported_unable_to_take_over(self, host: str, now_ms: Millis) -> bool:
        """Return whether `host` reported within the grace period that it cannot take over."""
        reported_ms = self._ineligible.get(host)
        return reported_ms is not None and now_ms - reported_ms < self._grace_ms

    def count_higher_priority_candidates(
        self, host: str, others: AbstractSet[str], now_ms: Millis
    ) -> int:
        """Count the hosts in `others` that outrank `host` and might still take over."""
        return sum(
            1
            for other in others
            if other < host and not self.reported_unable_to_take_over(other, now_ms)
        )
