"""There is no alert unless somebody must act, and one cause is one problem."""

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.units import DAY_S
from broker.server.monitoring.health.rules import ROUTINE_S
from broker.wire.base import Reply
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.certificates.guests import AuthorizeServiceCertificate, IssueServiceCertificate
from broker.wire.cluster.failover import PromoteNode, StepDown
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import PolicyChanged
from broker.wire.monitoring.problems import Problem, ProblemCode
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.notification_helpers import (
    let_time_pass,
    list_notifications,
    mesh_with_notifications,
    record_renewal_failure,
    renew_members,
)

pytestmark = pytest.mark.long


@pytest.fixture
def mesh(home, monkeypatch):
    monkeypatch.setattr(
        "broker.server.monitoring.health.findings._iter_process_warnings", lambda *_: ()
    )
    settings = {"backup": {"every": "0s"}, "health": {"grace": "40s"}}
    with mesh_with_notifications(home, "birch", **settings) as opened:
        set_policy(opened, expired_grace_s=365 * DAY_S, outage_budget_s=DAY_S)
        yield opened


def set_policy(mesh, **changes):
    ledger = mesh["atlas"].broker.ledger
    fact = PolicyChanged(replace(ledger.mesh().policy, **changes), tuple(changes))
    ledger.begin()
    ledger.append(fact, actor="ann", now=wall_clock_s())
    ledger.commit()


def deploy(mesh, host, use=None):
    """Deploy a ten-day certificate."""
    grant = AuthorizeServiceCertificate("wiki", ("wiki.home.arpa",), use, host, "ann")
    mesh["atlas"].ask(Service.CONSOLE, replace(grant, lifetime_s=10 * DAY_S), Reply)
    request = IssueServiceCertificate(label="wiki", csr=make_csr("wiki"), peer=mesh[host].peer)
    issued = mesh["atlas"].ask(Service.GATEWAY, request, Reply).issued
    entry = DeploymentReport("wiki", "installed", serial=issued.serial, not_after=issued.not_after)
    report(mesh, host, entry)
    return entry


def report(mesh, host, *entries):
    mesh[host].deployments = entries
    mesh[host].report_own_certificate()
    mesh.run(6_000)


def switch_off(mesh, host, seconds):
    mesh[host].down = True
    mesh.run(20_000)
    let_time_pass(mesh, seconds)


def get_status(node):
    return node.ask(Service.CONSOLE, GetStatus(), StatusView)


def list_events(node):
    return [notice.event for notice in list_notifications(node)]


def test_removed_service_expires_quietly(mesh):
    deploy(mesh, "birch")
    report(mesh, "birch")
    let_time_pass(mesh, 11 * DAY_S)
    assert (get_status(mesh["atlas"]).problems, list_events(mesh["atlas"])) == ((), [])


def test_client_certificate_of_a_laptop_alerts_only_if_it_stays_expired_after_its_return(mesh):
    atlas = mesh["atlas"]
    deploy(mesh, "birch", "client")
    switch_off(mesh, "birch", 11 * DAY_S)
    assert get_status(atlas).problems == ()
    mesh["birch"].down = False
    mesh.run(20_000)
    assert list_events(atlas) == []
    mesh.run(30_000)
    assert "member.expired" in list_events(atlas)


def test_absent_laptop_counts_toward_the_budget_only_if_it_could_not_renew(mesh):
    switch_off(mesh, "birch", 22 * DAY_S)
    renew_members(mesh, "atlas")
    let_time_pass(mesh, 9 * DAY_S)
    assert get_status(mesh["atlas"]).outage.weakest == "atlas"
    set_policy(mesh, expired_grace_s=60)
    assert get_status(mesh["atlas"]).outage.weakest == "birch"


def test_absent_laptop_need_not_confirm_a_revocation(mesh):
    mesh.join("pi", 9)
    mesh.run(8_000)
    mesh["birch"].down = mesh["pi"].down = True
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("pi", "stolen", "ann"), Reply)
    let_time_pass(mesh, ROUTINE_S)
    assert get_status(mesh["atlas"]).problems == ()


def test_overdue_service_has_time_to_renew_after_a_boot(mesh):
    atlas, entry = mesh["atlas"], deploy(mesh, "atlas")
    mesh.clock.advance(9 * DAY_S * 1000)
    atlas.restart()
    report(mesh, "atlas", replace(entry, step="issue", detail="there is no primary"))
    mesh.run(20_000)
    assert list_events(atlas) == []
    let_time_pass(mesh, ROUTINE_S)
    assert "renewal.failed" in list_events(atlas)


