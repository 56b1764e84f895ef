"""Failover with two standbys when the first is locked, down, lagging or isolated."""

import pytest

from tests.support.lab.mesh import GRACE_S, STAGGER_S, LabMesh
from tests.support.polling import assert_stays_true, eventually
from tests.system.lab.failover_timing import (
    REJOIN_S,
    assert_nodes_follow_primary,
    wait_for_takeover,
)

pytestmark = [pytest.mark.mesh]


def test_locked_first_standby_is_skipped(mesh: LabMesh) -> None:
    """The standby reports that its CA key is locked and never becomes primary."""
    birch = mesh.host("birch")
    promotions = len(birch.read_log_events("broker", "failover.promoted"))
    birch.certmesh("ca", "lock")
    eventually(lambda: mesh.get_standby_list_entry("birch", on="cedar").state == "locked")
    mesh.lab.isolate_host("atlas")
    takeover = wait_for_takeover(mesh, "cedar")
    assert takeover.waited_for_grace, takeover
    eventually(lambda: assert_nodes_follow_primary(mesh, "cedar", "birch", "dogwood"))
    assert mesh.phase("birch") == "following"
    assert len(birch.read_log_events("broker", "failover.promoted")) == promotions


def test_dead_first_standby_delays_failover_by_one_stagger_interval(mesh: LabMesh) -> None:
    """The second standby waits for the first, but only for a limited time."""
    for lost in ("atlas", "birch"):
        mesh.host(lost).power_off()
    takeover = wait_for_takeover(mesh, "cedar")
    assert takeover.leader_silence_s >= GRACE_S + STAGGER_S, takeover
    eventually(lambda: assert_nodes_follow_primary(mesh, "cedar", "dogwood"))


def test_lagging_first_standby_yields_to_second(mesh: LabMesh) -> None:
    """The first standby knows of a journal entry that it lacks, so the second one takes over."""
    mesh.lab.cut("atlas", "birch")
    mesh.host("atlas").certmesh("invite", "create", "rowan")
    eventually(lambda: mesh.get_standby_list_entry("birch", on="cedar").state == "lagging")
    term = mesh.term("cedar")
    mesh.lab.isolate_host("atlas")
    takeover = wait_for_takeover(mesh, "cedar")
    assert takeover.waited_for_grace, takeover
    assert takeover.term == term + 1
    eventually(lambda: mesh.is_standby_ready("birch", on="cedar"), REJOIN_S)
    assert mesh.list_acting_primaries() == ["atlas", "cedar"]


def test_isolated_standby_does_not_take_over_and_reports_why(mesh: LabMesh) -> None:
    """A node that reaches no peer assumes that it is the one cut off."""
    term = mesh.term("birch")
    mesh.lab.isolate_host("birch")
    mesh.host("atlas").certmesh("invite", "create", "rowan")
    eventually(lambda: assert_promotion_withheld(mesh, "birch", "isolated"), 2 * GRACE_S)
    assert_stays_true(lambda: mesh.phase("birch") == "suspecting", for_s=GRACE_S / 2)
    assert mesh.list_acting_primaries() == ["atlas"]
    mesh.lab.restore_all_links()
    eventually(lambda: mesh.is_standby_ready("birch", on="atlas"), REJOIN_S)
    assert (mesh.phase("birch"), mesh.get_standby_list("birch").withheld) == ("following", "")
    assert mesh.term("birch") == term


def assert_promotion_withheld(mesh: LabMesh, name: str, reason: str) -> bool:
    """Assert that the standby is refusing to take over because of `reason`; return True."""
    withheld = mesh.get_standby_list(name).withheld
    assert withheld.startswith(reason), f"{name} reports {withheld!r}"
    return True
