"""Mutants that each disable one rule, to prove that the simulation detects its absence.

A mutant temporarily patches production classes or the simulated broker. If a missing rule only
increases the time with two primaries, the mutant is measured instead of failing an invariant.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace as with_other

import broker.server.rules.failover_election.election as election_module
from broker.server.cluster.replication.logic import conflict_resolution
from broker.server.rules.failover_election import verdict
from broker.server.rules.failover_election.election import Election
from broker.server.rules.failover_election.inputs import (
    ElectionInputs,
    JournalTermAndSequence,
    LastPrimaryContact,
    Leader,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.leader_heartbeats import (
    HeartbeatAgeEstimator,
    NewLeaderHeartbeat,
    NodeContactTracker,
    store_newer_leader_heartbeats,
)
from broker.server.rules.failover_election.pause_detection import PauseDetector
from broker.server.rules.failover_election.phases import Effect, HandOverEffect, TransitionReason
from broker.server.rules.failover_election.standby_progress import StandbyProgressTracker
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat
from tests.models.sim.fault_injection import ALL_FAULTS, FaultProfile
from tests.models.sim.ledger import SimJournalRow, SimLedger
from tests.models.sim.node import Node
from tests.models.sim.simulated_mesh import World

Patch = Callable[[type | Any, str, Any], None]


@dataclass(frozen=True)
class Mutant:
    """A patch that disables one election or replication rule, for mutation testing.

    Args:
        name: The name used on the command line.
        rule: A description of the disabled rule.
        apply: Disables the rule using the given patch function.
        focus: The faults that expose the mutant soonest. If `focus.measuring` is set, the mutant is
            detected by increased time with two primaries instead of by an invariant violation.
        first: The seed to start from. For rules that few seeds exercise, it is shortly before a
            seed known to fail.
    """

    name: str
    rule: str
    apply: Callable[[Patch], None]
    focus: FaultProfile = ALL_FAULTS
    first: int = 0


@contextmanager
def apply_mutant(mutant: Mutant | None) -> Iterator[None]:
    """Disable the mutant's rule in this process for the duration of the block."""
    originals: list[tuple[Any, str, Any]] = []

    def patch_attribute(owner: Any, name: str, value: Any) -> None:
        originals.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    try:
        if mutant is not None:
            mutant.apply(patch_attribute)
        yield
    finally:
        for owner, name, value in reversed(originals):
            setattr(owner, name, value)


def _ignore_higher_terms(patch: Patch) -> None:
    resolve_rivals = Election._resolve_rivals

    def resolve_ignoring_higher_term(instance: Election, *args: Any) -> None:
        highest, instance.highest_term = instance.highest_term, instance.term
        resolve_rivals(instance, *args)
        instance.highest_term = max(highest, instance.highest_term)

    patch(Election, "_resolve_rivals", resolve_ignoring_higher_term)


def _treat_replayed_heartbeats_as_proof_of_liveness(patch: Patch) -> None:
    def accept_every_heartbeat_as_live(
        beats: dict[str, PrimaryHeartbeat],
        heard: tuple[PrimaryHeartbeat, ...],
        host: str,
        highest: int,
    ) -> list[NewLeaderHeartbeat]:
        store_newer_leader_heartbeats(beats, heard, host, highest)
        return [
            NewLeaderHeartbeat(beat, proves_liveness=True) for beat in heard if beat.primary != host
        ]

    patch(election_module, "store_newer_leader_heartbeats", accept_every_heartbeat_as_live)


def _skip_readiness_check(patch: Patch) -> None:
    takeover_blocker = Election.takeover_blocker

    def blocker_ignoring_readiness(instance: Election, inputs: ElectionInputs, now_ms: Any) -> str:
        return takeover_blocker(instance, with_other(inputs, unready=""), now_ms)

    patch(Election, "takeover_blocker", blocker_ignoring_readiness)


def _skip_replication_lag_check(patch: Patch) -> None:
    patch(election_module, "describe_journal_lag", lambda _shown, _around: "")


