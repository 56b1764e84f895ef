"""Hooks run once for each `revoked`, `ca_changed` and `crl_changed` event, even after crashes."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import BundleRejectedError, ForbiddenError
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.server.engine.node.membership import write_membership
from broker.server.holders.renewal_scheduling.hook_events import ATTEMPTS_MAX, detect_hook_events
from broker.server.rules.pki.crl import sign_crl
from broker.wire.base import Ack
from broker.wire.events import WorkAvailable
from broker.wire.hosts.enrollment import CRLInstalled, InstallCRL
from broker.wire.ids import Service
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    RunHooks,
    RunHooksResult,
    WorkFailed,
    WorkResult,
)
from tests.support.mesh.crl_helpers import revoke_member
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    copy_crls,
    crls_to_pem,
    get_ca_certificates_and_crls,
)
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode, install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.pki.factories import get_shared_ca_issuer


@pytest.fixture
def two_node_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A primary and member `birch`, with a one-minute backoff for failed work."""
    mesh = make_mesh("birch", renewal={"backoff_min": "60s", "backoff_max": "60s"})
    mesh.run(2_000)
    return mesh


def register_worker_and_lease_work(node: InProcessNode) -> tuple[bytes, Lease | None]:
    """Register a new renewal worker and return its identity and next lease, if any."""
    identity = node.broker.register_worker(Service.RENEWAL)
    return identity, node.broker.send(identity, LeaseWork(), LeaseWorkReply).lease


def run_next_hook_event(node: InProcessNode, result: WorkResult) -> str:
    """Complete the next hook task with `result` and return its event, or "" if there is none."""
    identity, lease = register_worker_and_lease_work(node)
    if lease is None:
        return ""
    assert isinstance(lease.item, RunHooks)
    assert lease.item.host == node.host
    node.broker.send(identity, CompleteWork(lease.lease_id, result), Ack)
    return lease.item.event


def revoke_and_deliver_crl(mesh: InProcessMesh, host: str) -> InProcessNode:
    """Revoke a member and install the CRL that lists it on that member."""
    revoke_member(mesh, host)
    copy_crls(mesh, host)
    mesh[host].report_own_certificate()
    return mesh[host]


def test_revoked_hook_runs_when_crl_lists_own_certificate(two_node_mesh: InProcessMesh) -> None:
    two_node_mesh["birch"].report_own_certificate()
    two_node_mesh["birch"].broker.events.clear()
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    assert WorkAvailable(Service.RENEWAL) in birch.broker.events
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"


