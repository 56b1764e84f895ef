"""A broker that is killed repeatedly under load loses no acknowledged write."""

import pytest

from tests.system.faults.crash import CrashEnvironment, run_crash_campaign
from tests.system.faults.standalone_broker import BrokerForkServer

pytestmark = [pytest.mark.faults]
KILLS = 50


def test_repeated_broker_kills_neither_lose_nor_duplicate_writes() -> None:
    """The ledger and the replies are checked after each kill.

    The checks cover the hash chain, the projections, acknowledged facts and one reply per request
    ID. For a longer run, use `python -m tests.system.faults.crash --kills 500`.
    """
    with BrokerForkServer() as launcher:
        result = run_crash_campaign(KILLS, 1, CrashEnvironment(launcher))
    assert result.violations == []
    assert sum(result.kills.values()) == KILLS
    assert result.kept > KILLS
    assert len(result.kills) > KILLS // 4, "too few failpoints were reached"
