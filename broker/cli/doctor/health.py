"""Show the broker's list of problems, so that `doctor` never passes while `status` warns."""

from collections.abc import Iterator

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.display import health
from broker.wire.problems import ProblemCode

NAME = "health"
CHECK_BY_CODE: dict[str, str] = {
    ProblemCode.CA_EXPIRED: "ca",
    ProblemCode.CA_EXPIRING: "ca",
    ProblemCode.CA_LOCKED: "ca",
    ProblemCode.CERTIFICATE_EXPIRED: "certificate",
    ProblemCode.CERTIFICATE_MISSING: "certificate",
    ProblemCode.CERTIFICATE_UNUSABLE: "certificate",
    ProblemCode.CLOCK_SKEWED: "clock",
    ProblemCode.MEMBER_OFFLINE: "deployments",
    ProblemCode.NODE_REMOVED: "mesh",
    ProblemCode.PROCESS_DOWN: "processes",
    ProblemCode.STANDBY_NOT_READY: "standby",
}
"""The problems that another check also looks for."""


def check_health(node: DoctorContext) -> Iterator[Finding]:
    """Yield each problem, unless its own check has reported it or was skipped."""
    view = node.status
    if view is None or view.node.mesh is None:
        return  # other checks report that
    problems = health.collect_health_problems(
        view, node.settings.failover.tick.ms, node.format_command
    )
    of_deployments = {
        e.warning for e in view.deployments if e.kind != "host" or e.host != view.node.host
    }
    for problem in problems:
        check = "deployments" if problem.text in of_deployments else CHECK_BY_CODE.get(problem.code)
        if problem.node or check not in node.settled_checks:
            detail = problem.text.removesuffix(f": {problem.remedy}")
            hint = "" if problem.remedy == "certmesh doctor" else problem.remedy
            yield Finding(NAME, "fail" if problem.severity == "error" else "warn", detail, hint)
    if caveat := health.describe_unknown_mesh(view):
        yield Finding(NAME, "skip", caveat)
    elif not problems:
        yield Finding(NAME, "ok", "the broker reports no problem")