def _skip_isolation_check(patch: Patch) -> None:
    patch(verdict, "_explain_missing_witnesses", lambda *_args: "")


def _let_isolated_primary_enroll(patch: Patch) -> None:
    patch(
        Election,
        "restriction",
        lambda instance, inputs, now: instance.write_blocker(inputs, now) or "full",
    )


def _disable_takeover_stagger(patch: Patch) -> None:
    patch(NodeContactTracker, "count_higher_priority_candidates", lambda *_args: 0)


def _disable_pause_detection(patch: Patch) -> None:
    patch(PauseDetector, "was_paused", lambda _me, _now: False)


def _skip_role_check_after_downtime(patch: Patch) -> None:
    start = Election.__init__

    def init_ignoring_downtime(
        instance: Election,
        host: str,
        rules: Any,
        election_state: PersistedElectionState,
        *rest: Any,
    ) -> None:
        start(instance, host, rules, election_state, rest[0], 0)

    patch(Election, "__init__", init_ignoring_downtime)


def _make_both_primaries_step_down(patch: Patch) -> None:
    resolve_rivals = Election._resolve_rivals

    def step_down_for_any_rival(
        instance: Election, rivals: dict[str, bool], now_ms: Any, effects: list[Effect]
    ) -> None:
        if rivals and instance.highest_term <= instance.term:
            effects.append(
                instance.step_down(TransitionReason.OUTRANKED, now_ms, "another primary exists")
            )
        else:
            resolve_rivals(instance, rivals, now_ms, effects)

    patch(Election, "_resolve_rivals", step_down_for_any_rival)


def _let_members_forge_role_reports(patch: Patch) -> None:
    def forge_role_report(instance: World, sender: int) -> KeyHolderRoleReport | None:
        if instance.hostile is None or instance.hostile.node.index != sender:
            return None
        host = instance.hostile.node.host
        return KeyHolderRoleReport(host, "primary", True, 1_000, 1_000, 0, 0, "0", promotable=False)

    patch(World, "hostile_claim", forge_role_report)


def _let_old_heartbeats_depose_primary(patch: Patch) -> None:
    observe = Election.observe
    seen_beats: list[PrimaryHeartbeat] = []

    def observe_and_record_heartbeats(
        instance: Election, observation: PeerObservation, now_ms: Any
    ) -> tuple[Effect, ...]:
        seen_beats[:] = (beat for beat in observation.beats if beat.primary != instance.host)
        return observe(instance, observation, now_ms)

    def treat_every_heartbeat_as_rival(term: int, *_rest: Any) -> dict[str, bool]:
        return {beat.primary: True for beat in seen_beats if beat.term == term}

    patch(Election, "observe", observe_and_record_heartbeats)
    patch(election_module, "find_rival_primaries", treat_every_heartbeat_as_rival)


def _let_known_journal_head_decrease(patch: Patch) -> None:
    observe = Election.observe

    def observe_and_overwrite_head(
        instance: Election, observation: PeerObservation, now_ms: Any
    ) -> tuple[Effect, ...]:
        effects = observe(instance, observation, now_ms)
        instance.highest_head = observation.head or instance.highest_head
        return effects

    patch(Election, "observe", observe_and_overwrite_head)


def _publish_unreplicated_journal_heads(patch: Patch) -> None:
    patch(
        StandbyProgressTracker,
        "get_highest_publishable_sequence",
        lambda _me, own, *_more, **_kind: own,
    )


def _forget_terms_on_restart(patch: Patch) -> None:
    original = vars(Election)["persisted_state"].fget

    def state_without_highest_term(instance: Election) -> PersistedElectionState:
        kept: PersistedElectionState = original(instance)
        return msgspec.structs.replace(kept, highest_term=kept.term)

    patch(Election, "persisted_state", property(state_without_highest_term))


def _forget_heartbeats_on_restart(patch: Patch) -> None:
    patch(election_module, "restore_newest_leader_heartbeat", lambda _standing: {})


