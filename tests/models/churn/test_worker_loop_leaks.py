"""Worker loops run for months, so they must drop their state for peers that are gone."""

import pytest

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.ids import Service
from tests.models.churn.leak_rules import find_unexpected_growth
from tests.models.churn.resource_measurement import find_entries_that_grew
from tests.models.churn.worker_loop_harness import LOOPS, create_worker_loop_harness

WARM, ROUNDS = 30, 60
SLACK = 6
"""Allowance for sessions or threads that are being replaced during a measurement."""
BLOCKS_PER_ROUND = 4
"""Less than one small object. Captured log lines would exceed it, so logging is turned off."""


@pytest.mark.long
@pytest.mark.parametrize("service", LOOPS, ids=lambda service: service.value)
def test_worker_loop_does_not_leak_as_peers_change(
    service: Service, paths: Paths, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "certmesh")
    with create_worker_loop_harness(service, paths, settings) as harness:
        before = harness.run(WARM)
        caplog.clear()
        halfway = harness.run(ROUNDS)
        after = harness.run(ROUNDS)
    assert (
        find_unexpected_growth(
            find_entries_that_grew(before.tables, after.tables, share=0, slack=SLACK)
        )
        == {}
    )
    assert after.descriptors <= before.descriptors + SLACK
    assert after.threads <= before.threads + SLACK
    # A leak grows in both halves. A connection that is still closing adds to only one.
    growth = min(halfway.blocks - before.blocks, after.blocks - halfway.blocks)
    assert growth <= ROUNDS * BLOCKS_PER_ROUND
