"""The election's phase transition table: completeness, reachability and safety rules."""

import pytest

from broker.server.rules.failover_election.phases import (
    ROLES,
    TRANSITIONS,
    Phase,
    TransitionReason,
    build_phase_change_effect,
)


def test_every_phase_has_role_and_transitions() -> None:
    assert set(ROLES) == set(Phase)
    assert set(TRANSITIONS) == set(Phase)


def test_every_transition_reason_is_used() -> None:
    assert {cause for row in TRANSITIONS.values() for cause in row} == set(TransitionReason)


def test_every_phase_is_reachable_from_the_member_phase() -> None:
    reached = {Phase.MEMBER}
    for _ in Phase:
        reached |= {after for phase in reached for after in TRANSITIONS[phase].values()}
    assert reached == set(Phase)


def test_transition_missing_from_table_raises_assertion_error() -> None:
    for phase in Phase:
        for cause in set(TransitionReason) - set(TRANSITIONS[phase]):
            with pytest.raises(AssertionError, match="no transition from"):
                build_phase_change_effect(phase, cause)


def test_member_can_only_transition_to_standby() -> None:
    after = {TRANSITIONS[Phase.MEMBER][cause] for cause in TRANSITIONS[Phase.MEMBER]}
    assert {ROLES[phase] for phase in after} == {"standby"}


def test_primary_that_was_suspended_transitions_to_the_pending_phase() -> None:
    for phase in (Phase.SERVING, Phase.CARETAKING):
        assert TRANSITIONS[phase][TransitionReason.AWAY] is Phase.PENDING


@pytest.mark.parametrize(
    "cause", [TransitionReason.OUTRANKED, TransitionReason.LOCKED, TransitionReason.LEFT]
)
def test_every_primary_phase_can_step_down(cause: TransitionReason) -> None:
    for phase, role in ROLES.items():
        if role == "primary":
            assert TRANSITIONS[phase][cause] is Phase.FOLLOWING
