"""A standby whose link fails repeatedly, each time for about one grace period."""

import pytest

from tests.support.lab.mesh import GRACE_S, TICK_S, LabMesh
from tests.support.polling import assert_stays_true, eventually
from tests.system.lab.failover_timing import REJOIN_S

OUTAGES = 20
SHORTEST, LONGEST = 0.8, 1.35
"""The range of outage lengths, in grace periods."""
UPLINK_DELAY_S = 2 * TICK_S
"""A rebooting switch connects its own ports before its uplink comes back."""
pytestmark = [pytest.mark.mesh, pytest.mark.long]


def test_standby_with_flapping_link_never_takes_over(mesh: LabMesh) -> None:
    """A standby must not take over on the first message that it receives after reconnecting.

    In every other outage a member is cut off too, so the first message has stale information.
    """
    term = mesh.term("birch")
    for number in range(OUTAGES):
        out_s = GRACE_S * (SHORTEST + (LONGEST - SHORTEST) * number / (OUTAGES - 1))
        for host in ("birch", "dogwood")[: 1 + number % 2]:
            mesh.lab.isolate_host(host)
        assert_stays_true(lambda: mesh.phase("birch") in ("following", "suspecting"), for_s=out_s)
        if number % 2:
            mesh.lab.restore_link("birch", "dogwood")
            assert_stays_true(
                lambda: mesh.list_acting_primaries() == ["atlas"], for_s=UPLINK_DELAY_S
            )
        mesh.lab.restore_all_links()
        eventually(lambda: mesh.phase("birch") == "following", REJOIN_S)
        assert (mesh.list_acting_primaries(), mesh.term("birch")) == (["atlas"], term), (
            f"after {out_s:.1f} s"
        )
