"""Leader election through a leader lease on a shared PostgreSQL ledger.

No I/O. Only the lease makes a node primary, so there is no caretaker mode, no special case for a
two-node mesh, and no conflict within a term. Messages between nodes locate the primary and request
planned handovers. They also depose a holder, if they show a later term that this database never
leased. Invariants: this node serves only while no other node can hold the lease, measured on its
own boot-time clock from before it sent the query. It takes over in a term higher than any it has
seen. The database checks the lease again in every write transaction.
"""

from collections.abc import Iterable
from typing import override

import msgspec

from broker.common.units import Millis
from broker.server.rules.failover_election import election, phases
from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    ElectionInputs,
    Leader,
    PersistedElectionState,
)
from broker.wire.node import TakeoverMode

LEASE_QUERY_INTERVAL_MS = 1_000
RESERVED_MS_MIN = 3 * LEASE_QUERY_INTERVAL_MS
"""The least time that a released lease is left to the successor, who sees it only at a query."""
CAUSE_UNACKNOWLEDGED_PROMOTION = (
    "an earlier promotion was committed, but the database did not acknowledge it"
)


class LeaseStatus(msgspec.Struct, frozen=True):
    """The leader lease as reported by the database.

    Args:
        host: The current or last holder, or "" if there has been none.
        term: The lease's term.
        left_ms: Remaining time, negative after expiry.
        is_own: This node holds the lease.
        is_free: Any node may acquire the lease.
        successor: The node that the last holder asked to take over.
        is_retired: The ledger has been moved elsewhere, so no node can acquire the lease again.
        superseded_by: Another node that has been the primary in a term that this database never
            leased. It uses a restored ledger or another database, or this one has lost rows.
    """

    host: str
    term: int
    left_ms: int
    is_own: bool = False
    is_free: bool = False
    successor: str = ""
    is_retired: bool = False
    superseded_by: str = ""

    def explain_supersession(self) -> str:
        return self.superseded_by and (
            f"{self.superseded_by} became the primary with a restored ledger or another database; "
            "remove broker.database here, unless that host has one to copy"
        )


