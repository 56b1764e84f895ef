"""Present the broker's list of problems, and complete that of a broker of an older release."""

import re
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from broker.display import standby_text
from broker.display.duration import format_duration
from broker.display.hints import COMMAND_NAMES
from broker.wire.failover import StandbyListEntry
from broker.wire.node import StatusView
from broker.wire.problems import HealthProblem, ProblemCode

FormatCommand = Callable[[str], str]
_LOCAL_COMMANDS: dict[str, str] = {
    ProblemCode.APPROVAL_PENDING: "approval list",
    ProblemCode.CA_LOCKED: "ca unlock",
    ProblemCode.PRIMARY_RESTRICTED: "standby promote",
    ProblemCode.PRIMARY_SILENT: "standby list",
}
"""Commands that are meant for this node, and may therefore need `sudo` or `--home`."""
_LEADS_UP = r"(?:[;:.,] (?:[Oo]n|[Tt]o|[Ii]f|or|for|then) [^;:]*|\b(?:run|with|there))$"
"""The end of a text that introduces a command, and makes no sense without it."""


def collect_health_problems(
    view: StatusView, tick_ms: int, format_command: FormatCommand = "certmesh {}".format
) -> tuple[HealthProblem, ...]:
    """Return everything that needs attention. The node is healthy if this is empty.

    Args:
        view: The broker's status report.
        tick_ms: The `failover.tick` setting.
        format_command: Turns arguments into a command that the user can copy.
    """
    problems = view.problems if view.scope else _complete_older_list(view, tick_ms)
    return tuple(_adapt_command(problem, format_command) for problem in problems)


def split_remedy(problem: HealthProblem) -> tuple[str, str]:
    """Return what is wrong and what to do. Advice that ends the text is the more specific one."""
    text, remedy = problem.text, problem.remedy
    host = problem.subject if problem.code == ProblemCode.MEMBER_UNHEALTHY else problem.node
    origin = f"on {host}: " if host else ""
    local = remedy.removeprefix(origin)
    for ending in (f": {remedy}", f": {local}", f"; {local}"):
        if remedy and text.endswith(ending) and not re.search(_LEADS_UP, text.removesuffix(ending)):
            return text.removesuffix(ending), remedy
    command = re.search(rf"(?:sudo )?certmesh (?:--|(?:{COMMAND_NAMES})\b)", text)
    if command is None:
        return text, remedy
    before = text[: command.start()]
    cut = before.rfind("; ")
    if before.endswith(": ") and not re.search(_LEADS_UP, before[:-2]):
        cut = len(before) - 2
    if cut < 0 or before.count("(", 0, cut) > before.count(")", 0, cut):
        return text, "" if local in text else remedy
    return text[:cut], origin + text[cut + 2 :]


def describe_unknown_mesh(view: StatusView) -> str:
    """Return a caveat if a standby lists all hosts but cannot vouch for them, or else ""."""
    if view.node.role != "standby" or view.scope == "mesh":
        return ""
    return "the health of other hosts is unknown, because the primary has not reported it"


def list_role_problems(
    holders: Sequence[StandbyListEntry], powers: str, primary_silent_s: int, approvals: int
) -> list[HealthProblem]:
    """Describe a silent or restricted primary, unready standbys and pending approvals."""
    problems = []
    if primary_silent_s:
        text = f"the primary has been offline for {format_duration(primary_silent_s)}"
        problems.append(HealthProblem(ProblemCode.PRIMARY_SILENT, f"{text}: certmesh standby list"))
    if text := standby_text.explain_why_primary_refuses_requests(
        powers, "certmesh standby promote"
    ):
        problems.append(HealthProblem(ProblemCode.PRIMARY_RESTRICTED, text))
    problems += (
        HealthProblem(
            ProblemCode.STANDBY_NOT_READY, standby_text.format_unready(holder), holder.host
        )
        for holder in standby_text.list_unready_standbys(holders)
    )
    problems += (
        HealthProblem(ProblemCode.STANDBY_INCOMPLETE, text, holder.host)
        for holder in holders
        for text in standby_text.list_gap_warnings(holder)
    )
    if approvals:
        text = f"{approvals} waiting for approval: certmesh approval list"
        problems.append(HealthProblem(ProblemCode.APPROVAL_PENDING, text))
    return problems


def _adapt_command(problem: HealthProblem, format_command: FormatCommand) -> HealthProblem:
    arguments = _LOCAL_COMMANDS.get(problem.code)
    if arguments is None or problem.node:
        return problem
    plain, adapted = f"certmesh {arguments}", format_command(arguments)
    text, remedy = (part.replace(plain, adapted) for part in (problem.text, problem.remedy))
    return replace(problem, text=text, remedy=remedy)


def _complete_older_list(view: StatusView, tick_ms: int) -> tuple[HealthProblem, ...]:
    """Add the problems that a broker of release 0.3.0 or earlier leaves to its client."""
    powers = "full" if view.node.storage else view.node.powers
    silent_s = get_primary_unresponsive_duration_s(view, tick_ms)
    problems = list_role_problems(view.standbys, powers, silent_s, view.approvals_pending)
    if view.node.ca == "locked":
        text = "the CA is locked and cannot issue certificates: certmesh ca unlock"
        problems.insert(0, HealthProblem(ProblemCode.CA_LOCKED, text))
    reported = [p for p in list_reported_problems(view) if p.code != ProblemCode.PRIMARY_RESTRICTED]
    known = {(p.code, p.subject) for p in reported}
    return (*(p for p in problems if (p.code, p.subject) not in known), *reported)


def list_reported_problems(view: StatusView) -> tuple[HealthProblem, ...]:
    """Return the broker's own warnings with their codes.

    After an upgrade, the broker runs the older release until it is restarted, and sends no codes.
    """
    return view.problems or tuple(
        HealthProblem(_classify_released_warning(text, view), text) for text in view.warnings
    )


def _classify_released_warning(text: str, view: StatusView) -> ProblemCode:
    """Recognize the few warnings that callers act on, by the wording of releases without codes."""
    powers = view.node.powers
    if "is locked" in text and view.node.ca == "locked":
        return ProblemCode.CA_LOCKED
    if "been silent" in text:
        return ProblemCode.PRIMARY_SILENT
    if "no certificate" in text:
        return ProblemCode.CERTIFICATE_MISSING
    if powers not in standby_text.UNRESTRICTED_POWERS and powers in text:
        return ProblemCode.PRIMARY_RESTRICTED
    return ProblemCode.STATUS_UNCLASSIFIED


def name_first_expiring_deployment(view: StatusView) -> str:
    """Name the service or SSH server that sets `survives_until`, or return "" if a host does."""
    if view.outage is not None:
        return view.outage.deployment
    if view.own is None or view.own.survives_until == view.survives_until:
        return ""
    for entry in view.deployments:
        if entry.kind != "host" and entry.not_after == view.survives_until:
            name = "SSH" if entry.kind == "ssh" else f"service {entry.name}"
            return f"{name} on {entry.host}"
    return ""


def get_primary_unresponsive_duration_s(view: StatusView, tick_ms: int) -> int:
    """Return how long the primary has not been heard from, or 0 if too short to warn about."""
    return standby_text.get_primary_silence_if_over_threshold_s(
        view.standbys, view.node.host, tick_ms, view.now
    )
