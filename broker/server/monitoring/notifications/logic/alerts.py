"""An alert, its subject and its text."""

import msgspec

from broker.common.text import replace_unprintable, truncate
from broker.common.units import UnixSeconds
from broker.wire.monitoring.notifications import NoticeEvent

DETAIL_LENGTH_MAX = 500
PROBLEM_PREFIX = "problem:"
OWN_PROBLEM_PREFIX = f"{PROBLEM_PREFIX}own:"
"""Marks an alert that a node sends for itself in any role. Key holders do not copy these."""
URGENT_PROBLEM_STEP = 1
SSH_RECOVERY_STEP = 1
REMOVAL_STEP = 2
ALERTS_PER_EVENT_MAX = 1_024
"""Limit on stored alerts per event type. Beyond it, the operator already knows of the outage."""

ONE_SHOT_EVENTS: tuple[NoticeEvent, ...] = (
    "renewal.recovered",
    "failover.promoted",
    "merge.review",
    "revocation.recovered",
    "guest.registered",
    "member.joined",
    "name.taken",
    "redundancy.restored",
    "problem.resolved",
)
"""Events that are deleted once notified, because they have no resolution."""
PLANNED_PROMOTION_STEP = 0
UNPLANNED_PROMOTION_STEP = 1
PLANNED_CAUSES = frozenset({"handover", "operator"})


class Alert(msgspec.Struct, frozen=True):
    """An active alert.

    `about` is the member ID, the approval ID or the term of a promotion. `at` is when the alert was
    first seen, `step` increases as it escalates, and `told` is true once it has been notified.
    `mark` is the expiry time of the affected certificate in Unix seconds, if relevant; a different
    expiry makes it a different alert.
    """

    event: NoticeEvent
    about: str
    host: str
    at: UnixSeconds
    step: int = 0
    mark: str = ""
    detail: str = ""
    told: bool = False

    @property
    def key(self) -> str:
        """The deduplication key, which is stable for the same event and subject."""
        return f"{self.event}:{self.about}"

    @property
    def database_column_values(
        self,
    ) -> tuple[NoticeEvent, str, str, UnixSeconds, int, str, str, bool]:
        """All fields in `AlertRow` column order."""
        identity = (self.event, self.about, self.host, self.at)
        return (*identity, self.step, self.mark, self.detail, self.told)


def format_problem_subject(member_id: str, kind: str, subject: str, *, is_own: bool) -> str:
    """Return the subject of a problem's alert. `member_id` is empty if it concerns the mesh."""
    prefix = OWN_PROBLEM_PREFIX if is_own else PROBLEM_PREFIX
    return f"{prefix}{member_id}:{kind}:{subject}"[:DETAIL_LENGTH_MAX]


def parse_problem_subject(about: str) -> tuple[str, str]:
    """Return the member ID, and the problem's code or group, in the subject of an alert."""
    member_id, _, rest = (
        about.removeprefix(OWN_PROBLEM_PREFIX).removeprefix(PROBLEM_PREFIX).partition(":")
    )
    return member_id, rest.partition(":")[0]


def describe_promotion_to_primary(previous: str, host: str, cause: str, evidence: str) -> str:
    """Return the detail of a promotion alert, distinguishing a switchover from a failover.

    The journal's evidence for an operator request is how long the old primary was silent. It is
    left out, because it would make a routine switchover look like an outage.
    """
    change = f"from {previous} to {host}" if previous not in {"", host} else f"to {host}"
    if cause == "handover":
        text = f"Planned switchover {change}."
    elif cause == "operator":
        text = f"Switchover {change}, requested by an operator."
    elif cause == "silence" and previous == host:
        text = f"No other host took over, so {host} resumed as the primary: {evidence}."
    elif cause == "silence":
        text = f"{previous or 'The primary'} stopped responding, so {host} took over: {evidence}."
    elif cause == "lease":
        text = f"The leader lease moved {change}: {evidence}."
    elif cause == "rollback":
        text = f"Rolled back to an earlier state, as by a snapshot: {evidence}."
    elif cause == "restored":
        text = f"Restored: {evidence}."
    else:
        text = f"Started a new term: {'; '.join(filter(None, (cause, evidence)))}."
    return sanitize_line(text, DETAIL_LENGTH_MAX)


def sanitize_line(text: str, limit: int) -> str:
    """Return `text` as one printable line of at most `limit` characters.

    The text comes from other hosts and ends up in email, chat messages and terminals.
    """
    line = replace_unprintable(text[: 4 * limit], " ")
    line = " ".join(line.split())
    return truncate(line, limit)
