"""Run many iterations of a worker loop in-process, against peers that appear and disappear.

One peer answers, one returns errors, and the rest are unreachable and keep getting new names. The
loop must drop its state for peers that are gone.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import msgspec

from broker.common.errors import UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Ack, Reply, Request
from broker.wire.cluster.failover_probes import (
    FailoverPlan,
    GetFailoverPlan,
    HelloAnswer,
    ReportProbeResults,
)
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    HeartbeatAnswer,
    HeartbeatPlan,
    InstallTrustBundle,
    ReportHeartbeatReply,
    SignedTrustBundle,
    TrustBundleInstalled,
)
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeEndpoint
from tests.models.churn import resource_measurement
from tests.models.churn.resource_measurement import Census
from tests.support.ports import reserve_ports
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import FakeNode, RecordedRequest, Table
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import (
    GOSSIP,
    PIN,
    endpoint,
    install_certificate_and_membership,
    make_enrolled_node_view,
    make_role_report,
    open_peer_session,
    open_worker_context,
)
from workers.failover.loop import FailoverLoop
from workers.heartbeat.loop import HeartbeatLoop
from workers.roster_sync.loop import RosterSyncLoop
from workers.shared.loop import Loop, WorkerContext

BUNDLE = msgspec.msgpack.encode(SignedTrustBundle(body=b"body", issuing=b"der", signature=b"sig"))
CLOSED_PORT = reserve_ports(1)
"""A port with no listener, so connections are refused immediately."""
ITERATIONS_PER_NAME = 7
"""The unreachable peer gets a new name after this many iterations."""


@dataclass(frozen=True)
class ResourceUsage:
    """The resources that the process holds at one moment."""

    tables: dict[str, int]
    descriptors: int
    threads: int
    blocks: int


@dataclass
class WorkerLoopHarness:
    """A worker loop with its context, a stub broker and fake peers."""

    loop: Loop
    context: WorkerContext
    broker: StubBroker
    peers: tuple[FakeNode, ...]
    counting: int = 0
    """Memory blocks retained by the measurements themselves."""

    def run(self, rounds: int) -> ResourceUsage:
        """Run this many iterations, clear the calls that the fakes recorded, and measure usage."""
        for _ in range(rounds):
            self.loop.run_iteration(self.context)
        self.broker.answered.clear()
        self.broker.calls.clear()
        self.broker.channels.clear()
        self.broker.identities.clear()
        for peer in self.peers:
            peer.received.clear()
        blocks = resource_measurement.count_allocated_blocks()
        tables = Census().of(self.loop, type(self.loop).__name__).count_module_globals().sizes
        counting, self.counting = (
            self.counting,
            self.counting + resource_measurement.count_allocated_blocks() - blocks,
        )
        return ResourceUsage(
            tables,
            resource_measurement.descriptors(),
            resource_measurement.threads(),
            blocks - counting,
        )


@contextmanager
def create_worker_loop_harness(
    service: Service, paths: Paths, settings: Settings
) -> Iterator[WorkerLoopHarness]:
    """Set up the worker loop of a service with a stub broker and fake peers."""
    ca, kind = SmallCA(), _LOOPS[service]
    install_certificate_and_membership(paths, ca)
    with (
        FakeNode(
            ca, _make_fake_peer_routes(_make_successful_peer_response), host="node-a", mutual=True
        ) as living,
        FakeNode(
            ca, _make_fake_peer_routes(_raise_unavailable_error), host="node-s", mutual=True
        ) as refusing,
    ):
        targets = _make_peer_list_factory(living.endpoint(), refusing.endpoint())
        with StubBroker(paths, _make_stub_broker_replies(targets)) as broker:
            loop = kind(settings)
            with open_worker_context(paths, settings, service, wakes=loop.wake_events) as context:
                yield WorkerLoopHarness(loop, context, broker, (living, refusing))


def _make_peer_list_factory(*stay: NodeEndpoint) -> Callable[[], tuple[NodeEndpoint, ...]]:
    """Return a function that yields the given peers plus one that is unreachable."""
    count = itertools.count()

    def current_peers() -> tuple[NodeEndpoint, ...]:
        return (*stay, endpoint(f"gone-{next(count) // ITERATIONS_PER_NAME}", port=CLOSED_PORT))

    return current_peers


def _make_stub_broker_replies(
    targets: Callable[[], tuple[NodeEndpoint, ...]],
) -> dict[type[Request], Callable[[Any], Reply | None]]:
    def heartbeat_plan(_: object) -> HeartbeatPlan:
        return HeartbeatPlan(
            targets=targets(),
            pin=PIN,
            served_serial="0a",
            served_not_after=None,
            served="served",
            endpoint=endpoint("node-b"),
            bundle_sequence=7,
            term=3,
            gossip=GOSSIP,
        )

    def failover_plan(_: object) -> FailoverPlan:
        own = make_role_report("node-b", role="standby", serving=False)
        return FailoverPlan(None, targets(), True, PIN, "node-b", own, GOSSIP)

    def sync_plan(_: object) -> RosterSyncPlan:
        living, _refusing, gone = targets()
        # Half of the time the source is unreachable, so that iteration fails.
        return RosterSyncPlan(errand="bundle", source=living if gone.host[-1] in "02468" else gone)

    return {
        GetNode: lambda _: make_enrolled_node_view(role="standby"),
        GetHeartbeatPlan: heartbeat_plan,
        ReportHeartbeatReply: lambda _: Ack(),
        GetFailoverPlan: failover_plan,
        ReportProbeResults: lambda _: Ack(),
        GetRosterSyncPlan: sync_plan,
        InstallTrustBundle: lambda _: TrustBundleInstalled(bundle_sequence=8, term=3, changed=True),
    }


def _make_fake_peer_routes(respond: Callable[[RecordedRequest], Any]) -> Table:
    paths = (("POST", "/v1/heartbeat"), ("POST", "/v1/hello"), ("GET", "/v1/bundle"))
    return dict.fromkeys(paths, respond)


def _make_successful_peer_response(request: RecordedRequest) -> Any:
    if request.path.startswith("/v1/bundle"):
        return BUNDLE
    if request.path.startswith("/v1/hello"):
        return HelloAnswer(make_role_report("node-a"), GOSSIP)
    return HeartbeatAnswer(True, endpoint("node-a"), 3, 7, UnixSeconds(0), 9_000, GOSSIP)


def _raise_unavailable_error(_visit: RecordedRequest) -> Any:
    raise UnavailableError("too busy", retry_after_ms=1000)


_LOOPS: dict[Service, Callable[[Settings], Loop]] = {
    Service.HEARTBEAT: lambda settings: HeartbeatLoop(settings, open_peer_session),
    Service.ROSTER_SYNC: lambda settings: RosterSyncLoop(settings, open_peer_session),
    Service.FAILOVER: lambda settings: FailoverLoop(settings, None, open_peer_session),
}
LOOPS = tuple(_LOOPS)
