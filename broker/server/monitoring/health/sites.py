"""Turn what the hosts' inspections of their sites have found into problems."""

from collections.abc import Callable, Iterator
from itertools import islice

from broker.common.sentences import Command, Sentence, Wording, on_host
from broker.common.text import abbreviate_list, replace_unprintable
from broker.server.engine.node.state import NodeState
from broker.wire.monitoring.problems import (
    Action,
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)
from broker.wire.revocation.site_findings import OPENINGS
from broker.wire.revocation.site_reports import InspectionReport, SiteFault

HOSTS_MAX = 256
_CODES = frozenset({*OPENINGS, ProblemCode.SITE_BROKEN, ProblemCode.SITE_RELAYED})
"""A host cannot raise any other problem this way. That of a later release is `site.broken`."""


def iter_problems(node: NodeState) -> Iterator[Problem]:
    """Yield this host's faults and, on the primary, every host's. Going offline cures none."""
    own_id = node.membership.member_id if node.membership else ""
    yield from _iter_of_host(
        node, node.host, node.deployments.get_host(own_id).inspection, _describe
    )
    if node.role != "primary":
        return
    faulty = (
        (member_id, row.host.inspection)
        for member_id, row in node.deployments.items()
        if member_id != own_id and row.host and row.host.inspection.faults
    )
    for member_id, report in islice(faulty, HOSTS_MAX):
        member = node.ledger.member(member_id)
        if member is not None and member.state == "active":
            yield from _iter_of_host(node, member.host, report, _describe)


def list_ways_around(
    node: NodeState, host: str, report: InspectionReport, service: str
) -> tuple[Problem, ...]:
    """Return the problems through which somebody can avoid the guard of one service."""
    openings = InspectionReport(faults=report.list_openings(service))
    return tuple(islice(_iter_of_host(node, host, openings, _describe_for_site), len(OPENINGS)))


def _iter_of_host(
    node: NodeState,
    host: str,
    report: InspectionReport,
    describe: Callable[[SiteFault, str], Wording],
) -> Iterator[Problem]:
    seen = set()
    for fault in report.faults:
        code = fault.code if fault.code in _CODES else ProblemCode.SITE_BROKEN
        is_one_site = code == ProblemCode.CHECK_AVOIDABLE and len(fault.services) == 1
        subject = f"{_clean(fault.services[0])}@{host}" if is_one_site else host
        if (code, subject) not in seen:
            seen.add((code, subject))
            # The primary passes its problems on, so its commands must name their host.
            action = _advise(fault, "" if node.role == "member" else host)
            yield build_problem(code, describe(fault, host), action, subject)


def _describe(fault: SiteFault, host: str) -> Wording:
    text = _clean(fault.detail)
    if len(fault.services) > 1:
        more = ", and more" if fault.is_cut else ""
        text += f" (this concerns {_clean(abbreviate_list(fault.services))}{more})"
    elif fault.services and fault.services[0] not in text:
        text = f"{_clean(fault.services[0])}: {text}"
    if fault.others:
        return on_host(host, Sentence(t"{text}; {Command('certmesh doctor')} there finds more"))
    return on_host(host, text)


def _describe_for_site(fault: SiteFault, host: str) -> Wording:
    """Leave out the service and its host, which the reader has just asked about."""
    text = _clean(fault.detail)
    if fault.others:
        return Sentence(t"{text}; to find more, {on_host(host, Command('certmesh doctor'))}")
    return text


def _advise(fault: SiteFault, host: str) -> Action:
    advice = _clean(fault.advice)
    if fault.command.partition(" ")[0] == "certmesh" and fault.command.isprintable():
        return build_action(fault.command, host, advice)
    return build_action(advice=advice) if advice else Action("certmesh doctor", host)


def _clean(text: str) -> str:
    return replace_unprintable(text, " ")
