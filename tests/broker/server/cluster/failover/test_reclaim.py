"""A CA that a restore replaced takes its role back while its successor is silent."""

from unittest import mock

import pytest

from broker.common import errors
from broker.server.cluster.failover import reclaim
from broker.server.rules.pki.recovery_kit import format_recovery_secret
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.authority.rollover import RolloverView, StartRollover
from broker.wire.certificates.guests import AuthorizeServiceCertificate, GuestView
from broker.wire.cluster.failover import PromoteNode, PromotionAnswer
from broker.wire.events import RosterSyncRequested
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.guest_helpers import get_guest, is_on_crl, revoke
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.mesh.notification_helpers import WEBHOOK, list_notifications
from tests.support.mesh.rebuilt_mesh import NEW_ADDRESS, OLD, is_fenced, list_problems, make_device
from tests.support.mesh.recovery_kits import replace_kit

pytestmark = pytest.mark.long
SETTLE_MS = 60_000


def replace_by_mistake(mesh, after_backup=lambda: None):
    """Return the spare machine, once the real CA has stopped and the hosts follow the spare."""
    file = take_backup(mesh["atlas"].broker)
    after_backup()
    mesh.run(2_000)
    spare = mesh.rebuild(file, mesh.take_image())
    mesh.boot(OLD)
    mesh.run(SETTLE_MS, until=lambda: is_fenced(mesh) and all_follow(mesh, "atlas"))
    return spare


def all_follow(mesh, primary):
    hosts = [key for key, node in mesh.nodes.items() if node.host != "atlas" and not node.down]
    return all(mesh.follows(host, primary) for host in hosts)


def switch_off(mesh, *keys):
    for key in keys:
        mesh[key].down = True
    mesh.run(11_000)


def test_replaced_ca_returns_with_its_records_and_the_revocations_that_hosts_have_seen(open_mesh):
    mesh = open_mesh("birch")
    phone = make_device(mesh["atlas"]).issued.serial
    spare = replace_by_mistake(mesh, lambda: make_device(mesh["atlas"], "tablet"))
    revoke(spare.broker, phone)
    mesh.run(2_000)
    spare.down = True  # it has answered a moment ago

    view = mesh.reclaim()
    assert (view.successor, view.silent) == (NEW_ADDRESS, ())
    assert get_guest(mesh[OLD].broker, "tablet")
    assert is_on_crl(mesh[OLD].broker, phone)
    mesh.run(SETTLE_MS, until=lambda: all_follow(mesh, OLD))
    assert not list_problems(mesh[OLD], ProblemCode.NODE_REMOVED)
    assert list_problems(mesh[OLD], ProblemCode.REVIEW_GAP)

    mesh.boot(OLD)
    mesh.run(15_000)
    make_device(mesh[OLD], "tv")


@pytest.mark.parametrize("hosts", [(), ("birch",)])
def test_successor_that_returns_stops_and_hands_over_its_revocations(open_mesh, hosts):
    mesh = open_mesh(*hosts)
    phone = make_device(mesh["atlas"]).issued.serial
    spare = replace_by_mistake(mesh)
    revoke(spare.broker, phone)
    switch_off(mesh, "atlas")
    mesh.reclaim()
    mesh.run(SETTLE_MS, until=lambda: all_follow(mesh, OLD))
    assert not is_on_crl(mesh[OLD].broker, phone)

    mesh.boot("atlas")
    mesh.run(SETTLE_MS, until=lambda: is_on_crl(mesh[OLD].broker, phone))
    mesh.run(11_000)
    assert mesh.primary() is mesh[OLD]
    (problem,) = list_problems(mesh[OLD], ProblemCode.RESTORE_OLD_MACHINE)
    assert problem.subject == NEW_ADDRESS


def test_discarded_machine_cannot_revoke_by_returning(open_mesh):
    mesh = open_mesh()
    phone = make_device(mesh["atlas"]).issued.serial
    new = mesh.rebuild(take_backup(mesh["atlas"].broker), mesh.take_image())
    mesh.partition("atlas", OLD)
    mesh.boot(OLD)
    mesh.run(2_000)
    revoke(mesh[OLD].broker, phone)
    mesh.cuts.clear()
    mesh.run(30_000)
    assert is_fenced(mesh)
    assert not is_on_crl(new.broker, phone)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_running_successor_keeps_the_role(open_mesh, is_reachable):
    mesh = open_mesh("birch")
    spare = replace_by_mistake(mesh)
    if not is_reachable:
        mesh.partition("atlas", OLD)
    mesh.run(11_000)
    with pytest.raises(errors.WithheldError):
        mesh.reclaim(force=True)
    mesh.boot(OLD)
    mesh.run(30_000)
    assert mesh.primary() is spare


