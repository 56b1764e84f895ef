"""Report the lists in proxies' check URLs that now admit somebody else."""

from collections.abc import Iterator

from broker.common.sentences import Command, on_host
from broker.common.text import abbreviate_list
from broker.server.engine.core.caller import Moment
from broker.server.holders.revocation_publishing import site_checks
from broker.server.monitoring.health.state import HealthState
from broker.wire.monitoring.problems import Problem, ProblemCode, build_action, build_problem


def iter_problems(health: HealthState, at: Moment) -> Iterator[Problem]:
    """Yield one problem for each host. It names no person, because `read` may not see owners."""
    for member_id, labels in _collect_labels(health, at).items():
        member = health.ledger.member(member_id)
        if member is None or member.state != "active":
            continue
        if passed := health.passed_labels.select(health.ledger, labels):
            convert = Command(
                "certmesh trust check --managed --for PROXY --site NAME --backend PORT"
            )
            action = build_action(
                advice=t"take the name out of that URL, and reload the proxy; or, to admit its "
                t"present owner, print the site with a list {on_host(member.host, convert)}"
            )
            text = (
                f"a proxy's check URL on {member.host} admits {abbreviate_list(passed)}, which "
                "had another owner before"
            )
            yield build_problem(ProblemCode.CHECK_LABEL_REUSED, text, action, member.host)


def _collect_labels(health: HealthState, at: Moment) -> dict[str, tuple[str, ...]]:
    node = health.node
    rows = ((member_id, node.presence.get(member_id)) for member_id in node.presence.ids())
    reports = {member_id: row.site_checks for member_id, row in rows if row and row.site_checks}
    if node.membership is not None:
        reports.pop(node.membership.member_id, None)  # from its time as a standby
        if own := site_checks.get_own_report(health.roster.publishing, at.now_ms):
            reports[node.membership.member_id] = own
    return {member_id: report.labels for member_id, report in reports.items() if report.labels}