class LeasedElection(election.Election):
    """One node's view of a leader election that is decided by the database lease."""

    def __init__(
        self,
        host: str,
        config: ElectionConfig,
        persisted: PersistedElectionState,
        now_ms: Millis,
        downtime_ms: int | None,
    ) -> None:
        super().__init__(host, config, persisted, now_ms, downtime_ms)
        self._lease: LeaseStatus | None = None
        self._queried_in_term = 0
        self._lease_expires_ms = self._next_query_ms = now_ms
        if self.phase in election.PRIMARY_PHASES:
            self.phase = phases.Phase.PENDING  # until the database confirms the lease

    def schedule_lease_query_if_due(self, now_ms: Millis) -> bool:
        """Return whether a lease query is due, and if so schedule the next one."""
        if now_ms < self._next_query_ms:
            return False
        self._next_query_ms = Millis(now_ms + LEASE_QUERY_INTERVAL_MS)
        return True

    def record_lease_query_result(self, lease: LeaseStatus, queried_ms: Millis) -> None:
        """Record the result of a lease query.

        The remaining time counts from `queried_ms`, when the query was sent.
        """
        self._queried_in_term = max(self.highest_term, lease.term)
        self._lease = lease
        if lease.is_own and lease.term == self.term:
            self._lease_expires_ms = Millis(queried_ms + lease.left_ms)

    @override
    def complete_promotion(
        self, promotion: phases.PromoteEffect, now_ms: Millis
    ) -> phases.PhaseChangedEffect:
        """Start serving in the new term. The promotion's transaction has acquired the lease."""
        change = super().complete_promotion(promotion, now_ms)
        duration_ms = self.config.timing.grace_ms
        self._lease = LeaseStatus(self.host, self.term, duration_ms, is_own=True)
        self._lease_expires_ms = Millis(now_ms + duration_ms)
        return change

    @override
    def step_down(
        self, cause: phases.TransitionReason, now_ms: Millis, detail: str = ""
    ) -> phases.PhaseChangedEffect:
        """Stop being the primary immediately and discard the cached lease status."""
        self._lease = None
        return super().step_down(cause, now_ms, detail)

    def stop_serving_if_lease_expired(self, now_ms: Millis) -> tuple[phases.Effect, ...]:
        """Stop serving if the lease has expired. This works even if the database is unreachable."""
        if not self.is_serving_as_primary or now_ms < self._lease_expires_ms:
            return ()
        return (
            self._change_phase(
                phases.TransitionReason.AWAY, "the leader lease was not renewed in time"
            ),
        )

    @override
    def tick(self, inputs: ElectionInputs, now_ms: Millis) -> tuple[phases.Effect, ...]:
        """Act on the last lease status and the time that has passed since."""
        effects: list[phases.Effect] = []
        self.pause_detector.tick(now_ms)
        self._observe_term(inputs.version.term)
        lease = self._lease
        if lease is None:
            return ()
        self._observe_term(lease.term)
        if self.phase in election.PRIMARY_PHASES:
            self._tick_as_lease_holding_primary(lease, inputs, now_ms, effects)
        elif self.phase in election.STANDBY_PHASES:
            self._tick_as_standby_awaiting_lease(lease, inputs, now_ms, effects)
        return tuple(effects)

    def _tick_as_lease_holding_primary(
        self,
        lease: LeaseStatus,
        inputs: ElectionInputs,
        now_ms: Millis,
        effects: list[phases.Effect],
    ) -> None:
        """Keep serving while this node holds the lease, and step down as soon as it does not."""
        if (
            inputs.unready == "locked"
            and not inputs.held
            and inputs.get_key_holders_except(self.host)
        ):
            effects.append(
                self.step_down(phases.TransitionReason.LOCKED, now_ms, "the CA key is locked")
            )
        elif not lease.is_own:
            detail = f"{lease.host or 'no node'} holds the leader lease for term {lease.term}"
            effects.append(self.step_down(phases.TransitionReason.OUTRANKED, now_ms, detail))
        elif detail := lease.explain_supersession():
            effects.append(self.step_down(phases.TransitionReason.OUTRANKED, now_ms, detail))
        elif self.highest_term > max(self._queried_in_term, self.term):
            pass  # the next query shows whether this database has leased that term
        elif lease.term != self.term:
            effects.append(self._next_term_promotion(CAUSE_UNACKNOWLEDGED_PROMOTION, ""))
        elif self.phase is phases.Phase.PENDING:
            if now_ms < self._lease_expires_ms and not inputs.held:
                self._resume_serving(inputs, now_ms, effects)
        else:
            self._tick_serving_primary(inputs, now_ms, effects)

    def _resume_serving(
        self, inputs: ElectionInputs, now_ms: Millis, effects: list[phases.Effect]
    ) -> None:
        self._caught_up_ms = now_ms
        if self._contested or self.highest_head > inputs.version:
            effects.append(self._next_term_promotion(election.CAUSE_MISSING_ROWS, ""))
        else:
            effects.append(
                self._change_phase(
                    phases.TransitionReason.SETTLED,
                    f"this host holds the leader lease for term {self.term}",
                )
            )

    def _tick_as_standby_awaiting_lease(
        self,
        lease: LeaseStatus,
        inputs: ElectionInputs,
        now_ms: Millis,
        effects: list[phases.Effect],
    ) -> None:
        """Try to acquire a free lease. While another node holds it, treat that node as alive."""
        if lease.superseded_by and not (self._forced and self.is_promotion_requested(now_ms)):
            self.withheld = lease.explain_supersession()
            return
        if not (lease.is_free or lease.is_own):
            self._record_leader_alive(Leader(lease.host, lease.term), now_ms, now_ms, effects)
            return
        if self.phase is phases.Phase.FOLLOWING:
            effects.append(
                self._change_phase(phases.TransitionReason.SILENCE, "the leader lease is free")
            )
        self.withheld = reason = self._explain_why_lease_cannot_be_taken(lease, inputs, now_ms)
        if reason:
            effects.append(phases.TakeoverBlockedEffect(reason))
            return
        if self.highest_term > self._queried_in_term:
            return  # the next query shows whether this database has leased that term
        old_primary = lease.host or "the previous primary"
        cause = election.CAUSE_OPERATOR if self.is_promotion_requested(now_ms) else "lease"
        proof = (
            f"the leader lease of {old_primary} expired {max(0, -lease.left_ms) / 1000:.1f} s ago"
        )
        effects.append(self._next_term_promotion(cause, proof))

    def _explain_why_lease_cannot_be_taken(
        self, lease: LeaseStatus, inputs: ElectionInputs, now_ms: Millis
    ) -> str:
        is_successor = lease.successor == self.host
        if blocker := inputs.held or inputs.unready:
            return blocker
        reserved_ms = max(self.config.timing.stagger_ms, RESERVED_MS_MIN)
        if lease.successor and not is_successor and -lease.left_ms < reserved_ms:
            return f"{lease.successor} was asked to take over"
        if self.config.mode == "manual" and not (
            is_successor or self.is_promotion_requested(now_ms)
        ):
            return "failover.mode is manual"
        return ""

    @override
    def forecast(
        self, config: ElectionConfig, inputs: ElectionInputs, successor: str, online: Iterable[str]
    ) -> TakeoverMode:
        """Predict a takeover, which the lease decides without witnesses."""
        return "manual" if config.mode == "manual" else "automatic"

    @override
    def write_blocker(self, inputs: ElectionInputs, now_ms: Millis) -> str:
        """Return why this node must not write or sign anything now, or "" if it may."""
        if not self.is_serving_as_primary:
            return f"{self.phase}: another host is or may be the primary"
        if now_ms >= self._lease_expires_ms:
            return "pending: the leader lease has expired"
        return (
            f"pending: {election.CAUSE_MISSING_ROWS}" if self.highest_head > inputs.version else ""
        )

    @override
    def restriction(self, inputs: ElectionInputs, now_ms: Millis) -> str:
        """Return why all writes are blocked, or "full" if they are allowed.

        Caretaker mode does not exist when a leader lease decides the election.
        """
        return self.write_blocker(inputs, now_ms) or "full"

    @override
    def explain_unready_standby(self, inputs: ElectionInputs) -> str:
        """Return why this standby is unable to take over. It cannot lag behind a shared journal."""
        if self.phase not in election.STANDBY_PHASES:
            return f"its phase is {self.phase}"
        if self._lease is not None and self._lease.is_retired:
            return "the ledger has left its database; set broker.database as on the primary"
        if self._lease is not None and self._lease.superseded_by:
            return self._lease.explain_supersession()
        return inputs.held or inputs.unready

    @override
    def _resolve_rivals(
        self, rivals: dict[str, bool], now_ms: Millis, effects: list[phases.Effect]
    ) -> None:
        """Do nothing: a role report deposes a primary only by way of `LeaseStatus`."""

    @override
    def _start_checking_if_still_primary(
        self, now_ms: Millis, effects: list[phases.Effect]
    ) -> None:
        """Do nothing: the database is more current than any other node's report."""
