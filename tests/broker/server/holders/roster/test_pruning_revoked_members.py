"""Pruning the per-member state of revoked members, without touching other members."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.units import UnixSeconds
from broker.server.engine.host_reports.presence import MemberPresence, PresenceTable
from broker.server.holders.roster.heartbeat import (
    DEPARTED_RETENTION_S,
    PRUNE_IDS_PER_TICK,
    prune_departed_members,
)
from broker.server.rules.policy.renewal_schedule import Backoff
from broker.wire.hosts.roster import HeartbeatAnswer, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import peer_from_certificate
from tests.support.mesh.renewal_harness import (
    RenewalHarness,
    make_heartbeat_request,
    open_renewal_harness,
)

POLICY = {"policy": {"leaf_lifetime": "30d"}}
DAY_MS = (DEPARTED_RETENTION_S + 60) * 1000


@pytest.fixture
def mesh(home: Path) -> Iterator[RenewalHarness]:
    """A primary that issues 30-day certificates."""
    with open_renewal_harness(home, **POLICY) as harness:
        yield harness


def enroll_with_heartbeat_and_backoff(mesh: RenewalHarness, host: str) -> str:
    """Enroll a host, give it a heartbeat and a renewal backoff, and return its member ID."""
    issued = mesh.enroll(host)
    row = mesh.broker.ledger.mesh()
    assert row is not None
    beat = make_heartbeat_request(peer_from_certificate(issued, host), row.pin)
    mesh.broker.send(mesh.gateway, beat, HeartbeatAnswer)
    member = mesh.broker.ledger.member_by_host(host)
    assert member is not None
    mesh.broker.subsystems.renewal.backoff["member", member.member_id] = Backoff(1, 0)
    return member.member_id


def revoke_member(mesh: RenewalHarness, host: str) -> None:
    request = RevokeMember(host, "stolen", "ann")
    mesh.broker.ask(Service.CONSOLE, request, RevocationAnswer)


def test_only_revoked_member_state_is_pruned_after_one_day(mesh: RenewalHarness) -> None:
    gone, stays = (
        enroll_with_heartbeat_and_backoff(mesh, "gone"),
        enroll_with_heartbeat_and_backoff(mesh, "stays"),
    )
    mesh.wait(10)
    revoke_member(mesh, "gone")
    mesh.wait(10)
    subsystems, ledger = mesh.broker.subsystems, mesh.broker.ledger
    assert ("member", gone) not in subsystems.renewal.backoff, "the backoff is dropped immediately"
    assert subsystems.node.presence.get(gone) is not None, "its last heartbeat is still shown"
    mesh.clock.advance(DAY_MS)
    mesh.wait(20)
    assert subsystems.node.presence.get(gone) is None
    assert gone not in ledger.load_last_heartbeats()
    assert subsystems.node.presence.get(stays) is not None
    assert stays in ledger.load_last_heartbeats()
    assert ("member", stays) in subsystems.renewal.backoff


def test_pruning_in_rolled_back_batch_removes_nothing(mesh: RenewalHarness) -> None:
    member_id = enroll_with_heartbeat_and_backoff(mesh, "nas")
    subsystems = mesh.broker.subsystems
    revoke_member(mesh, "nas")
    batch = mesh.broker.dispatcher.start_request_batch()
    prune_departed_members(subsystems.roster, batch, wall_clock_s())
    batch.rollback()
    assert ("member", member_id) in subsystems.renewal.backoff


def test_pruning_checks_bounded_number_of_members_per_tick(mesh: RenewalHarness) -> None:
    subsystems = mesh.broker.subsystems
    for number in range(3 * PRUNE_IDS_PER_TICK):
        subsystems.renewal.backoff["member", f"{number:032x}"] = Backoff(1, 0)
    left = []
    for _ in range(4):
        batch = mesh.broker.dispatcher.start_request_batch()
        prune_departed_members(subsystems.roster, batch, wall_clock_s())
        mesh.broker.dispatcher.finish(batch, [])
        left.append(len(subsystems.renewal.backoff))
    # The first tick also checks this node, which has a report of its deployments.
    assert left == [2 * PRUNE_IDS_PER_TICK + 1, PRUNE_IDS_PER_TICK + 1, 1, 0]


def test_heartbeat_record_of_a_pruned_member_is_not_saved_later() -> None:
    table = PresenceTable({})
    for member_id in ("ab", "cd"):
        table.store_latest_heartbeat(member_id, MemberPresence(UnixSeconds(1), "", "served", 0, 0))
    table.remove_members(["ab", "never seen"])
    assert list(table.get_unsaved_rows_and_mark_clean(with_timestamps=False)) == ["cd"]
