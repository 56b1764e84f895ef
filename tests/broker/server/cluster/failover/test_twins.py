"""A copy of a key holder's disk is noticed, only one machine goes on, and no revocation is lost."""

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.root_command import root
from broker.common import errors
from broker.server.cluster.failover import twin_search
from broker.server.cluster.failover.twin_state import CONTACT_TIMEOUT_MS
from broker.server.engine.peers import gaps
from broker.server.rules.failover_election import twin_precedence
from broker.wire.base import Ack, Reply
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer, RemoveStandby
from broker.wire.cluster.failover_probes import FailoverPlan, GetFailoverPlan
from broker.wire.cluster.twins import (
    ReportTwinAnswer,
    TwinAnswer,
    TwinProbe,
    TwinReport,
    TwinStanding,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.revocation.enforcement import GetRevocationReport, RevocationReport
from tests.support.cli.real_console import running_console
from tests.support.mesh.copied_mesh import (
    COPY,
    COPY_ADDRESS,
    CopiedMesh,
    find_clone_problem,
    is_held,
)
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.notification_helpers import WEBHOOK, list_notified_events
from tests.support.revocation.cluster import Cluster
from tests.support.revocation.holders import KINDS, Holder

ORIGINAL_ADDRESS = "10.1.0.1"
NOTICE_MS = 120_000
LAYOUTS = {"alone": ((), ""), "member": (("cedar",), ""), "standby": (("birch", "cedar"), "birch")}


@pytest.fixture
def open_mesh(home):
    meshes = []

    def open_(layout="alone"):
        hosts, standby = LAYOUTS[layout]
        mesh = CopiedMesh.open(home, clock, *hosts, notify=WEBHOOK)
        meshes.append(mesh)
        mesh.has_mdns = True
        mesh.run(1_000)
        if standby:
            mesh.nominate_standby(standby)
        mesh.run(6_000)
        return mesh

    with install_fake_clock() as clock:
        yield open_
    for node in (node for mesh in meshes for node in mesh.nodes.values()):
        node.broker.ledger.close()


def make_device(node, label):
    request = IssueGuestCertificate(label, make_csr(label), (), "client", 0, "csr", "ann")
    node.ask(Service.CONSOLE, request, GuestCertificateIssued)


def revoke_device(node, label):
    """Return the serials that this adds to the node's trust bundle."""
    before = list_revoked(node)
    KINDS["guest"].withdrawals[0](node, Holder("guest", label, [], None))
    added = list_revoked(node) - before
    assert added
    return added


def list_revoked(node):
    bundle = node.broker.subsystems.node.mesh_view.bundle
    return set(bundle.revoked_serials if bundle else ())


def get_search(node):
    return node.ask(Service.FAILOVER, GetFailoverPlan(), FailoverPlan).twins


def promote(node, *, force=True):
    return node.ask(Service.CONSOLE, PromoteNode("ann", force=force), PromotionAnswer)


def age_meetings(node, seconds):
    failover = node.broker.subsystems.failover
    record = failover.twins.record
    if seconds:
        met = tuple(one._replace(at=one.at - seconds) for one in record.met)
        twin_search.save(failover, replace(record, met=met))


def list_alerts(mesh):
    alerts = (one for node in mesh.nodes.values() for one in list_notified_events(node))
    return [event for event, _ in alerts if event != "member.joined"]


def wait_until_noticed(mesh, host="atlas"):
    original, copy = mesh[host], mesh[COPY]

    def is_noticed():
        problems = find_clone_problem(original), find_clone_problem(copy)
        return all(problems) and is_held(original) != is_held(copy)

    mesh.run(NOTICE_MS, until=is_noticed)
    mesh.run(2_000)
    assert COPY_ADDRESS in find_clone_problem(original).text
    assert mesh.get_address(host) in find_clone_problem(copy).text


def start_copy_beside(mesh, host="atlas"):
    mesh.copy_disk(host)
    copy = mesh.start_copy()
    wait_until_noticed(mesh, host)
    return copy


def start_copy_apart(mesh):
    """Start a copy that reaches no host, and wait until it serves."""
    mesh.copy_disk("atlas")
    for host in list(mesh.nodes):
        mesh.partition(COPY, host)
    copy = mesh.start_copy()
    mesh.run(20_000, until=lambda: mesh.is_active_primary(copy))
    return copy


@pytest.mark.parametrize("layout", LAYOUTS)
def test_copy_beside_running_ca_never_serves_and_causes_one_alert(open_mesh, layout):
    mesh = open_mesh(layout)
    atlas, before = mesh["atlas"], list_alerts(mesh)
    mesh.copy_disk("atlas")
    copy = mesh.start_copy()
    wait_until_noticed(mesh)
    mesh.run(20_000)
    assert mesh.primary() is atlas
    assert atlas.broker.ledger.term == 1
    assert copy.broker.subsystems.failover.gossip.number == 0
    with pytest.raises(errors.NotPrimaryError):
        make_device(copy, "ghost")
    assert [one for one in list_alerts(mesh) if one not in before] == ["member.doubled"]


@pytest.mark.parametrize("layout", ["alone", "member"])
def test_hold_outlasts_restart_and_silence_of_original(open_mesh, layout):
    mesh = open_mesh(layout)
    copy = start_copy_beside(mesh)
    mesh["atlas"].down = True
    mesh.boot(COPY)
    mesh.run(20_000)
    assert not mesh.is_active_primary(copy)
    assert ORIGINAL_ADDRESS in find_clone_problem(copy).text
    codes = {one.code for one in copy.ask(Service.CONSOLE, GetStatus(), StatusView).problems}
    assert codes.isdisjoint({"primary.restricted", "member.offline"})
    mesh.boot("atlas")
    wait_until_noticed(mesh)
    mesh.run(10_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
    assert mesh.primary().broker.ledger.term == 1


def test_held_copy_answers_no_member(open_mesh):
    mesh = open_mesh("member")
    start_copy_beside(mesh)
    mesh["atlas"].down = True
    mesh.configure("cedar", "discovery", peers=(f"{COPY_ADDRESS}:7643",))
    mesh.run(10_000)
    assert mesh.get_primary_addresses("cedar") == (ORIGINAL_ADDRESS,)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_original_goes_on_if_both_start_at_once(open_mesh, layout):
    mesh = open_mesh(layout)
    mesh.copy_disk("atlas")
    mesh["atlas"].down = True
    copy = mesh.start_copy()
    mesh.run(1_000)
    mesh.boot("atlas")
    wait_until_noticed(mesh)
    mesh.run(20_000)
    assert is_held(copy)
    assert mesh.primary() is not copy


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS)
def test_outdated_original_yields_to_ca_that_moved_long_ago(open_mesh, layout):
    mesh = open_mesh(layout)
    mesh.copy_disk("atlas")
    mesh["atlas"].down = True
    copy = mesh.start_copy()
    mesh.run((twin_precedence.BOOT_MARGIN_S + 40) * 1000)
    assert find_clone_problem(copy) is None
    mesh.boot("atlas")
    wait_until_noticed(mesh)
    mesh.run(10_000)
    assert is_held(mesh["atlas"])
    assert mesh.primary() is copy
    if layout != "alone":  # another host has said where the CA is
        assert mesh["atlas"].broker.subsystems.failover.gossip.number == 0
        assert copy.broker.ledger.term == 1


@pytest.mark.parametrize("keeps_copy", [False, True])
def test_remedy_keeps_revocations_of_both_and_ends_the_problem(open_mesh, keeps_copy):
    mesh = open_mesh()
    atlas = mesh["atlas"]
    make_device(atlas, "phone")
    make_device(atlas, "tablet")
    copy = start_copy_apart(mesh)
    make_device(copy, "ghost")
    revoked = revoke_device(copy, "phone") | revoke_device(copy, "ghost")
    mesh.cuts.clear()
    wait_until_noticed(mesh)
    revoked |= revoke_device(atlas, "tablet")
    mesh.run(2_000)
    kept, discarded = (copy, atlas) if keeps_copy else (atlas, copy)
    if keeps_copy:
        with pytest.raises(errors.WithheldError):
            promote(copy, force=False)
        assert promote(copy).outcome == "promoted"
        mesh.run(5_000, until=lambda: is_held(atlas))
    mesh.run(5_000)
    assert list_alerts(mesh) == ["member.doubled"]
    discarded.down = True
    term = kept.broker.ledger.term
    mesh.run(CONTACT_TIMEOUT_MS + 2_000, until=lambda: find_clone_problem(kept) is None)
    assert mesh.primary() is kept
    assert revoked <= list_revoked(kept)
    assert kept.broker.ledger.term == term


def test_member_follows_machine_that_operator_has_chosen(open_mesh):
    mesh = open_mesh("member")
    make_device(mesh["atlas"], "phone")
    copy = start_copy_beside(mesh)
    make_device(mesh["atlas"], "later")
    mesh.run(2_000)
    promote(copy)
    revoked = revoke_device(copy, "phone")
    mesh.run(30_000, until=lambda: revoked <= list_revoked(mesh["cedar"]))
    mesh.run(20_000)
    assert mesh.primary() is copy
    assert copy.broker.ledger.term == 2


def test_report_of_revocations_warns_while_copy_runs(open_mesh):
    mesh = open_mesh()

    def list_cloned():
        report = mesh["atlas"].ask(Service.CONSOLE, GetRevocationReport(), RevocationReport)
        return report.enforcement.cloned

    assert not list_cloned()
    start_copy_beside(mesh)
    assert list_cloned() == ("atlas",)


def test_copy_of_standby_is_held_and_does_not_take_over(open_mesh):
    mesh = open_mesh("standby")
    copy = start_copy_beside(mesh, "birch")
    mesh.run(10_000)
    assert find_clone_problem(mesh["atlas"]).subject == "birch"
    assert list_alerts(mesh).count("member.doubled") == 1
    mesh["atlas"].down = True
    mesh.run(30_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    mesh.run(10_000)
    assert copy.role == "standby"


def test_primary_says_where_copies_of_standby_run_and_where_to_act(open_mesh):
    mesh = open_mesh("standby")
    start_copy_beside(mesh, "birch")
    mesh.run(10_000)
    problem = find_clone_problem(mesh["atlas"])
    assert COPY_ADDRESS in problem.text
    assert mesh.get_address("birch") in problem.text
    assert "on birch: certmesh status" in repr(problem)
    assert "certmesh down" not in repr(problem)


def test_removed_standby_no_longer_reports_copy(open_mesh):
    mesh = open_mesh("standby")
    copy = start_copy_beside(mesh)
    mesh.run(10_000, until=lambda: find_clone_problem(mesh["birch"]))
    copy.down = True
    mesh["atlas"].ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Reply)
    mesh.run(10_000, until=lambda: mesh["birch"].role == "member")
    assert find_clone_problem(mesh["birch"]) is None


def test_gap_of_discarded_copy_does_not_wait_for_its_twin(open_mesh):
    mesh = open_mesh("standby")
    atlas = mesh["atlas"]
    copy = start_copy_beside(mesh)
    mesh["birch"].down = True
    make_device(atlas, "lost")
    mesh.run(20_000)
    promote(copy)
    mesh.run(5_000, until=lambda: is_held(atlas))
    atlas.down = True
    mesh["birch"].down = False
    mesh.run(60_000, until=copy.broker.ledger.list_open_gaps)
    mesh.run(60_000, until=lambda: mesh.lag("birch") == 0)
    copy.down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    ledger = mesh["birch"].broker.ledger
    (gap,) = (one for one in ledger.list_open_gaps() if one.new_host == "atlas")
    assert gaps.find_awaited_host(ledger, gap) is None


@pytest.mark.parametrize("off_s", [0, 40 * 86_400])
def test_original_asks_where_it_met_its_twin_before_serving(open_mesh, off_s):
    mesh = open_mesh()
    atlas = mesh["atlas"]
    copy = start_copy_beside(mesh)
    atlas.down = True
    promote(copy)
    mesh.run(CONTACT_TIMEOUT_MS + 2_000)
    age_meetings(atlas, off_s)
    mesh.boot("atlas")
    mesh.run(40_000, until=lambda: is_held(atlas))
    assert atlas.broker.subsystems.failover.gossip.number == 0


def test_address_of_discarded_twin_is_called_only_at_start_and_then_forgotten(open_mesh):
    mesh = open_mesh()
    atlas = mesh["atlas"]
    start_copy_beside(mesh).down = True
    mesh.boot("atlas")
    assert get_search(atlas).endpoints[0].addresses == (COPY_ADDRESS,)
    mesh.run(10_000, until=lambda: mesh.is_active_primary(atlas))
    assert get_search(atlas) is None
    age_meetings(atlas, 40 * 86_400)
    mesh.run(2_000)
    mesh.boot("atlas")
    assert get_search(atlas) is None


def test_advice_to_switch_off_ends_at_first_failed_call(open_mesh):
    mesh = open_mesh()
    copy = start_copy_beside(mesh)
    advice = "switch this machine off"
    assert advice in repr(find_clone_problem(copy))
    mesh["atlas"].down = True
    mesh.run(3_000)
    assert advice not in repr(find_clone_problem(copy))
    mesh["atlas"].down = False
    mesh.run(5_000, until=lambda: advice in repr(find_clone_problem(copy)))


def test_status_of_held_machine_shows_only_role_and_problems(open_mesh):
    mesh = open_mesh("member")
    copy = start_copy_beside(mesh)
    with running_console(copy.broker, lambda: None):
        shown = CliRunner().invoke(root, ["--home", str(copy.broker.paths.home), "status"]).stdout
    assert "two machines run as atlas" in shown
    assert "online" not in shown
    assert "standby nominate" not in shown


def test_primary_that_never_moved_calls_nobody(open_mesh):
    mesh = open_mesh("standby")
    for host in ("atlas", "birch"):
        mesh.boot(host)
        assert get_search(mesh[host]) is None
        mesh.run(10_000)
        assert get_search(mesh[host]) is None


def test_address_that_is_only_no_longer_advertised_is_not_called(open_mesh):
    mesh = open_mesh()
    mesh.configure("atlas", "node", addresses=(ORIGINAL_ADDRESS, "127.0.0.1"))
    mesh.configure("atlas", "listen", mesh="0.0.0.0:7643")
    mesh.run(1_000)
    mesh.move("atlas", ORIGINAL_ADDRESS)
    assert get_search(mesh["atlas"]) is None


def test_primary_that_reaches_itself_at_former_address_raises_nothing(open_mesh):
    mesh = open_mesh("member")
    before = list_alerts(mesh)
    mesh.aliases[ORIGINAL_ADDRESS] = "atlas"
    mesh.move("atlas", COPY_ADDRESS)
    mesh.run(3_000)
    mesh.boot("atlas")
    mesh.run(20_000)
    assert find_clone_problem(mesh.primary()) is None
    assert mesh.primary().broker.ledger.term == 1
    assert list_alerts(mesh) == before


def test_own_call_from_before_restart_is_no_twin(open_mesh):
    mesh = open_mesh()
    atlas = mesh["atlas"]
    mesh.move("atlas", COPY_ADDRESS)
    report = get_search(atlas).report
    mesh.boot("atlas")
    atlas.ask(Service.GATEWAY, TwinProbe(atlas.peer, report), TwinAnswer)
    answer = ReportTwinAnswer(report.standing.instance, ORIGINAL_ADDRESS, 7643, report)
    atlas.ask(Service.FAILOVER, answer, Ack)
    assert find_clone_problem(atlas) is None


@pytest.mark.parametrize("host", ["birch", "cedar"])
def test_other_host_cannot_pose_as_twin(open_mesh, host):
    mesh = open_mesh("standby")
    mesh.move("atlas", COPY_ADDRESS)
    own = get_search(mesh["atlas"]).report
    claim = replace(own, standing=TwinStanding("ab", choices=9), heard=(own.standing.instance,))
    with pytest.raises(errors.NotAMemberError):
        mesh["atlas"].ask(Service.GATEWAY, TwinProbe(mesh[host].peer, claim), TwinAnswer)
    assert not is_held(mesh["atlas"])


@pytest.mark.long
def test_unrecorded_certificate_cannot_hold_ca_during_rollover(home):
    with install_fake_clock() as clock:
        mesh = Cluster.create(home, clock, standby=False)
        atlas = mesh["atlas"]
        mesh.probe(atlas)
        mesh.start()
        heard = (atlas.broker.subsystems.failover.twins.instance,)
        standing = TwinStanding("ab", choices=9)
        report = TwinReport(atlas.peer.member_id, standing, "primary", 7643, 1, 0, "", heard=heard)
        atlas.ask(Service.GATEWAY, TwinProbe(replace(atlas.peer, serial="ff"), report), TwinAnswer)
        assert not is_held(atlas)
        atlas.ask(Service.GATEWAY, TwinProbe(atlas.peer, report), TwinAnswer)
        assert is_held(atlas)
        mesh.close()


def test_damaged_record_is_not_taken_for_absence_of_hold(open_mesh):
    mesh = open_mesh()
    copy = start_copy_beside(mesh)
    copy.broker.paths.locations.write_text("{")
    with pytest.raises(errors.LedgerDamagedError):
        mesh.boot(COPY)
    del mesh.nodes[COPY]