def _keep_primary_resignation_across_terms(patch: Patch) -> None:
    def update_highest_term_only(instance: Election, term: int) -> None:
        instance.highest_term = max(instance.highest_term, term)

    def record_leader_alive_without_clearing_resignation(
        instance: Election, leader: Leader, lived_ms: Any, now_ms: Any, effects: list[Effect]
    ) -> None:
        instance._set_leader(leader, now_ms, effects)
        instance._silence = LastPrimaryContact(
            lived_ms, instance._silence.left, instance._silence.successor
        )

    patch(Election, "_observe_term", update_highest_term_only)
    patch(Election, "_record_leader_alive", record_leader_alive_without_clearing_resignation)


def _ignore_evidence_of_two_primaries_in_one_term(patch: Patch) -> None:
    patch(Election, "start_new_term", lambda _me, _detail: ())


def _let_restored_node_keep_its_old_term(patch: Patch) -> None:
    restore = World.restore

    def restore_without_forcing_new_term(instance: World, node: Node, backup: Any) -> None:
        restore(instance, node, backup)
        node.disk.election_state = msgspec.structs.replace(
            node.disk.election_state, contested=False
        )

    patch(World, "restore", restore_without_forcing_new_term)


def _allow_sequence_number_reuse(patch: Patch) -> None:
    tick = Election.tick

    def tick_ignoring_published_head(
        instance: Election, inputs: ElectionInputs, now_ms: Any
    ) -> tuple[Effect, ...]:
        shown = instance.highest_head
        if instance.phase in election_module.PRIMARY_PHASES:
            instance.highest_head = JournalTermAndSequence(0, 0)
        effects = tick(instance, inputs, now_ms)
        instance.highest_head = max(shown, instance.highest_head)
        return effects

    patch(Election, "tick", tick_ignoring_published_head)
    patch(
        Election,
        "write_blocker",
        lambda instance, _around, _now: "" if instance.is_serving_as_primary else "not the primary",
    )


def _treat_old_term_heartbeats_as_proof_of_liveness(patch: Patch) -> None:
    follow = Election._reset_timer_if_primary_is_alive

    def track_leader_of_any_term(
        instance: Election,
        newer: list[NewLeaderHeartbeat],
        observation: PeerObservation,
        now_ms: Any,
        effects: list[Effect],
    ) -> None:
        highest, instance.highest_term = instance.highest_term, 0
        follow(instance, newer, observation, now_ms, effects)
        instance.highest_term = highest

    patch(Election, "_reset_timer_if_primary_is_alive", track_leader_of_any_term)


def _disable_caretaker_mode(patch: Patch) -> None:
    promotion = Election._next_term_promotion

    def promote_without_caretaker(instance: Election, cause: str, proof: str, **_kind: bool) -> Any:
        return promotion(instance, cause, proof, caretaker=False)

    patch(Election, "_next_term_promotion", promote_without_caretaker)
    _let_isolated_primary_enroll(patch)


def _hand_over_to_unready_standby(patch: Patch) -> None:
    def hand_over_to_any_requester(
        instance: Election, claim: KeyHolderRoleReport, effects: list[Effect]
    ) -> None:
        if claim.role != "primary" and instance.is_serving_as_primary and claim.called:
            effects.append(HandOverEffect(claim.host))

    patch(Election, "_handle_standby_role_report", hand_over_to_any_requester)


def _lose_revocations_on_journal_fork(patch: Patch) -> None:
    page = Node.on_page

    def install_page_and_drop_revocations(instance: Node, *args: Any) -> None:
        page(instance, *args)
        instance.disk.revoked = set(instance.disk.ledger.revoked)
        instance.world.oracle.on_journal_rows_replicated(instance)

    patch(Node, "on_page", install_page_and_drop_revocations)


