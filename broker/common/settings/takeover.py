"""Each standby takes over by its own `[failover]` settings, so a forecast must use those."""

from collections.abc import Iterable

from msgspec.structs import replace

from broker.common.duration import Duration
from broker.common.settings.sections import FailoverSettings
from broker.wire.cluster.failover import StandbyListEntry
from broker.wire.cluster.signed_statements import TakeoverRules


def describe(own: FailoverSettings) -> TakeoverRules:
    return TakeoverRules(
        own.mode, own.witnesses, own.lone_pair, own.tick.ms, own.grace.ms, own.stagger.ms
    )


def get_for_successor(own: FailoverSettings, lines: Iterable[StandbyListEntry]) -> FailoverSettings:
    """Return the first ready standby's settings, or `own` if it has not reported them."""
    rules = next((line.rules for line in lines if line.state == "ready"), None)
    if rules is None:
        return own
    return replace(
        own,
        mode=rules.mode,
        witnesses=rules.witnesses,
        lone_pair=rules.lone_pair,
        tick=Duration(rules.tick_ms),
        grace=Duration(rules.grace_ms),
        stagger=Duration(rules.stagger_ms),
    )