def test_standby_of_the_successor_keeps_the_role(open_mesh):
    mesh = open_mesh("birch", "cedar", standby="birch")
    replace_by_mistake(mesh)
    switch_off(mesh, "atlas")
    assert "reclaim" not in list_problems(mesh[OLD], ProblemCode.NODE_REMOVED)[0].text
    with pytest.raises(errors.WithheldError):
        mesh.reclaim()


def test_standby_that_followed_the_successor_returns_its_rows(open_mesh):
    mesh = open_mesh("birch", "cedar", standby="birch")
    spare = replace_by_mistake(mesh)
    make_device(spare, "tv")
    birch, ledger = mesh["birch"], mesh[OLD].broker.ledger
    mesh.run(10_000, until=lambda: birch.broker.ledger.head == spare.broker.ledger.head)
    switch_off(mesh, "atlas", "birch")
    assert mesh.reclaim().silent == ("birch",)

    mesh.boot("birch")
    mesh.run(SETTLE_MS, until=lambda: birch.broker.ledger.head == ledger.head)
    mesh.run(10_000)
    assert mesh.primary() is mesh[OLD]
    assert all_follow(mesh, OLD)
    assert get_guest(mesh[OLD].broker, "tv")


def test_machine_that_reaches_no_host_needs_force(open_mesh):
    mesh = open_mesh("birch")
    replace_by_mistake(mesh)
    switch_off(mesh, "atlas", "birch")
    with pytest.raises(errors.WithheldError):
        mesh.reclaim()
    assert mesh.reclaim(force=True).silent == ("birch",)
    mesh.boot("birch")
    mesh.run(SETTLE_MS, until=lambda: all_follow(mesh, OLD))


def test_reclaim_needs_the_kit_which_also_unlocks_the_key(open_mesh):
    mesh = open_mesh("birch")
    replace_by_mistake(mesh)
    switch_off(mesh, "atlas")
    mesh[OLD].ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    with pytest.raises(errors.WithheldError) as refusal:
        mesh[OLD].ask(Service.CONSOLE, PromoteNode("ann", force=True), PromotionAnswer)
    assert "certmesh ca reclaim" in refusal.value.hint
    with pytest.raises(errors.BadPassphraseError):
        mesh.reclaim(kit=format_recovery_secret(bytes(32)))
    mesh.reclaim(dry_run=True)
    assert is_fenced(mesh)

    mesh.reclaim()
    make_device(mesh[OLD])


def test_ca_that_was_not_replaced_has_nothing_to_reclaim(open_mesh):
    with pytest.raises(errors.ConflictError):
        open_mesh().reclaim("atlas")


def report_theft(node):
    request = RevokeMember("atlas", "", "ann", stolen=True, replaced=True)
    node.ask(Service.CONSOLE, request, RevocationAnswer)


def start_rollover(node):
    request = StartRollover(PASSPHRASE.encode(), "ann", without_kit=True)
    wait_for_deferred_reply(node.broker, request, RolloverView)


@pytest.mark.parametrize(
    "change", [report_theft, start_rollover, lambda node: replace_kit(node.broker)]
)
def test_reclaim_is_refused_after_a_theft_a_rollover_or_a_new_kit(open_mesh, change):
    """The machine was off meanwhile, so it learns of the change from the member."""
    mesh = open_mesh("birch")
    spare = replace_by_mistake(mesh)
    mesh[OLD].down = True
    change(spare)
    mesh.run(2_000)
    switch_off(mesh, "atlas")
    mesh.boot(OLD)
    with pytest.raises(errors.WithheldError):
        mesh.reclaim(force=True)
    assert "reclaim" not in list_problems(mesh[OLD], ProblemCode.NODE_REMOVED)[0].text


@pytest.mark.parametrize("change", [report_theft, start_rollover])
def test_hosts_refuse_a_machine_that_reclaimed_without_asking_them(open_mesh, change):
    mesh = open_mesh("birch")
    spare = replace_by_mistake(mesh)
    mesh.partition(OLD, "atlas")
    mesh.partition(OLD, "birch")
    change(spare)
    mesh.run(11_000)
    mesh.reclaim(force=True)

    spare.down, mesh.has_mdns = True, True
    mesh.cuts.clear()
    for _ in range(40):
        mesh.run(1_000)
        assert not mesh.follows("birch", OLD)
    mesh.boot("atlas")
    mesh.run(20_000)
    assert mesh.primary() is spare


