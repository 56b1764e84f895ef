"""Warn of services that have the policy's lifetime, but will not follow a change of it."""

from collections.abc import Iterator

from broker.common.duration import format_duration_floor
from broker.common.sentences import Command
from broker.server.ledger.ledger import Ledger
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

SCANNED_MAX = 1000


def iter_warnings(ledger: Ledger, old_s: int, new_s: int) -> Iterator[Problem]:
    """Yield a warning if any service stays at the policy's old lifetime."""
    services = ledger.list_services_with_lifetime(old_s, SCANNED_MAX) if old_s != new_s else []
    if fixed := next((one for one in services if not one.follows_policy), None):
        yield build_warning(
            ProblemCode.POLICY_SERVICE_LIFETIMES,
            t"services that were granted with --lifetime or by an older release keep their "
            t"lifetime, such as {format_duration_floor(old_s)} for {fixed.label}; to change one: "
            t"{Command('certmesh cert grant SERVICE@HOST --follow-policy')}",
        )
