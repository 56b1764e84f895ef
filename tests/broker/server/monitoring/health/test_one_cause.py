"""A dead CA and a distrusted clock are each listed as one problem, with a remedy that helps."""

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import ClockSkewError, NotAMemberError, StorageError
from broker.common.units import DAY_S
from broker.server.monitoring.health.rules import ROUTINE_S
from broker.wire.base import Reply
from broker.wire.certificates.deployments import DeploymentReport, ListDeployments
from broker.wire.certificates.guests import (
    AuthorizeServiceCertificate,
    IssueGuestCertificate,
    IssueServiceCertificate,
)
from broker.wire.cluster.failover_probes import KeyHolderProbe
from broker.wire.hosts.roster import ListMembers
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.liveness import WorkerHeartbeat
from tests.support.mesh.failover_helpers import get_role_report
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.notification_helpers import (
    let_time_pass,
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
)
from workers.console.site.headline import build_status_headline

pytestmark = pytest.mark.long
REFUSED = "atlas: refused the connection"


@pytest.fixture
def mesh(home):
    with mesh_with_notifications(home, "birch", backup={"every": "0s"}) as opened:
        opened.run(6_000)
        yield opened


def get_status(node):
    """The in-process workers send no heartbeats of their own, so the broker finds them dead."""
    view = node.ask(Service.CONSOLE, GetStatus(), StatusView)
    problems = tuple(p for p in view.problems if p.code != "process.unresponsive")
    return replace(view, problems=problems)


def list_codes(node):
    return sorted(problem.code for problem in get_status(node).problems)


def fail_workers(node, *services, error=REFUSED):
    for service in services:
        node.ask(service, WorkerHeartbeat(1, 60_000, last_error=error), Reply)


def report(node, *reports):
    node.deployments = reports
    node.report_own_certificate()


def deploy_wiki(mesh):
    grant = AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), None, "birch", "ann")
    mesh["atlas"].ask(Service.CONSOLE, grant, Reply)
    request = IssueServiceCertificate(label="wiki", csr=make_csr("wiki"), peer=mesh["birch"].peer)
    issued = mesh["atlas"].ask(Service.GATEWAY, request, Reply).issued
    entry = DeploymentReport("wiki", "installed", serial=issued.serial, not_after=issued.not_after)
    report(mesh["birch"], entry)
    mesh.run(6_000)
    return entry


@pytest.mark.parametrize("dead_ms", [3_000, 120_000])
def test_dead_ca_is_one_warning_that_advises_the_rebuild(mesh, dead_ms):
    birch = mesh["birch"]
    mesh["atlas"].down = True
    mesh.run(dead_ms)
    fail_workers(birch, Service.HEARTBEAT, Service.ROSTER_SYNC)
    [problem] = get_status(birch).problems
    assert (problem.code, problem.detail) == ("primary.unreachable", REFUSED)
    assert "backup" in problem.action.advice
    assert "discovery.peers" in problem.action.command


def test_no_rebuild_is_advised_while_there_is_a_standby(mesh):
    nas = mesh.join("nas", 9)
    mesh.nominate_standby("birch")
    mesh.run(6_000)
    mesh.partition("nas", "atlas")
    mesh.run(20_000)
    [problem] = get_status(nas).problems
    assert (problem.code, "backup" in problem.text) == ("primary.unreachable", False)


def test_dead_ca_stands_for_missed_renewals_but_not_for_other_faults(mesh):
    birch = mesh["birch"]
    wiki = replace(deploy_wiki(mesh), step="issue", detail=REFUSED, verdict="failed")
    mesh["atlas"].down = True
    mesh.run(20_000)
    report(birch, wiki, DeploymentReport("new", "unknown", "issue", REFUSED, verdict="waiting"))
    fail_workers(birch, Service.HEARTBEAT, Service.ROSTER_SYNC, Service.RENEWAL)
    [problem] = get_status(birch).problems
    assert problem.code == "primary.unreachable"
    assert "service wiki" in problem.summary
    report(
        birch,
        replace(wiki, label="old", not_after=wall_clock_s() - 1),
        replace(wiki, state="failed", step="reload"),
        DeploymentReport("denied", "unknown", "issue", "denied", verdict="failed"),
    )
    fail_workers(birch, Service.FAILOVER)
    problems = [p for p in get_status(birch).problems if p.subject != Service.RENEWAL]
    assert sorted(problem.code for problem in problems) == [
        "primary.unreachable",
        "process.error",
        "service.expired",
        "service.failed",
        "service.failed",
    ]