def test_expired_service_may_fail_its_probe_while_it_renews_after_a_boot(mesh):
    atlas, entry = mesh["atlas"], deploy(mesh, "atlas")
    mesh.clock.advance(11 * DAY_S * 1000)
    atlas.restart()
    report(mesh, "atlas", replace(entry, state="stale", step="probe", detail="it expired"))
    mesh.run(28_000)
    assert list_events(atlas) == []
    let_time_pass(mesh, ROUTINE_S)
    assert "served.mismatch" in list_events(atlas)


@pytest.mark.parametrize(("lost", "left"), [("birch", "atlas"), ("atlas", "birch")])
def test_loss_of_half_a_pair_is_one_problem_and_one_alert(mesh, lost, left):
    mesh.nominate_standby("birch")
    deploy(mesh, lost)
    switch_off(mesh, lost, 2 * ROUTINE_S)
    mesh.run(20_000)
    [problem] = get_status(mesh[left]).problems
    assert (problem.code, problem.remedy) == ("primary.restricted", "certmesh standby promote")
    mesh[left].ask(Service.CONSOLE, PromoteNode("ann"), Reply)
    let_time_pass(mesh, 2 * ROUTINE_S)
    [problem] = get_status(mesh[left]).problems
    assert (problem.code, "wiki" in problem.text) == ("standby.not_ready", True)
    [alert] = (n for n in list_notifications(mesh[left]) if n.event != "failover.promoted")
    assert "wiki" in alert.detail
    assert "standby promote" in alert.detail


def test_services_of_a_standby_alert_although_another_standby_is_ready(mesh):
    mesh.join("pi", 9)
    for host in ("birch", "pi"):
        mesh.nominate_standby(host)
    deploy(mesh, "birch")
    switch_off(mesh, "birch", ROUTINE_S)
    assert [p.code for p in get_status(mesh["atlas"]).problems] == ["standby.not_ready"]
    assert list_events(mesh["atlas"]) == ["problem.raised"]


def test_blocked_takeover_is_one_problem_whose_remedy_works(mesh, monkeypatch):
    birch = mesh["birch"]
    mesh.join("pi", 9)
    mesh.nominate_standby("birch")
    mesh.run(8_000)
    mesh["atlas"].down = mesh["pi"].down = True
    mesh.run(30_000)
    errors = [Problem(ProblemCode.PROCESS_ERROR, "atlas: timed out", "roster-sync")]
    monkeypatch.setattr(
        "broker.server.monitoring.health.findings._iter_process_warnings", lambda *_: errors
    )
    [problem] = get_status(birch).problems
    assert (problem.code, problem.remedy) == ("primary.silent", "certmesh standby promote")
    birch.ask(Service.CONSOLE, PromoteNode("ann"), Reply)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(birch))


@pytest.mark.parametrize(
    ("role", "grace_s", "advice"),
    [("member", 0, "expired_grace="), ("standby", 365 * DAY_S, "start birch")],
)
def test_expired_host_is_one_problem_and_one_alert_with_its_remedy(mesh, role, grace_s, advice):
    atlas = mesh["atlas"]
    set_policy(mesh, expired_grace_s=grace_s)
    if role == "standby":
        mesh.nominate_standby("birch")
    deploy(mesh, "birch")
    switch_off(mesh, "birch", 60)
    if role == "standby":
        atlas.ask(Service.CONSOLE, PromoteNode("ann"), Reply)
    let_time_pass(mesh, 21 * DAY_S)
    renew_members(mesh, "atlas")
    assert len(get_status(atlas).problems) == 1
    sent = len(list_events(atlas))
    let_time_pass(mesh, 10 * DAY_S)
    let_time_pass(mesh, ROUTINE_S)
    [problem], [alert] = get_status(atlas).problems, list_notifications(atlas)[sent:]
    assert problem.code == alert.event == "member.expired"
    assert advice in problem.remedy
    assert alert.hint == problem.remedy


def test_offline_host_stands_for_its_expired_service_on_both_key_holders(mesh):
    mesh.join("pi", 9)
    mesh.nominate_standby("pi")
    deploy(mesh, "birch")
    switch_off(mesh, "birch", 11 * DAY_S)
    mesh.run(10_000)
    for host in ("atlas", "pi"):
        [problem] = get_status(mesh[host]).problems
        assert (problem.code, problem.severity) == ("member.offline", "error")
    assert list_events(mesh["atlas"]) == ["problem.raised"]