def test_revoked_hook_does_not_run_for_another_member(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    revoke_member(mesh, "cedar")
    copy_crls(mesh, "birch")
    mesh["birch"].report_own_certificate()
    assert run_next_hook_event(mesh["birch"], RunHooksResult()) == ""


def test_forged_crl_does_not_trigger_revoked_hook(two_node_mesh: InProcessMesh) -> None:
    birch, now = two_node_mesh["birch"], wall_clock_s()
    entries = [(int(birch.peer.serial, 16), int(now))]
    forged = sign_crl(
        get_shared_ca_issuer(), entries, number=1 << 60, now=now, next_update=now + 99
    )
    request = InstallCRL(
        crls_to_pem(forged, get_ca_certificates_and_crls(two_node_mesh, "atlas").root_crl), "atlas"
    )
    with pytest.raises(BundleRejectedError):
        birch.ask(Service.ROSTER_SYNC, request, CRLInstalled)
    birch.report_own_certificate()
    assert run_next_hook_event(birch, RunHooksResult()) == ""


def test_revoked_hook_runs_when_crl_arrives_before_certificate_report(
    two_node_mesh: InProcessMesh,
) -> None:
    birch = two_node_mesh["birch"]
    revoke_member(two_node_mesh, "birch")
    birch.restart()
    copy_crls(two_node_mesh, "birch")
    birch.restart()
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"


def test_revoked_hook_runs_only_once(two_node_mesh: InProcessMesh) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"
    birch.restart()
    assert run_next_hook_event(birch, RunHooksResult()) == ""
    birch.report_own_certificate()
    assert run_next_hook_event(birch, RunHooksResult()) == ""


def test_revoked_hook_runs_again_for_new_member_id(two_node_mesh: InProcessMesh) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"
    subsystems = birch.broker.subsystems
    assert subsystems.node.membership is not None
    again = msgspec.structs.replace(subsystems.node.membership, member_id="ab" * 8)
    birch.restart(lambda: write_membership(birch.broker.paths, again))
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"


def test_hook_event_that_a_worker_has_leased_survives_a_broker_restart(
    two_node_mesh: InProcessMesh,
) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    birch.restart()
    _, lease = register_worker_and_lease_work(birch)
    assert lease is not None
    birch.restart()
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"


def test_hook_event_is_leased_to_one_worker_at_a_time(two_node_mesh: InProcessMesh) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    assert register_worker_and_lease_work(birch)[1] is not None
    other = birch.broker.register_worker(Service.RENEWAL, "renewal-1")
    assert birch.broker.send(other, LeaseWork(), LeaseWorkReply).lease is None


@pytest.mark.parametrize("failure", [RunHooksResult("hook web exit 1"), WorkFailed("disk full")])
def test_failed_hook_event_is_retried_up_to_attempt_limit(
    two_node_mesh: InProcessMesh, failure: WorkResult
) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    for _ in range(ATTEMPTS_MAX):
        assert run_next_hook_event(birch, failure) == "revoked"
        assert run_next_hook_event(birch, failure) == "", "the retry must wait for the backoff"
        two_node_mesh.clock.advance(61_000)
    assert run_next_hook_event(birch, failure) == ""
    birch.restart()
    assert run_next_hook_event(birch, failure) == ""


def test_completing_hook_event_with_wrong_result_type_is_forbidden(
    two_node_mesh: InProcessMesh,
) -> None:
    birch = revoke_and_deliver_crl(two_node_mesh, "birch")
    identity, lease = register_worker_and_lease_work(birch)
    assert lease is not None
    wrong = CompleteWork(lease.lease_id, InstallResult("aa", "served", ""))
    with pytest.raises(ForbiddenError):
        birch.broker.send(identity, wrong, Ack)
    assert run_next_hook_event(birch, RunHooksResult()) == "revoked"


@pytest.fixture
def rollover_mesh(home: Path) -> Iterator[RolloverMesh]:
    """A primary and member `pi`, ready for a CA rollover."""
    with install_fake_clock() as clock:
        yield RolloverMesh.begin(home, clock, "pi")


def get_member_root_fingerprints(mesh: RolloverMesh) -> tuple[str, ...]:
    """Return the root fingerprints in the chain file of member `pi`."""
    return mesh["pi"].broker.subsystems.node.own_certificate.roots


@pytest.mark.long
def test_ca_changed_hook_runs_at_each_rollover_phase(
    rollover_mesh: RolloverMesh,
) -> None:
    rollover_mesh.run(5_000)
    assert rollover_mesh.hook_events == []
    old, new = rollover_mesh.pin, rollover_mesh.start().next_pin
    everybody = {("atlas", "ca_changed"), ("pi", "ca_changed")}

    def all_hooks_ran() -> bool:
        return set(rollover_mesh.hook_events) == everybody

    rollover_mesh.run(300_000, until=all_hooks_ran)
    assert get_member_root_fingerprints(rollover_mesh) == (old, new)
    rollover_mesh.hook_events.clear()
    rollover_mesh.finish()
    rollover_mesh.run(300_000, until=all_hooks_ran)
    assert get_member_root_fingerprints(rollover_mesh) == (new, old)
    rollover_mesh.hook_events.clear()
    rollover_mesh.run(300_000, until=all_hooks_ran)
    assert get_member_root_fingerprints(rollover_mesh) == (new,)
    assert sorted(rollover_mesh.hook_events) == sorted(everybody)


@pytest.mark.long
def test_ca_changed_hook_waits_until_new_root_is_in_chain_file(
    rollover_mesh: RolloverMesh,
) -> None:
    rollover_mesh.run(5_000)
    rollover_mesh.idle.add("pi")
    rollover_mesh.start()
    rollover_mesh.run(30_000)
    assert len(rollover_mesh.get_trusted_root_fingerprints(rollover_mesh["pi"])) == 2
    assert ("pi", "ca_changed") not in rollover_mesh.hook_events
    rollover_mesh.idle.clear()
    rollover_mesh.run(300_000, until=lambda: ("pi", "ca_changed") in rollover_mesh.hook_events)


def start_rollover_with_idle_member(mesh: RolloverMesh) -> tuple[InProcessNode, str, str]:
    """Start a rollover while `pi` does not renew. Return `pi` and the old and new pins."""
    mesh.run(5_000)
    mesh.idle.add("pi")
    old, new = mesh.pin, mesh.start().next_pin
    mesh.run(30_000)
    return mesh["pi"], old, new


@pytest.mark.long
def test_pending_ca_changed_event_survives_restart(rollover_mesh: RolloverMesh) -> None:
    pi, old, new = start_rollover_with_idle_member(rollover_mesh)
    rollover_mesh.report_trusted_roots(pi, (old, new))
    rollover_mesh.restart_node(pi, (old, new))
    assert run_next_hook_event(pi, RunHooksResult()) == "ca_changed"
    rollover_mesh.restart_node(pi, (old, new))
    assert run_next_hook_event(pi, RunHooksResult()) == ""


@pytest.mark.long
def test_rollback_to_previous_chain_file_does_not_trigger_ca_changed(
    rollover_mesh: RolloverMesh,
) -> None:
    pi, old, new = start_rollover_with_idle_member(rollover_mesh)
    rollover_mesh.report_trusted_roots(pi, (old, new))
    assert run_next_hook_event(pi, RunHooksResult()) == "ca_changed"
    rollover_mesh.report_trusted_roots(pi, (old,))
    rollover_mesh.report_trusted_roots(pi, (old, new))
    for _ in range(2):
        _, lease = register_worker_and_lease_work(pi)
        assert lease is None or not isinstance(lease.item, RunHooks)


def write_crl_file(node: InProcessNode, text: str) -> None:
    """Replace the node's CRL file atomically, as the roster-sync worker does."""
    directory = ensure_private_directory(node.broker.paths.trust)
    write_atomic(directory / "crl.pem", text.encode())


def test_crl_changed_hook_runs_only_when_file_content_changes(
    two_node_mesh: InProcessMesh,
) -> None:
    birch = two_node_mesh["birch"]
    birch.report_own_certificate()
    assert run_next_hook_event(birch, RunHooksResult()) == ""
    for text in ("first", "second"):
        write_crl_file(birch, text)
        birch.report_own_certificate()
        assert run_next_hook_event(birch, RunHooksResult()) == "crl_changed"
        assert run_next_hook_event(birch, RunHooksResult()) == ""
    write_crl_file(birch, "second")
    birch.report_own_certificate()
    assert run_next_hook_event(birch, RunHooksResult()) == "", "another file with the same content"


def test_crl_change_while_broker_is_down_triggers_hook(two_node_mesh: InProcessMesh) -> None:
    birch = two_node_mesh["birch"]
    write_crl_file(birch, "first")
    birch.report_own_certificate()
    birch.restart()
    assert run_next_hook_event(birch, RunHooksResult()) == "crl_changed"
    birch.restart()
    assert run_next_hook_event(birch, RunHooksResult()) == ""
    birch.restart(lambda: write_crl_file(birch, "second"))
    assert run_next_hook_event(birch, RunHooksResult()) == "crl_changed"


@pytest.mark.parametrize("event", ["revoked", "crl_changed"])
def test_hook_event_is_detected_again_after_a_transaction_rollback(
    two_node_mesh: InProcessMesh, event: str
) -> None:
    birch = two_node_mesh["birch"]
    birch.report_own_certificate()
    if event == "revoked":
        revoke_member(two_node_mesh, "birch")
        copy_crls(two_node_mesh, "birch")
    else:
        write_crl_file(birch, "first")
    dispatcher, subsystems = birch.broker.dispatcher, birch.broker.subsystems
    batch = dispatcher.start_request_batch()
    detect_hook_events(subsystems.renewal, batch)
    batch.rollback()
    birch.report_own_certificate()
    assert run_next_hook_event(birch, RunHooksResult()) == event
