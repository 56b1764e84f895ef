"""What needs an operator's attention. `certmesh status` and the dashboard show the same list."""

from collections.abc import Callable

from broker.display import standby_text
from broker.display.duration import format_duration
from broker.wire.node import StatusView

FormatCommand = Callable[[str], str]


def collect_health_problems(
    view: StatusView, tick_ms: int, format_command: FormatCommand = "certmesh {}".format
) -> tuple[str, ...]:
    """Return everything that needs attention. The node is healthy if this is empty.

    Args:
        view: The broker's status report.
        tick_ms: The `failover.tick` setting.
        format_command: Turns arguments into a command that the user can copy.
    """
    broker_text = " ".join(view.warnings)
    concerns = []
    if view.node.ca == "locked" and "lock" not in broker_text:
        concerns.append(
            f"the CA is locked and cannot issue certificates: {format_command('ca unlock')}"
        )
    failover = _collect_failover_problems(view, tick_ms, format_command)
    concerns += [text for text in failover if text not in broker_text]
    if view.approvals_pending:
        waiting = f"{view.approvals_pending} waiting for approval"
        concerns.append(f"{waiting}: {format_command('approval list')}")
    # The failover concerns already describe a restricted primary, with the command to run.
    powers = view.node.powers
    concerns += [
        text
        for text in view.warnings
        if powers in standby_text.UNRESTRICTED_POWERS or powers not in text
    ]
    return tuple(concerns)


def get_primary_unresponsive_duration_s(view: StatusView, tick_ms: int) -> int:
    """Return how long the primary has not been heard from, or 0 if too short to warn about."""
    return standby_text.get_primary_silence_if_over_threshold_s(
        view.standbys, view.node.host, tick_ms, view.now
    )


def _collect_failover_problems(
    view: StatusView, tick_ms: int, format_command: FormatCommand
) -> list[str]:
    """Describe an unresponsive or restricted primary, and standbys that cannot take over."""
    concerns = []
    silent_s = get_primary_unresponsive_duration_s(view, tick_ms)
    if silent_s and not any("silent" in text for text in view.warnings):
        concerns.append(
            f"the primary has been silent for {format_duration(silent_s)}: "
            f"{format_command('standby list')}"
        )
    # A storage failure also restricts the primary, but the broker already reports that.
    powers = "full" if view.node.storage else view.node.powers
    restriction = standby_text.explain_why_primary_refuses_requests(
        powers, format_command("standby promote")
    )
    return [
        *concerns,
        *filter(None, [restriction]),
        *standby_text.format_unready_warnings(view.standbys),
    ]
