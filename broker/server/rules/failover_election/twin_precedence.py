"""Decide which of two machines with one key holder's identity goes on.

Each applies the same rules to the same two reports, so exactly one of them yields. The reports
give durations instead of times, because a copied machine's clock is often wrong.
"""

from broker.wire.cluster.twins import TwinStanding

BOOT_MARGIN_S = 120
"""A machine that starts within this time of its copy counts as having been running."""
TIE_MARGIN_S = 10
"""Two reports are not made at the same moment, so a smaller difference shows nothing."""


def must_yield(own: TwinStanding, twin: TwinStanding) -> bool:
    """Return whether the machine `own` must stop acting as a key holder in favor of `twin`.

    The first rule that applies chooses the machine that goes on: the one that is not held already,
    the one that an operator chose last, the one that `_must_mover_yield` favors if one has moved
    more often, the only one that members call, and the one that has run longer.
    """
    if own.is_held or twin.is_held:
        return own.is_held
    if own.choices != twin.choices:
        return own.choices < twin.choices
    if own.moves > twin.moves:
        return _must_mover_yield(own, twin)
    if own.moves < twin.moves:
        return not _must_mover_yield(twin, own)
    if own.has_members != twin.has_members:
        return twin.has_members
    is_tie = abs(own.running_s - twin.running_s) <= TIE_MARGIN_S
    return own.instance < twin.instance if is_tie else own.running_s < twin.running_s


def _must_mover_yield(mover: TwinStanding, stayer: TwinStanding) -> bool:
    """If not, the CA has moved, and `stayer` is an outdated machine that was started again."""
    if mover.moved_s > BOOT_MARGIN_S and mover.has_members != stayer.has_members:
        return stayer.has_members
    return stayer.running_s + BOOT_MARGIN_S >= mover.moved_s
