"""Key holders agree on what is wrong, and a lasting problem alerts once."""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.display.health import describe_unknown_mesh
from broker.common.units import HOUR_S
from broker.server.monitoring.health import findings
from broker.server.monitoring.health.rules import ROUTINE_S
from broker.server.monitoring.notifications.logic import alerts
from broker.server.monitoring.shared_settings.feature_reports import report_features
from broker.wire.ids import Service
from broker.wire.monitoring.problems import PROBLEMS_MAX, Problem, ProblemCode
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import (
    let_time_pass,
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
)
from workers.console.site.headline import build_status_headline

pytestmark = pytest.mark.long
Faults = dict[str, list[Problem]]
DOWN = Problem(ProblemCode.PROCESS_DOWN, "process acme is FATAL", "acme")
RAISED, RESOLVED = "problem.raised", "problem.resolved"


@pytest.fixture
def mesh(home: Path) -> Iterator[InProcessMesh]:
    with mesh_with_notifications(home, "birch", "nas", backup={"every": "0s"}) as opened:
        opened.nominate_standby("birch")
        opened.run(6_000)
        yield opened


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    """The problems of each host's processes, which the in-process mesh does not run."""
    by_host: Faults = defaultdict(list)
    monkeypatch.setattr(
        findings, "_iter_process_warnings", lambda health, _at: by_host[health.node.host]
    )
    return by_host


def get_status(node: InProcessNode) -> StatusView:
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


def list_codes(node: InProcessNode) -> list[str]:
    return [problem.code for problem in get_status(node).problems]


def list_sent(mesh: InProcessMesh) -> list[tuple[str, str, str]]:
    """Return the sender, event and subject of each notification about a problem."""
    return [
        (host, event, subject)
        for host, node in mesh.nodes.items()
        for event, subject in list_notified_events(node)
        if event in {RAISED, RESOLVED}
    ]


def test_failing_backups_alert_once_across_a_restart(home: Path) -> None:
    with mesh_with_notifications(home, backup={"every": "1d"}) as mesh:
        atlas = mesh["atlas"]
        for _ in range(2):
            progress = atlas.broker.subsystems.backups.progress
            progress.not_before_ms = boottime_ms() + 24 * HOUR_S * 1000
            let_time_pass(mesh, 300)
            progress.failure = "no space"
            let_time_pass(mesh, 2 * HOUR_S)
            atlas.restart()
        [notice] = list_notifications(atlas)
        assert (notice.event, notice.subject) == (RAISED, "atlas")
        assert notice.hint == "certmesh backup create"
        assert "no space" in notice.detail
        as_stored_by_0_5 = msgspec.msgpack.encode(replace(notice, event="notify.test"))
        atlas.broker.ledger._connection.execute("UPDATE notices SET body = ?", (as_stored_by_0_5,))
        assert list_notifications(atlas) == [notice]


def test_default_events_compare_equal_to_those_of_an_older_key_holder(mesh: InProcessMesh) -> None:
    reports = report_features(mesh["atlas"].broker.subsystems.sharing, boottime_ms())
    assert [r.digests["notify.on"] for r in reports if r.feature == "notify"] == ["cd8cb19c"]


@pytest.mark.parametrize(
    ("host", "sender"), [("atlas", "atlas"), ("birch", "atlas"), ("nas", "nas")]
)
def test_flapping_process_alerts_once_and_recovers_once(
    mesh: InProcessMesh, faults: Faults, host: str, sender: str
) -> None:
    crashing = Problem(ProblemCode.PROCESS_CRASHING, "process acme keeps crashing", "acme")
    for found, lasts_s in (([DOWN], ROUTINE_S), ([], 60), ([crashing], ROUTINE_S)):
        faults[host] = found
        let_time_pass(mesh, 30)
        let_time_pass(mesh, lasts_s)
        assert list_sent(mesh) == [(sender, RAISED, host)]
    faults.clear()
    let_time_pass(mesh, 30)
    let_time_pass(mesh, ROUTINE_S)
    assert list_sent(mesh) == [(sender, RAISED, host), (sender, RESOLVED, host)]