def test_successor_that_barred_the_reclaim_unseen_does_not_stop_the_ca(open_mesh):
    mesh = open_mesh("birch")
    spare = replace_by_mistake(mesh)
    start_rollover(spare)
    switch_off(mesh, "atlas")
    mesh.reclaim()
    mesh.run(SETTLE_MS, until=lambda: all_follow(mesh, OLD))
    mesh.boot("atlas")
    mesh.run(30_000)
    assert mesh.primary() is mesh[OLD]


def test_reclaim_prints_the_steps_for_the_services(open_mesh):
    mesh = open_mesh()
    grant = AuthorizeServiceCertificate("web", ("web.home.arpa",), None, "atlas", "ann")
    mesh["atlas"].ask(Service.CONSOLE, grant, GuestView)
    replace_by_mistake(mesh)
    switch_off(mesh, "atlas")
    assert [step.command for step in mesh.reclaim().steps] == [
        "certmesh cert grant web@atlas --name web.home.arpa",
        "certmesh cert renew web",
    ]
    assert list_problems(mesh[OLD], ProblemCode.RESTORE_SERVICES_REVOKED)


def test_failed_write_leaves_the_machine_stopped_and_able_to_try_again(open_mesh):
    mesh = open_mesh("birch")
    replace_by_mistake(mesh)
    switch_off(mesh, "atlas")
    old = mesh[OLD]
    old.tick = old.run_periodic_tasks_with_rollback
    failure = errors.StorageError("disk full")
    with (
        mock.patch.object(reclaim.promotion, "allow_changes_while_isolated", side_effect=failure),
        pytest.raises(errors.StorageError),
    ):
        mesh.reclaim()
    mesh.run(11_000)
    assert is_fenced(mesh)
    assert not mesh.is_active_primary(old)
    mesh.reclaim()
    mesh.run(SETTLE_MS, until=lambda: all_follow(mesh, OLD))


def test_replaced_ca_alerts_once_and_advises_erasing_it_only_beside_a_running_ca(open_mesh):
    mesh = open_mesh("birch", notify=WEBHOOK)
    replace_by_mistake(mesh)
    mesh.run(2_000)
    (problem,) = list_problems(mesh[OLD], ProblemCode.NODE_REMOVED)
    assert "ca destroy" in problem.text

    switch_off(mesh, "atlas")
    for _ in range(2):
        (problem,) = list_problems(mesh[OLD], ProblemCode.NODE_REMOVED)
        assert problem.action.command == "certmesh ca reclaim"
        assert "destroy" not in problem.text
        mesh.boot(OLD)
        mesh.run(15_000)
    (alert,) = list_notifications(mesh[OLD])
    assert (alert.event, alert.severity) == ("problem.raised", "error")
    assert "ca reclaim" in alert.hint
    assert "destroy" not in repr(alert)


@pytest.mark.parametrize("hosts", [(), ("birch",)])
def test_forced_promotion_does_not_drop_the_revocations_of_the_successor(open_mesh, hosts):
    """The member has not heard of the restore, and still calls the replaced CA."""
    mesh = open_mesh(*hosts)
    phone = make_device(mesh["atlas"]).issued.serial
    mesh.partition("atlas", "birch")
    spare = mesh.rebuild(take_backup(mesh["atlas"].broker), mesh.take_image())
    revoke(spare.broker, phone)
    mesh.boot(OLD)
    mesh.run(SETTLE_MS, until=lambda: is_fenced(mesh))
    spare.down = True
    with pytest.raises(errors.WithheldError):
        mesh[OLD].ask(Service.CONSOLE, PromoteNode("ann", force=True), PromotionAnswer)
    mesh.reclaim()
    assert is_on_crl(mesh[OLD].broker, phone)


def test_member_asks_for_the_bundle_as_soon_as_it_has_lost_the_primary(open_mesh):
    mesh = open_mesh("birch")
    birch = mesh["birch"]
    mesh["atlas"].down = True
    birch.broker.events.clear()
    for _ in range(5):
        mesh.send_heartbeats(birch)
    assert birch.broker.events.count(RosterSyncRequested()) == 1
