"""A problem as it is found, with what its alert needs beyond the rule of its code."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from msgspec.structs import asdict, replace

from broker.wire.monitoring.notifications import NoticeEvent
from broker.wire.monitoring.problems import HealthProblem, Problem

DEVICE_PREFIX = "guest:"
SERVICE_PREFIX = "service:"
"""Devices and services use the events of hosts, and differ from them by the alert's subject."""
SOURCE_STEP = 1
"""Marks a service's alert whose cause is in the files that another program renews."""
BACKEND_STEP = 2
"""Marks a service's alert that is about the application behind its proxy."""

Outcome = Literal["open", "fixed", "obsolete"]
"""What has become of an alert. It is obsolete if its subject is gone or has another alert now."""


class Notice(NamedTuple):
    """An alert under an event of its own. See `monitoring.notifications.logic.alerts.Alert`.

    If it `is_implied` by another alert, only its recovery is sent.
    """

    event: NoticeEvent
    about: str
    host: str
    detail: str
    step: int = 0
    mark: str = ""
    delay_ms: int = 0
    is_implied: bool = False


class Finding(HealthProblem, frozen=True):
    """A problem with its alerts.

    `is_delegated` leaves the alert to another one, or to the host, which has the same targets or
    is off. `effects` are the problems that this one stands for in the list. `awaits` names the
    host that ends the problem by renewing, which it cannot do while it is absent. `needs_ca` says
    that only an answer of the CA is missing.
    """

    notices: tuple[Notice, ...] = ()
    is_delegated: bool = False
    effects: tuple[Finding, ...] = ()
    awaits: str = ""
    needs_ca: bool = False


def attach(problem: Problem, notices: Iterable[Notice], *, awaits: str = "") -> Finding:
    return replace(Finding(**asdict(problem)), notices=tuple(notices), awaits=awaits)


def delegate(problem: Problem, *, is_delegated: bool) -> Finding:
    """Return a problem without notices and effects, and say whether another alert covers it."""
    return replace(attach(problem, ()), effects=(), is_delegated=is_delegated)


def list_notices(problems: Iterable[Problem]) -> tuple[Notice, ...]:
    return tuple(notice for p in problems if isinstance(p, Finding) for notice in p.notices)


def format_service_subject(member_id: str, label: str) -> str:
    return f"{SERVICE_PREFIX}{member_id}:{label}"


def parse_service_subject(about: str) -> tuple[str, str]:
    """Return the member ID and the label. The subject of a host's own alert has no label."""
    member_id, _, label = about.removeprefix(SERVICE_PREFIX).partition(":")
    return member_id, label


def judge_deployed_state(event: NoticeEvent, state: str, *, is_probed: bool) -> Outcome:
    """Judge an alert by the state of its deployment. Installed files say nothing about a port."""
    if state == "served":
        return "fixed"
    if state != "installed" or is_probed:
        return "open"
    return "obsolete" if event == "served.mismatch" else "fixed"