def jump_clock_of_primary(mesh, days):
    """The nodes share one clock, and TLS would reject the member, so it is switched off."""
    mesh["birch"].down = True
    mesh.clock.jump_s = days * DAY_S
    mesh.run(2_000)


@pytest.mark.parametrize("days", [400, 4_000, -365])
def test_ca_with_distrusted_clock_reports_only_the_clock(mesh, days):
    atlas = mesh["atlas"]
    deploy_wiki(mesh)
    phone = IssueGuestCertificate("phone", make_csr("phone"), (), "client", operator="ann")
    atlas.ask(Service.CONSOLE, phone, Reply)
    before = len(list_notifications(atlas))
    jump_clock_of_primary(mesh, days)
    let_time_pass(mesh, 30)
    let_time_pass(mesh, ROUTINE_S)
    view = get_status(atlas)
    assert list_codes(atlas) == ["clock.skewed"]
    assert "expired" not in build_status_headline(view, 1_000).text
    assert view.devices.ends_at > view.now
    members = (*view.members, *atlas.ask(Service.CONSOLE, ListMembers(), Reply).members)
    assert not any("expired" in (member.state, member.delivery) for member in members)
    listed = atlas.ask(Service.CONSOLE, ListDeployments(), Reply).deployments
    assert not any(entry.state == "expired" for entry in (*view.deployments, *listed))
    alerts = [n for n in list_notifications(atlas)[before:] if "process" not in n.summary]
    assert [(n.event, "clock" in n.summary) for n in alerts] == [("problem.raised", True)]


def test_distrusted_clock_hides_no_other_fault_and_ends_no_alert(mesh):
    atlas = mesh["atlas"]
    deploy_wiki(mesh)
    mesh["birch"].down = True
    let_time_pass(mesh, 30)
    let_time_pass(mesh, ROUTINE_S)
    phone = IssueGuestCertificate("phone", make_csr("phone"), (), "client", 3_600, operator="ann")
    atlas.ask(Service.CONSOLE, phone, Reply)
    let_time_pass(mesh, 3_500)
    assert ("guest.expiring", "phone") in list_notified_events(atlas)
    atlas.broker.paths.ca_unlock_secret_file.write_bytes(b"")
    jump_clock_of_primary(mesh, 400)
    assert list_codes(atlas) == ["ca.credential_unusable", "clock.skewed"]
    assert atlas.broker.ledger.list_alerts(("guest.expiring",))


def test_member_does_not_take_a_wrong_clock_of_the_ca_for_its_removal(mesh, monkeypatch):
    birch = mesh["birch"]
    send = mesh._send_request_to_peer

    def send_to_fast_clock(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(mesh.clock, "jump_s", 400 * DAY_S)
            return send(*arguments)

    monkeypatch.setattr(mesh, "_send_request_to_peer", send_to_fast_clock)
    mesh.send_heartbeats(birch)
    assert (get_status(birch).node.put_out, list_codes(birch)) == ("", [])


def test_key_holder_is_rejected_as_expired_only_by_a_trusted_clock(mesh):
    mesh.nominate_standby("birch")
    mesh.run(6_000)
    probe = KeyHolderProbe(peer=mesh["birch"].peer, claim=get_role_report(mesh, "birch"))
    expired = replace(probe, peer=replace(probe.peer, not_after=wall_clock_s() - 1))
    with pytest.raises(NotAMemberError):
        mesh["atlas"].ask(Service.GATEWAY, expired, Reply)
    mesh.clock.jump_s = 400 * DAY_S
    with pytest.raises(ClockSkewError):
        mesh["atlas"].ask(Service.GATEWAY, probe, Reply)


def test_unreadable_ledger_is_not_repeated_for_each_worker(mesh, monkeypatch):
    def fail(*_arguments):
        raise StorageError("disk I/O error")

    atlas = mesh["atlas"]
    fail_workers(atlas, Service.NOTIFY)
    assert "process.error" in {one.code for one in get_status(atlas).problems}
    for method in ("_fetch_one", "_fetch_all"):
        monkeypatch.setattr(type(atlas.broker.ledger), method, fail)
    assert [one.code for one in get_status(atlas).problems] == ["ledger.unwritable"]


def test_commands_in_a_reported_failure_are_marked(mesh):
    birch = mesh["birch"]
    birch.broker.subsystems.renewal.own_failure = "no route (certmesh peers)"
    fail_workers(birch, Service.NOTIFY, error="no secret; repeat certmesh notify add")
    details = {one.code: one.marked_detail for one in get_status(birch).problems}
    for code in ("certificate.renewal_failing", "process.error"):
        assert len(details[code].commands) == 1, code