def test_expired_service_is_not_also_alerted_as_a_device(mesh):
    deploy(mesh, "atlas")
    let_time_pass(mesh, 11 * DAY_S)
    assert list_events(mesh["atlas"]) == ["member.expired"]


def test_removed_service_is_not_the_next_expiry(mesh):
    entry = deploy(mesh, "birch")
    assert get_status(mesh["atlas"]).guests.ends_at == entry.not_after
    report(mesh, "birch")
    assert get_status(mesh["atlas"]).guests.ends_at is None


def test_stopped_standby_is_not_listed_online(mesh):
    mesh.nominate_standby("birch")
    mesh["birch"].ask(Service.WATCHDOG, StepDown("pool stop", closing=True), Reply)
    mesh.probe(mesh["birch"])
    assert {m.host: m.state for m in get_status(mesh["atlas"]).members}["birch"] == "away"


def test_absent_host_is_not_online_after_a_start(mesh):
    mesh.run(8_000)
    switch_off(mesh, "birch", 100)
    mesh["atlas"].restart()
    assert {m.host: m.state for m in get_status(mesh["atlas"]).members}["birch"] == "away"


def test_absent_server_with_only_a_hook_must_confirm_a_revocation(mesh):
    mesh["birch"].broker.paths.settings.write_text(
        '[[hook]]\nname = "web"\ncommand = ["/bin/true"]\n'
    )
    mesh.join("pi", 9)
    report(mesh, "birch")
    mesh["birch"].down = mesh["pi"].down = True
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("pi", "stolen", "ann"), Reply)
    let_time_pass(mesh, ROUTINE_S)
    assert "revocation.unenforced" in [p.code for p in get_status(mesh["atlas"]).problems]


def test_reworded_redundancy_alert_still_covers_the_absence(mesh, monkeypatch):
    mesh.nominate_standby("birch")
    deploy(mesh, "birch")
    switch_off(mesh, "birch", ROUTINE_S)
    monkeypatch.setattr(
        "broker.server.monitoring.health.hosts.describe_absence", lambda *_: "birch is down"
    )
    let_time_pass(mesh, ROUTINE_S)
    assert list_events(mesh["atlas"]) == ["redundancy.lost"]


def list_alerts_about(mesh, node, host):
    return [n.event for n in list_notifications(mesh[node]) if n.subject == host]


@pytest.mark.parametrize("renews", [True, False])
def test_returning_host_alerts_only_if_it_does_not_renew(mesh, renews):
    switch_off(mesh, "birch", 22 * DAY_S)
    renew_members(mesh, "atlas")
    record_renewal_failure(mesh, "birch", "its port did not respond")
    let_time_pass(mesh, ROUTINE_S)
    mesh["birch"].down = False
    mesh.run(20_000)
    assert list_alerts_about(mesh, "atlas", "birch") == []
    if renews:
        renew_members(mesh, "birch")
    mesh.run(40_000)
    assert list_alerts_about(mesh, "atlas", "birch") == ([] if renews else ["renewal.failed"])
    assert bool(get_status(mesh["atlas"]).problems) != renews


def test_host_that_the_primary_failed_to_reach_is_told_to_ask(mesh):
    let_time_pass(mesh, 21 * DAY_S)
    renewal = mesh["birch"].broker.subsystems.renewal
    before = renewal.outdated
    record_renewal_failure(mesh, "birch", "its port did not respond")
    mesh.run(2_000)
    marked = (before, renewal.outdated)
    assert marked == ("", mesh["birch"].peer.serial)


@pytest.mark.parametrize("node", ["atlas", "birch"])
def test_expired_server_has_time_to_renew_after_a_boot(mesh, node):
    deploy(mesh, "birch")
    mesh["atlas"].down = mesh["birch"].down = True
    mesh.clock.advance(31 * DAY_S * 1000)
    mesh[node].restart()
    if node == "birch":
        mesh[node].broker.subsystems.renewal.own_failure = "no primary is reachable"
    mesh.run(30_000)
    assert list_alerts_about(mesh, node, "birch") == []
    mesh.run(30_000)
    assert "member.expired" in list_alerts_about(mesh, node, "birch")


def test_host_with_a_bad_link_does_not_keep_its_alert_waiting(mesh):
    let_time_pass(mesh, 21 * DAY_S)
    record_renewal_failure(mesh, "birch", "its disk is full")
    for is_down in (True, False) * 3:
        mesh["birch"].down = is_down
        mesh.run(12_000)
    assert list_alerts_about(mesh, "atlas", "birch") == ["renewal.failed"]
