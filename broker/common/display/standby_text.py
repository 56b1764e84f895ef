"""Format the state of the primary and the standbys for display. No I/O."""

from collections.abc import Iterable

from broker.common.display import vocabulary
from broker.common.duration import format_age
from broker.common.sentences import Sentence, Wording
from broker.common.units import UnixSeconds
from broker.wire.cluster.failover import (
    StandbyListEntry,
    StandbyListView,
    get_state_code,
    get_state_explanation,
)
from broker.wire.monitoring.sharing import FailoverGap

UNRESTRICTED_POWERS = frozenset({"", "full"})
PRIMARY_PHASES = frozenset({"pending", "serving", "caretaking"})
"""The phases in which a node is the primary. Its `powers` field is meaningful only in these."""
UNREADY_STATES = frozenset({"lagging", "locked", "away", "unready", "unreachable"})
HEADINGS = ("HOST", "ROLE", "STATE", "LAG", "TERM", "HEARD")
SUSPECT_TICKS = 3
SECOND_MS = 1000


def sort_key_holders(holders: Iterable[StandbyListEntry]) -> list[StandbyListEntry]:
    """Sort the CA key holders: the primary, the standbys by rank, then the nominated standbys."""
    return sorted(
        holders,
        key=lambda holder: (
            holder.role != "primary",
            holder.state == "nominated",
            holder.rank,
            holder.host,
        ),
    )


def build_key_holder_table_rows(
    holders: Iterable[StandbyListEntry], local_host: str, now: int
) -> list[tuple[str, ...]]:
    """Return the rows of the key holder table, with the columns in `HEADINGS`."""
    return [
        (
            holder.host,
            holder.role,
            get_state_word(holder),
            "-" if holder.lag is None else str(holder.lag),
            str(holder.term) if holder.term else "-",
            "here" if holder.host == local_host else format_age(holder.last_heard_at, now),
        )
        for holder in sort_key_holders(holders)
    ]


def get_state_word(holder: StandbyListEntry) -> str:
    return vocabulary.get_word(vocabulary.STANDBYS, holder.state)


def format_standby_summary(holder: StandbyListEntry) -> str:
    """Format a standby for a summary line: `nas (lag 0)` or `pi (locked)`."""
    if holder.state != "ready":
        return f"{holder.host} ({get_state_word(holder)})"
    return holder.host if holder.lag is None else f"{holder.host} (lag {holder.lag})"


def list_standbys(holders: Iterable[StandbyListEntry]) -> list[StandbyListEntry]:
    """Return the standbys, including nominated ones, in failover order."""
    return [holder for holder in sort_key_holders(holders) if holder.role != "primary"]


def format_gap(holder: StandbyListEntry, gap: FailoverGap) -> str:
    """Say what would be lost if a standby took over, and why."""
    return f"{gap.title} would be lost if {holder.host} took over: {gap.reason}"


def list_unready_standbys(holders: Iterable[StandbyListEntry]) -> list[StandbyListEntry]:
    """Return the standbys that cannot take over now."""
    return [holder for holder in list_standbys(holders) if holder.state in UNREADY_STATES]


def describe_cut_off_members(holder: StandbyListEntry) -> str:
    """Describe the members that cannot reach this standby; empty if all can."""
    if not holder.missed_by:
        return ""
    return (
        f"{', '.join(holder.missed_by)} cannot reach {holder.host} and would have no CA if it took "
        "over"
    )


def format_standby_state(holder: StandbyListEntry) -> str:
    """Format a standby's state and reason without repeating the state: `lagging: row 1`."""
    if holder.state == "unreachable" and holder.reason:
        return holder.reason  # the whole phrase, with the address
    has_code = get_state_code(holder.reason) == holder.state
    reason = get_state_explanation(holder.reason) if has_code else holder.reason
    return f"{get_state_word(holder)}: {reason}" if reason else get_state_word(holder)


def explain_why_primary_refuses_requests(powers: str, confirm_command: Wording) -> Wording:
    """Describe why the primary refuses some or all requests; empty if it refuses none.

    `powers` is the result of `Election.restriction`. In caretaker mode, the text suggests
    `confirm_command`, if there is one.
    """
    if powers in UNRESTRICTED_POWERS:
        return ""
    if get_state_code(powers) == "pending":
        return f"{powers}; it serves no requests for now"
    message = f"{powers}; enrollment, policy changes and role changes are refused"
    return (
        Sentence(t"{message}; to confirm it as primary, run {confirm_command}")
        if confirm_command and get_state_code(powers) == "caretaker"
        else message
    )


def describe_primary_restrictions(view: StandbyListView, confirm_command: Wording) -> Wording:
    """Describe why the node in `view` refuses some requests as primary; empty otherwise."""
    return (
        explain_why_primary_refuses_requests(view.powers, confirm_command)
        if view.phase in PRIMARY_PHASES
        else ""
    )


def get_primary_silence_if_over_threshold_s(
    holders: Iterable[StandbyListEntry], local_host: str, tick_ms: int, now: UnixSeconds
) -> int:
    """Return the seconds since the primary was last seen, or 0 if too few to warn about.

    The inputs are whole wall-clock seconds, so the warning threshold is never below two seconds.
    """
    for holder in holders:
        if (
            holder.role == "primary"
            and holder.host != local_host
            and holder.last_heard_at is not None
        ):
            silent_s = now - holder.last_heard_at
            return (
                silent_s if silent_s * SECOND_MS >= get_silence_warning_threshold_ms(tick_ms) else 0
            )
    return 0


def get_silence_warning_threshold_ms(tick_ms: int) -> int:
    """Return how long the primary must be unresponsive before a warning is shown."""
    return max(SUSPECT_TICKS * tick_ms, 2 * SECOND_MS)
