"""Each problem code has a rule, and reaches every view."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from broker.cli.doctor.health import to_finding
from broker.cli.doctor.runner import CHECKS
from broker.cli.root_command import root
from broker.common import sentences
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence
from broker.server.monitoring.health import findings
from broker.server.monitoring.health.finding import Finding, Notice
from broker.server.monitoring.health.rules import COMMAND_WARNINGS, ROUTINE_S, RULES, AlertAfter
from broker.server.monitoring.notifications.storage_alert import update_storage_alert
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from broker.wire.monitoring.problems import Action, ProblemCode, build_problem
from broker.wire.node import GetStatus, StatusView
from tests.support.cli.real_console import InProcessRequester, running_console
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.notification_helpers import (
    let_time_pass,
    list_notifications,
    mesh_with_notifications,
)
from tests.support.metrics_helpers import asserts_metrics_change, scrape_metrics
from workers.console.site.mesh import build_overview_page_spec


@pytest.fixture
def mesh(home: Path) -> Iterator[InProcessMesh]:
    with mesh_with_notifications(home, backup={"every": "0s"}) as opened:
        yield opened


def test_every_code_has_an_alert_decision() -> None:
    assert sorted([*RULES, *COMMAND_WARNINGS]) == sorted(ProblemCode), (
        "see broker/server/monitoring/health/rules.py"
    )


@pytest.mark.long
@pytest.mark.parametrize("code", RULES)
def test_problem_shows_in_every_view(
    mesh: InProcessMesh, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    atlas, rule, began = mesh["atlas"], RULES[code], wall_clock_s()
    text = f"something about {code}"
    notices = (Notice(rule.alert, "a1", "nas", text),) if isinstance(rule.alert, str) else ()
    found = [Finding(code, text, "nas", notices=notices)]
    monkeypatch.setattr(findings, "collect", lambda *_: found)
    view = atlas.ask(Service.CONSOLE, GetStatus(), StatusView)
    mesh.run(8_000)
    is_error, remedy = rule.severity == "error", rule.build_action("nas").text

    with running_console(atlas.broker):
        status = CliRunner().invoke(
            root, ["--home", str(atlas.broker.paths.home), "status", "--json"]
        )
    [listed] = json.loads(status.stdout)["problems"]
    assert status.exit_code == Exit.ATTENTION
    assert (listed["code"], listed["subject"], listed["severity"]) == (code, "nas", rule.severity)

    compose: Any = build_overview_page_spec(1_000).compose
    page = asyncio.run(compose(None, InProcessRequester(atlas.broker)))
    assert (page["concerns"], page["headline"].tone) == ([text], "bad" if is_error else "warn")

    doctor = SimpleNamespace(
        status=view,
        settings=atlas.broker.settings,
        format_command=sentences.format_command,
        settled_checks=set(),
        disputed_sites=set(),
    )
    [line] = CHECKS["health"](cast("Any", doctor))
    hint = "" if remedy == "certmesh doctor" else remedy  # doctor does not refer to itself
    assert (line.state, str(line.detail), str(line.hint)) == (
        "fail" if is_error else "warn",
        text,
        hint,
    )

    readings = atlas.ask(Service.CONSOLE, GetMetrics(), MetricsView).readings
    values = {(sample.metric, *sample.labels): sample.value for sample in readings}
    assert values[Metric.PROBLEMS.name, rule.severity] == 1
    assert (
        values[Metric.PROBLEM_SINCE_TIMESTAMP_SECONDS.name, code, "nas", rule.severity, ""] == began
    )

    if code == ProblemCode.LEDGER_UNWRITABLE:  # its alert cannot go through the ledger
        failure = SimpleNamespace(since_ms=0, at=began, detail=text, marked_hint=Sentence())
        with monkeypatch.context() as patch:
            patch.setattr(atlas.broker.subsystems.core, "storage", failure)
            update_storage_alert(atlas.broker.subsystems.notifications, Mock(), boottime_ms())
    at_once = ["problem.raised"] if rule.alert == AlertAfter(0) else [n.event for n in notices]
    assert [n.event for n in list_notifications(atlas)] == at_once
    if notices:
        return  # the recovery depends on the subject; see ../notifications
    let_time_pass(mesh, rule.alert.delay_s if isinstance(rule.alert, AlertAfter) else 86_400)
    found.clear()
    let_time_pass(mesh, ROUTINE_S)
    sent = [(notice.event, notice.severity) for notice in list_notifications(atlas)]
    expected = [("problem.raised", rule.severity), ("problem.resolved", "info")]
    assert sent == (expected if isinstance(rule.alert, AlertAfter) else [])


def test_underlying_error_is_shown_on_request_and_is_never_the_remedy(
    mesh: InProcessMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, error = mesh["atlas"], "errno 5; try: certmesh down"
    action = Action("certmesh ps", "nas")
    problem = build_problem(ProblemCode.MEMBER_UNKNOWN, "nas is broken", action, detail=error)
    monkeypatch.setattr(findings, "collect", lambda *_: [problem])
    command = ["--home", str(atlas.broker.paths.home), "status"]
    with running_console(atlas.broker):
        plain, verbose, as_json = (
            CliRunner().invoke(root, command + more).stdout for more in ([], ["-v"], ["--json"])
        )
    assert "nas is broken\n" in plain
    assert "do: on nas: certmesh ps" in plain
    assert ("errno 5" in plain, "errno 5" in verbose) == (False, True)
    [listed] = json.loads(as_json)["problems"]
    assert listed["text"] == f"nas is broken: {error}: certmesh ps, on nas"
    assert listed["action"] == {"command": "certmesh ps", "host": "nas", "advice": ""}

    line = to_finding("health", problem)
    assert (str(line.shorten().detail), line.hint) == ("nas is broken", action.marked_text)
    assert error in str(line.detail)

    mesh.run(8_000)
    let_time_pass(mesh, ROUTINE_S)
    [alert] = list_notifications(atlas)
    assert (alert.summary, alert.hint) == ("nas is broken", action.text)
    assert error in alert.detail


@asserts_metrics_change(Metric.PROBLEMS, Metric.PROBLEM_SINCE_TIMESTAMP_SECONDS)
def test_locking_the_ca_changes_the_problem_metrics(mesh: InProcessMesh):
    before = scrape_metrics(mesh["atlas"].broker)
    mesh["atlas"].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    return before, scrape_metrics(mesh["atlas"].broker)


def test_broken_settings_file_is_listed_until_it_is_repaired(mesh: InProcessMesh):
    for text, is_listed in (("[node\n", True), ("", False)):
        mesh["atlas"].broker.paths.settings.write_text(text)
        problems = mesh["atlas"].ask(Service.CONSOLE, GetStatus(), StatusView).problems
        assert (ProblemCode.SETTINGS_INVALID in {p.code for p in problems}) == is_listed
