"""Notifications about conflicts that were resolved while merging after a partition."""

from pathlib import Path

import pytest

from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import Reply
from broker.wire.ids import Service
from broker.wire.people.end_access import EndAccess
from tests.support.mesh.failover_helpers import stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import (
    list_notifications,
    list_notified_events,
    mesh_with_notifications,
    run_notification_checks,
)
from tests.support.revocation.clients import issue


def set_leaf_lifetime_policy(node: InProcessNode, days: int) -> None:
    """Set the leaf certificate lifetime on this node, which must be acting as primary."""
    patch = PolicyPatch(leaf_lifetime_s=days * 86_400)
    node.ask(Service.CONSOLE, SetPolicy(patch, "ann"), PolicyView)


def create_policy_conflict(mesh: InProcessMesh) -> None:
    """Partition the mesh, set a different policy on each side, and heal the partition."""
    mesh.nominate_standby("birch")
    for side in ("atlas", "dune"):
        mesh.partition("birch", side)
        mesh.partition("cedar", side)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
    set_leaf_lifetime_policy(mesh["birch"], 20)
    set_leaf_lifetime_policy(mesh["atlas"], 25)
    mesh.cuts.clear()
    mesh.run(10_000, until=lambda: mesh["atlas"].role == "standby" and mesh.lag("atlas") == 0)
    run_notification_checks(mesh)


def list_merge_review_notifications(node: InProcessNode) -> list[str]:
    """Return the detail text of each `merge.review` notification."""
    return [one.detail for one in list_notifications(node) if one.event == "merge.review"]


def test_split_brain_merge_conflict_sends_one_notification(home: Path) -> None:
    """The operator must be told that an automatically resolved conflict needs checking."""
    with mesh_with_notifications(home, "birch", "cedar", "dune") as mesh:
        create_policy_conflict(mesh)
        [detail] = list_merge_review_notifications(mesh["birch"])
        assert detail == "leaf_lifetime 20d, not 25d (as set on atlas)"
        assert ("merge.review", "policy") in list_notified_events(mesh["birch"])
        mesh["birch"].restart()
        mesh.run(5_000, until=lambda: mesh.is_active_primary(mesh["birch"]))
        run_notification_checks(mesh)
        assert (
            len(list_merge_review_notifications(mesh["birch"])),
            list_merge_review_notifications(mesh["atlas"]),
        ) == (
            1,
            [],
        )
        stop_primary_and_await_failover(mesh, lost="birch", successor="atlas")
        run_notification_checks(mesh)
        assert list_merge_review_notifications(mesh["atlas"]) == [], (
            "the previous primary already sent it"
        )


@pytest.mark.long
def test_split_brain_merge_conflict_sends_no_notification_if_settings_exclude_it(
    home: Path,
) -> None:
    quiet = {"webhook": "https://hooks.example.org/certmesh", "on": ["failover.promoted"]}
    with mesh_with_notifications(home, "birch", "cedar", "dune", notify=quiet) as mesh:
        create_policy_conflict(mesh)
        assert list_merge_review_notifications(mesh["birch"]) == []
        assert mesh["birch"].broker.ledger.count_open_reviews() == 1


@pytest.mark.long
def test_access_that_only_the_former_primary_knew_is_alerted_after_the_merge(home):
    """This is why an ending is recorded even if it matches nothing."""
    with mesh_with_notifications(home, "birch", "cedar") as mesh:
        mesh.nominate_standby("birch")
        atlas, birch = mesh["atlas"], mesh["birch"]
        mesh.partition("atlas", "birch")
        issue(atlas.broker, "anna")
        atlas.down = True
        mesh.run(120_000, until=lambda: mesh.is_active_primary(birch))
        birch.ask(Service.CONSOLE, EndAccess("anna", operator="op"), Reply)
        atlas.down = False
        mesh.cuts.clear()
        mesh.run(15_000)
        run_notification_checks(mesh)
        [detail] = list_merge_review_notifications(birch)
        assert "anna" in detail
