"""Kill the broker during each kind of write request, then retry with the same request ID."""

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from broker.server.handlers import HANDLERS
from broker.wire.base import ErrorReply, Request
from broker.wire.cluster.failover import CloseMergeConflictReview, PromoteNode, StepDown
from broker.wire.cluster.replication import MergeUnreplicatedEntries, ReportStandbyReady
from broker.wire.hosts.renewal import RenewExpiredCertificate
from broker.wire.monitoring.notifications import SendTestNotification
from tests.system.faults.crash import CrashEnvironment
from tests.system.faults.retry_cases import CASES, PreparedMesh, create_mesh_for_retry_cases
from tests.system.faults.retry_runner import (
    REQUEST_FAILPOINTS,
    find_retry_violation,
    run_retry_case,
)
from tests.system.faults.standalone_broker import BrokerForkServer

pytestmark = [pytest.mark.faults]
TESTED_ELSEWHERE = {
    RenewExpiredCertificate,  # needs an expired certificate: test_expired_while_offline
    SendTestNotification,  # needs a notification target: test_hook_notifications
    # The next five need a second key holder or a fork: see the lab and replication tests.
    MergeUnreplicatedEntries,
    ReportStandbyReady,
    PromoteNode,
    StepDown,
    CloseMergeConflictReview,
}
AFTER_COMMIT = "commit.after"
"""Committed but not yet acknowledged, which is where a retry could cause a duplicate effect."""


@dataclass(frozen=True)
class RetryHarness:
    """A broker launcher and a prepared mesh that is copied for each case."""

    lab: CrashEnvironment
    stage: PreparedMesh


@pytest.fixture(scope="module")
def retry_harness() -> Iterator[RetryHarness]:
    """Prepare the mesh once, under a path short enough for Unix sockets."""
    with (
        tempfile.TemporaryDirectory(prefix="cmv-", dir="/tmp") as directory,
        BrokerForkServer() as nursery,
    ):
        stage = Path(directory) / "s"
        stage.mkdir(mode=0o700)
        yield RetryHarness(CrashEnvironment(nursery), create_mesh_for_retry_cases(stage))


@pytest.mark.parametrize("kind", CASES, ids=lambda kind: kind.__name__)
def test_request_interrupted_by_kill_has_one_effect_and_one_reply(
    retry_harness: RetryHarness, kind: type[Request]
) -> None:
    """A client cannot tell a lost reply from a lost request, so it retries."""
    case = CASES[kind]
    control = run_retry_case(retry_harness.lab, retry_harness.stage, case, "")
    assert control.first is not None
    assert not isinstance(control.first.reply, ErrorReply), (
        "the control request must succeed for the test to be meaningful"
    )
    assert find_retry_violation(case, control, control) == ""
    earlier = [point for point in REQUEST_FAILPOINTS if point != AFTER_COMMIT]
    for point in (AFTER_COMMIT, earlier[[*CASES].index(kind) % len(earlier)]):
        outcome = run_retry_case(retry_harness.lab, retry_harness.stage, case, point)
        assert find_retry_violation(case, control, outcome) == "", point


def test_every_request_type_with_stored_replies_has_a_kill_and_retry_test_case() -> None:
    remembered = {kind for kind, handler in HANDLERS.items() if handler.remembered}
    assert remembered - CASES.keys() - TESTED_ELSEWHERE == frozenset()