def _give_invite_to_last_redeemer(patch: Patch) -> None:
    first = conflict_resolution._resolve_in_favor_of_first_record

    def resolve_in_favor_of_last_redeemer(
        rule: str, subject: str, sides: Sequence[conflict_resolution.ConflictingRecord]
    ) -> Iterator[conflict_resolution.ConflictResolution]:
        yield from first(rule, subject, sides[::-1] if rule == "invite" else sides)

    patch(
        conflict_resolution, "_resolve_in_favor_of_first_record", resolve_in_favor_of_last_redeemer
    )


def _drop_unreplicated_entries_once_sent(patch: Patch) -> None:
    orphans = SimLedger.orphans

    def list_and_clear_archive(instance: SimLedger) -> list[SimJournalRow]:
        found = orphans(instance)
        instance.archive.clear()
        return found

    patch(SimLedger, "orphans", list_and_clear_archive)


def _skip_split_brain_merge_of_own_archived_entries(patch: Patch) -> None:
    patch(Node, "_adopt_own", lambda _me: None)


def _count_primary_silence_while_standby_is_isolated(patch: Patch) -> None:
    patch(
        Election,
        "record_contact",
        lambda instance, host, now_ms: instance.contacts.record_contact(host, now_ms),
    )


def _count_silent_primary_as_failover_witness(patch: Patch) -> None:
    witnesses = NodeContactTracker.witnesses
    patch(
        NodeContactTracker,
        "witnesses",
        lambda instance, since, now, _gone: witnesses(instance, since, now, ""),
    )


def _treat_delayed_heartbeats_as_fresh(patch: Patch) -> None:
    patch(HeartbeatAgeEstimator, "last_alive_ms", lambda _me, _seen, _host, now_ms: now_ms)


HOSTILE = FaultProfile(hostile=True)
FLAKY_LINK = FaultProfile(("flap",))
PARTITIONS = FaultProfile(("partition", "isolate", "crash"))
DESTROYED_NODES = FaultProfile(("partition", "crash", "destroy"))
LOST_DISKS = FaultProfile(("partition", "isolate", "restore", "destroy"))
LOSSY_HANDOVERS = FaultProfile(("isolate", "lossy_network", "step_down"))
LOSSY_CRASHES = FaultProfile(("isolate", "lossy_network", "crash", "lock"))
RELAYED = FaultProfile(("cut_key_holder_links", "crash", "lock"))
HANDOVERS = FaultProfile(("step_down", "request_promotion", "pause"))
MEASURE_CRASHES = FaultProfile(("crash",), measuring=True)
MEASURE_RELAYED = FaultProfile(("cut_key_holder_links", "lock"), measuring=True)
MEASURE_PAUSES = FaultProfile(("pause", "isolate"), measuring=True)
MEASURE_PARTITIONS = FaultProfile(("isolate", "partition"), measuring=True)
MEASURE_FLAKY_LINK = FaultProfile(("flap",), measuring=True)