def test_brief_problems_do_not_add_up_to_an_alert(mesh: InProcessMesh, faults: Faults) -> None:
    for found in ([DOWN], [], [DOWN]):
        faults["atlas"] = found
        let_time_pass(mesh, ROUTINE_S * 2 // 3)
    assert list_sent(mesh) == []


def test_symptom_does_not_alert_beside_its_cause(mesh: InProcessMesh, faults: Faults) -> None:
    mesh["birch"].down = True
    faults["atlas"] = [Problem(ProblemCode.PROCESS_ERROR, "failover: no route", "failover")]
    let_time_pass(mesh, 2 * HOUR_S)
    assert list_sent(mesh) == []


def test_new_primary_resolves_an_alert_only_when_its_node_reports(
    mesh: InProcessMesh, faults: Faults
) -> None:
    faults["atlas"] = [DOWN]
    let_time_pass(mesh, ROUTINE_S)
    mesh.run(3_000)
    stop_primary_and_await_failover(mesh)
    let_time_pass(mesh, ROUTINE_S)
    assert list_sent(mesh) == [("atlas", RAISED, "atlas")]
    faults.clear()
    mesh["atlas"].down = False
    mesh.run(8_000)
    let_time_pass(mesh, ROUTINE_S)
    assert list_sent(mesh) == [("atlas", RAISED, "atlas"), ("birch", RESOLVED, "atlas")]


@pytest.mark.parametrize(("host", "other"), [("atlas", "birch"), ("birch", "atlas")])
def test_key_holders_list_each_others_problems(
    mesh: InProcessMesh, faults: Faults, host: str, other: str
) -> None:
    faults[host] = [DOWN]
    mesh.run(3_000)
    assert list_codes(mesh[other]) == []
    mesh.run(6_000)
    [own], [shared] = get_status(mesh[host]).problems, get_status(mesh[other]).problems
    assert (shared.code, shared.node, shared.since) == (own.code, host, own.since)
    faults[host] = [Problem(DOWN.code, "x" * 2_000, str(n)) for n in range(2 * PROBLEMS_MAX)]
    mesh.run(9_000)
    assert list_codes(mesh[other]) == [DOWN.code] * PROBLEMS_MAX + ["status.truncated"]
    faults.clear()
    mesh.run(2_000)
    assert list_codes(mesh[host]) == list_codes(mesh[other]) == []


def test_standby_cannot_know_once_the_primary_stops_assessing(mesh: InProcessMesh) -> None:
    view = get_status(mesh["birch"])
    assert (view.scope, build_status_headline(view, 1_000).tone) == ("mesh", "good")
    mesh["atlas"].broker.subsystems.status.next_assessment_ms += 60_000
    mesh.run(6_000)
    view = get_status(mesh["birch"])
    assert (view.scope, build_status_headline(view, 1_000).tone) == ("node", "plain")
    assert describe_unknown_mesh(view)


@pytest.mark.parametrize("host", ["nas", "birch"])
def test_node_that_cannot_reach_the_primary_warns_and_alerts(
    mesh: InProcessMesh, host: str
) -> None:
    mesh.partition(host, "atlas")
    mesh.run(15_000)
    assert "primary.unreachable" in list_codes(mesh[host])
    let_time_pass(mesh, 30)
    let_time_pass(mesh, ROUTINE_S)
    mesh.cuts.clear()
    let_time_pass(mesh, 30)
    assert list_codes(mesh[host]) == []
    let_time_pass(mesh, ROUTINE_S)
    assert list_sent(mesh) == [(host, RAISED, host), (host, RESOLVED, host)]


@pytest.mark.parametrize(("offline", "alerted"), [("nas", ["nas"]), ("birch", ["birch", "nas"])])
def test_offline_host_explains_only_its_own_missing_revocation(
    mesh: InProcessMesh, faults: Faults, offline: str, alerted: list[str]
) -> None:
    faults["atlas"] = [
        Problem(ProblemCode.MEMBER_OFFLINE, "offline", offline),
        Problem(ProblemCode.REVOCATION_UNENFORCED, "not confirmed", "nas"),
    ]
    let_time_pass(mesh, 30)
    let_time_pass(mesh, ROUTINE_S)
    let_time_pass(mesh, 120)
    rows = mesh["atlas"].broker.ledger.list_alerts_by_subject_prefix(alerts.PROBLEM_PREFIX)
    assert sorted(row.host for row in rows) == alerted
