"""The broker starts the announcer only when it is needed, and judges what it reports."""

import msgspec
import pytest

from broker.common.display.name_resolution import list_reported
from broker.server.monitoring.health.local_names import REPORT_BYTES_MAX, SILENCE_MS
from broker.server.monitoring.health.rules import ROUTINE_S
from broker.wire.certificates.deployments import DeploymentsView, ListDeployments
from broker.wire.certificates.local_names import (
    NAMES_MAX,
    AnnouncedName,
    AnnouncePermission,
    ReportLocalNames,
)
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    HeartbeatPlan,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.ids import Service
from broker.wire.processes.watchdog import OverdueProcessesView, ReportProcesses
from tests.support.mesh.deployment_reports import get_status, issue, report
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.notification_helpers import (
    let_time_pass,
    list_notifications,
    mesh_with_notifications,
    run_notification_checks,
)

pytestmark = pytest.mark.long
NAME, OTHER = "wiki.local", "192.0.2.60"


@pytest.fixture
def mesh(home):
    with mesh_with_notifications(home, "birch", "nas") as opened:
        opened["nas"].local_names = (NAME,)
        report(opened, issue(opened))
        yield opened


def announce(mesh, state, host="nas", *, is_stranger=False):
    request = ReportLocalNames((AnnouncedName("wiki", NAME, state, OTHER, is_stranger),))
    reply = mesh[host].ask(Service.ANNOUNCER, request, AnnouncePermission)
    run_notification_checks(mesh)
    return reply


def get_demand(node):
    view = node.ask(Service.WATCHDOG, ReportProcesses(()), OverdueProcessesView)
    return "announcer" in view.needed, "announcer" in view.unneeded


def list_taken(node):
    return [one for one in get_status(node).problems if one.code == "name.conflict"]


def look_up(mesh):
    view = mesh["atlas"].ask(Service.CONSOLE, ListDeployments("nas"), DeploymentsView)
    (entry,) = (one for one in view.deployments if one.kind == "service")
    return list_reported(entry, (NAME,))[0].state


def test_announcer_is_needed_only_while_there_is_a_name(mesh):
    nas = mesh["nas"]
    assert (get_demand(mesh["atlas"]), get_demand(nas)) == ((False, False), (True, False))
    announce(mesh, "taken")
    nas.local_names = ()
    nas.report_own_certificate()
    assert get_demand(nas) == (False, True)
    mesh.run(30_000)
    assert list_taken(mesh["atlas"]) == []


def test_announcer_is_not_needed_without_mdns(home):
    with mesh_with_notifications(home, "birch", discovery={"mdns": False}) as mesh:
        mesh["atlas"].local_names = (NAME,)
        mesh["atlas"].report_own_certificate()
        assert get_demand(mesh["atlas"]) == (False, False)


def test_revoked_host_gives_up_its_names(mesh):
    assert not announce(mesh, "announced").is_revoked
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("nas", operator="ann"), RevocationAnswer)
    mesh.run(30_000)
    assert (announce(mesh, "announced").is_revoked, get_demand(mesh["nas"])) == (
        True,
        (False, True),
    )


def test_good_news_about_a_name_expires(mesh):
    assert look_up(mesh) == "unknown"
    announce(mesh, "announced")
    assert look_up(mesh) == "resolves"
    mesh.run(SILENCE_MS + 20_000)
    assert look_up(mesh) == "unknown"
    announce(mesh, "announced")
    mesh["nas"].down = True
    let_time_pass(mesh, ROUTINE_S)
    assert look_up(mesh) == "unknown"


def test_taken_name_is_one_problem_with_one_alert_and_a_recovery(mesh):
    def list_events():
        notices = list_notifications(mesh["atlas"])
        return [one.event for one in notices if NAME in one.summary + one.detail]

    announce(mesh, "taken")
    announce(mesh, "taken", "birch")
    (problem,) = list_taken(mesh["atlas"])
    assert (problem.subject, OTHER in problem.text, look_up(mesh)) == (NAME, True, "elsewhere")
    assert list_events() == []
    let_time_pass(mesh, ROUTINE_S)
    assert list_events() == ["problem.raised"]
    announce(mesh, "announced")
    assert list_taken(mesh["atlas"]) == []
    let_time_pass(mesh, ROUTINE_S)
    assert list_events() == ["problem.raised", "problem.resolved"]


def test_name_that_another_host_of_the_mesh_announces_is_no_problem(mesh):
    mesh["atlas"].local_names = (NAME,)
    mesh["atlas"].report_own_certificate()
    announce(mesh, "announced", "atlas")
    announce(mesh, "taken")
    assert list_taken(mesh["atlas"]) == []


def test_member_lists_only_a_name_that_no_certmesh_host_can_have(mesh):
    announce(mesh, "taken")
    assert list_taken(mesh["nas"]) == []
    announce(mesh, "taken", is_stranger=True)
    assert len(list_taken(mesh["nas"])) == len(list_taken(mesh["atlas"])) == 1


def test_taken_name_is_still_a_problem_after_a_failover(mesh):
    mesh.nominate_standby("birch")
    announce(mesh, "taken")
    stop_primary_and_await_failover(mesh)
    assert len(list_taken(mesh["birch"])) == 1


def test_most_names_fit_in_a_heartbeat_with_the_taken_one_first(mesh):
    names = [AnnouncedName("s" * 63, f"{n:063}.local", "announced") for n in range(NAMES_MAX - 1)]
    taken = AnnouncedName("wiki", NAME, "taken", OTHER)
    mesh["nas"].ask(Service.ANNOUNCER, ReportLocalNames((*names, taken)), AnnouncePermission)
    mesh["nas"].broker.subsystems.node.deployments.held_by["atlas"] = "old"
    sent = mesh["nas"].ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan).deployments.host
    assert sent.local_names[0] == taken
    assert len(msgspec.json.encode(sent.local_names)) <= REPORT_BYTES_MAX


def test_name_that_was_already_taken_advises_the_command_that_asks_again(mesh):
    yielded = AnnouncedName("wiki", NAME, "taken", OTHER, is_stranger=True, is_yielded=True)
    mesh["nas"].ask(Service.ANNOUNCER, ReportLocalNames((yielded,)), AnnouncePermission)
    run_notification_checks(mesh)
    for host in ("atlas", "nas"):
        (problem,) = list_taken(mesh[host])
        assert problem.action.command == "certmesh cert edit wiki"