SAFETY = (
    Mutant("no-term-rule", "a primary steps down for a higher term", _ignore_higher_terms),
    Mutant(
        "replays-are-life",
        "only a newer heartbeat proves liveness",
        _treat_replayed_heartbeats_as_proof_of_liveness,
        HOSTILE,
    ),
    Mutant("no-readiness", "a locked standby does not take over", _skip_readiness_check),
    Mutant("no-lag-gate", "a lagging standby does not take over", _skip_replication_lag_check),
    Mutant("no-isolation-gate", "an isolated standby does not take over", _skip_isolation_check),
    Mutant(
        "deaf-silence-counts",
        "the silence timer restarts after isolation",
        _count_primary_silence_while_standby_is_isolated,
        FLAKY_LINK,
    ),
    Mutant("isolated-enrolls", "an isolated primary does not enroll", _let_isolated_primary_enroll),
    Mutant("no-caretaker", "a caretaker does not enroll", _disable_caretaker_mode),
    Mutant(
        "both-demote",
        "exactly one of two primaries steps down",
        _make_both_primaries_step_down,
        PARTITIONS,
    ),
    Mutant(
        "members-claim",
        "role reports from members are ignored",
        _let_members_forge_role_reports,
        HOSTILE,
    ),
    Mutant(
        "old-beats-depose",
        "old heartbeats do not depose a primary",
        _let_old_heartbeats_depose_primary,
        DESTROYED_NODES,
        140,
    ),
    Mutant(
        "lower-heads", "the highest known head never decreases", _let_known_journal_head_decrease
    ),
    Mutant(
        "unreplicated-heads",
        "a head is published only once replicated",
        _publish_unreplicated_journal_heads,
    ),
    Mutant(
        "left-for-ever",
        "a final heartbeat applies only to its term",
        _keep_primary_resignation_across_terms,
        HANDOVERS,
    ),
    Mutant(
        "same-term-goes-on",
        "the winner of a split brain starts a new term",
        _ignore_evidence_of_two_primaries_in_one_term,
    ),
    Mutant(
        "restored-goes-on",
        "a restored node writes in a new term",
        _let_restored_node_keep_its_old_term,
        LOST_DISKS,
    ),
    Mutant(
        "revocation-fades",
        "revocations survive a journal fork",
        _lose_revocations_on_journal_fork,
        PARTITIONS,
    ),
    Mutant(
        "newest-redeemer",
        "an invite belongs to its first redeemer",
        _give_invite_to_last_redeemer,
        PARTITIONS,
    ),
    Mutant(
        "adoption-on-trust",
        "an orphan is kept until it is replicated back",
        _drop_unreplicated_entries_once_sent,
        LOSSY_HANDOVERS,
    ),
    Mutant(
        "own-orphans-stay",
        "a primary adopts its orphans",
        _skip_split_brain_merge_of_own_archived_entries,
        LOSSY_CRASHES,
        40,
    ),
)
"""Mutants for which some seed must violate an invariant."""

MEASURED = (
    Mutant(
        "no-stagger",
        "standbys take over one after the other",
        _disable_takeover_stagger,
        MEASURE_RELAYED,
    ),
    Mutant(
        "isolated-promotes", "an isolated standby waits", _skip_isolation_check, MEASURE_PARTITIONS
    ),
    Mutant(
        "cable-counts",
        "the silence timer restarts after isolation",
        _count_primary_silence_while_standby_is_isolated,
        MEASURE_FLAKY_LINK,
    ),
    Mutant(
        "no-fence",
        "a primary rechecks its role after a pause",
        _disable_pause_detection,
        MEASURE_PAUSES,
    ),
    Mutant(
        "no-boot-wait",
        "a primary rechecks its role after downtime",
        _skip_role_check_after_downtime,
        MEASURE_CRASHES,
    ),
)
"""Mutants that must increase the time with two primaries."""

REDUNDANT_RULES = (
    Mutant("terms-not-durable", "known terms survive a restart", _forget_terms_on_restart, RELAYED),
    Mutant(
        "beats-not-durable",
        "known heartbeats survive a restart",
        _forget_heartbeats_on_restart,
        HOSTILE,
    ),
    Mutant(
        "numbers-used-again",
        "no writes below a published head",
        _allow_sequence_number_reuse,
        LOST_DISKS,
    ),
    Mutant(
        "anybody-takes-over", "handover goes only to a ready standby", _hand_over_to_unready_standby
    ),
    Mutant(
        "outranked-life",
        "stale-term heartbeats do not prove liveness",
        _treat_old_term_heartbeats_as_proof_of_liveness,
    ),
    Mutant(
        "primary-vouches",
        "a primary is not a witness of its own failure",
        _count_silent_primary_as_failover_witness,
        FLAKY_LINK,
    ),
    Mutant(
        "late-is-now",
        "a late heartbeat counts from when it was signed",
        _treat_delayed_heartbeats_as_fresh,
    ),
)
"""Rules that another rule masks. Only unit tests can detect their absence."""

MUTANTS = {mutant.name: mutant for mutant in (*SAFETY, *MEASURED, *REDUNDANT_RULES)}
