"""Election phases, the transitions between them, and the effects that an election returns.

`TRANSITIONS` is exhaustive: any other transition is a bug. The tables in
docs/contributing/phases.md are generated from it.
"""

from enum import StrEnum

import msgspec

from broker.wire.ids import Role


class Phase(StrEnum):
    """A node's state in the leader election."""

    MEMBER = "member"
    """Plain member without the CA key. It relays leader heartbeats and follows the primary."""
    FOLLOWING = "following"
    """Standby whose primary is alive."""
    SUSPECTING = "suspecting"
    """Standby whose primary has been silent for three ticks."""
    PENDING = "pending"
    """Primary after a pause. It serves nothing until it knows that it has not been replaced."""
    SERVING = "serving"
    """Unrestricted primary."""
    CARETAKING = "caretaking"
    """Restricted primary of a two-node mesh whose peer may be partitioned.

    It can only renew and revoke certificates.
    """


class TransitionReason(StrEnum):
    """The reason for a phase change."""

    ADMITTED = "admitted"
    """The roster made this node a standby."""
    DISMISSED = "dismissed"
    """The roster no longer lists this node as a key holder."""
    SILENCE = "silence"
    """No new leader heartbeat arrived for three ticks."""
    LIFE = "life"
    """The primary, or a new one, was seen alive."""
    PROMOTED = "promoted"
    """This node took over."""
    PROMOTED_ALONE = "promoted alone"
    """This node took over from a peer that may only be partitioned."""
    OUTRANKED = "outranked"
    """Another node has a higher term, or a better rank in the same term."""
    LOCKED = "locked"
    """The CA key is locked, so this node cannot issue."""
    LEFT = "left"
    """This node stepped down voluntarily."""
    AWAY = "away"
    """This node was paused, suspended or down for more than half the grace period."""
    SETTLED = "settled"
    """No other node took over during the pause."""
    SETTLED_ALONE = "settled alone"
    """No other node took over during the pause, and this primary was restricted before it."""
    CONFIRMED = "confirmed"
    """An operator lifted the primary's restrictions, or its peer became reachable."""


ROLES: dict[Phase, Role] = {
    Phase.MEMBER: "member",
    Phase.FOLLOWING: "standby",
    Phase.SUSPECTING: "standby",
    Phase.PENDING: "primary",
    Phase.SERVING: "primary",
    Phase.CARETAKING: "primary",
}

TRANSITIONS: dict[Phase, dict[TransitionReason, Phase]] = {
    Phase.MEMBER: {TransitionReason.ADMITTED: Phase.FOLLOWING},
    Phase.FOLLOWING: {
        TransitionReason.SILENCE: Phase.SUSPECTING,
        TransitionReason.PROMOTED: Phase.SERVING,
        TransitionReason.PROMOTED_ALONE: Phase.CARETAKING,
        TransitionReason.DISMISSED: Phase.MEMBER,
    },
    Phase.SUSPECTING: {
        TransitionReason.LIFE: Phase.FOLLOWING,
        TransitionReason.PROMOTED: Phase.SERVING,
        TransitionReason.PROMOTED_ALONE: Phase.CARETAKING,
        TransitionReason.DISMISSED: Phase.MEMBER,
    },
    Phase.PENDING: {
        TransitionReason.SETTLED: Phase.SERVING,
        TransitionReason.SETTLED_ALONE: Phase.CARETAKING,
        TransitionReason.PROMOTED: Phase.SERVING,
        TransitionReason.PROMOTED_ALONE: Phase.CARETAKING,
        TransitionReason.OUTRANKED: Phase.FOLLOWING,
        TransitionReason.LOCKED: Phase.FOLLOWING,
        TransitionReason.LEFT: Phase.FOLLOWING,
    },
    Phase.SERVING: {
        TransitionReason.PROMOTED: Phase.SERVING,
        TransitionReason.OUTRANKED: Phase.FOLLOWING,
        TransitionReason.LOCKED: Phase.FOLLOWING,
        TransitionReason.LEFT: Phase.FOLLOWING,
        TransitionReason.AWAY: Phase.PENDING,
    },
    Phase.CARETAKING: {
        TransitionReason.PROMOTED: Phase.SERVING,
        TransitionReason.PROMOTED_ALONE: Phase.CARETAKING,
        TransitionReason.CONFIRMED: Phase.SERVING,
        TransitionReason.OUTRANKED: Phase.FOLLOWING,
        TransitionReason.LOCKED: Phase.FOLLOWING,
        TransitionReason.LEFT: Phase.FOLLOWING,
        TransitionReason.AWAY: Phase.PENDING,
    },
}


class PhaseChangedEffect(msgspec.Struct, frozen=True):
    """Effect: the phase has changed. `detail` is a human-readable explanation."""

    before: Phase
    cause: TransitionReason
    after: Phase
    detail: str = ""


def build_phase_change_effect(
    before: Phase, cause: TransitionReason, detail: str = ""
) -> PhaseChangedEffect:
    """Look up a transition in `TRANSITIONS` and assert that it exists."""
    after = TRANSITIONS[before].get(cause)
    assert after is not None, f"no transition from {before} on {cause}"
    return PhaseChangedEffect(before, cause, after, detail)


class PromoteEffect(msgspec.Struct, frozen=True):
    """Effect: commit a takeover in this term, then call `Election.complete_promotion`."""

    term: int
    cause: str
    evidence: str
    caretaker: bool = False


class TakeoverBlockedEffect(msgspec.Struct, frozen=True):
    """Effect: a takeover is due but blocked, for the given human-readable reason."""

    reason: str


class HandOverEffect(msgspec.Struct, frozen=True):
    """Effect: step down in favor of a ready standby whose operator requested promotion."""

    successor: str


class FollowPrimaryEffect(msgspec.Struct, frozen=True):
    """Effect: follow a new primary."""

    host: str
    term: int


Effect = (
    PhaseChangedEffect
    | PromoteEffect
    | TakeoverBlockedEffect
    | HandOverEffect
    | FollowPrimaryEffect
)
"""An election result. `PhaseChangedEffect` is already applied; the caller performs the others."""
