"""Tests for the remote renewal worker, which renews members for the CA from another host.

Stub brokers stand in for the worker's own node and for the CA.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from broker.client import BrokerClient
from broker.client.remote import RemoteEndpoint
from broker.common.errors import (
    ForbiddenError,
    KeyRejectedError,
    MeshError,
    NotPrimaryError,
    PeerUnreachableError,
    RevokedError,
)
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.runtime.zmq_curve_keys import generate_key_pair, load_worker_key_pair
from broker.common.settings.loading import parse_settings
from broker.wire.base import Ack
from broker.wire.cluster.signed_statements import SignedRenewalAuthorization
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    InstallCertificateBody,
    RekeyCSRReply,
    RekeyCSRRequestBody,
    RenewalAnswer,
    RenewWithLease,
)
from broker.wire.ids import Service
from broker.wire.node import GetNode, Membership, NodeEndpoint, NodeView
from broker.wire.processes.liveness import Goodbye, WorkerHeartbeat
from broker.wire.processes.remote_workers import (
    RegisterRemoteWorkerKeyBody,
    RemoteWorkerConnectionInfo,
)
from broker.wire.processes.work import (
    CompleteWork,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RenewMember,
)
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.worker_loop_helpers import (
    FakeStopSignal,
    endpoint,
    get_logged_event_fields,
    make_enrolled_node_view,
    open_worker_context,
    write_membership_file,
)
from workers.remote_renewal.curve_key import replace_rejected_curve_key
from workers.remote_renewal.loop import RemoteRenewalLoop
from workers.remote_renewal.primary_choice import (
    LOCAL_PRIMARY,
    NO_MESH,
    NO_PRIMARY,
    PRIMARY_INACTIVE,
)
from workers.shared.loop import IterationResult, WorkerContext

WORKER_ENDPOINT = RemoteWorkerConnectionInfo(
    port=7644, server_key=generate_key_pair().public, grant_id="c1"
)
MANDATE = SignedRenewalAuthorization(b"a mandate", b"signed")
NO_WORK = LeaseWorkReply(None, next_in_ms=60_000)
ISSUED = IssuedCertificateChain("1f", b"leaf", b"issuing", b"root", 0, 0, 0)  # type: ignore[arg-type]  # timestamps are unused


@dataclass
class FakePeerSession:
    """A fake peer session that records requests and replies as the CA or as a member."""

    bind: Callable[[NodeEndpoint, str], RemoteWorkerConnectionInfo]
    asked: list[tuple[str, str, Any]] = field(default_factory=list)
    owners: list[str] = field(default_factory=list)

    def open(self, _paths: Paths, _membership: Membership, owner: str) -> FakePeerSession:
        """Record the expected member ID and return this object as the session."""
        self.owners.append(owner)
        return self

    def call(
        self,
        endpoint: NodeEndpoint,
        method: str,
        path: str,
        body: Any,
        kind: Any,
        *,
        timeout_s: float | None = None,
    ) -> Any:
        """Reply as the CA's gateway or as a member, depending on `kind`."""
        assert (method, timeout_s is not None) == ("POST", True)
        self.asked.append((endpoint.host, path, body))
        answers: dict[Any, Callable[[], Any]] = {
            RemoteWorkerConnectionInfo: lambda: self.bind(endpoint, body.public_key),
            RekeyCSRReply: lambda: RekeyCSRReply(b"csr"),
            CertificateInstallReply: lambda: CertificateInstallReply("1f", "served", ""),
        }
        return answers[kind]()

    def fetch(self, *_: Any, **__: Any) -> bytes:
        """Fail, because the loop must not call this."""
        raise AssertionError

    def abort(self) -> None:
        """Do nothing, because calls never block."""

    def close(self) -> None:
        """Do nothing."""

    def sent_public_keys(self) -> list[str]:
        """Return the public keys that were sent to the CA."""
        return [
            body.public_key
            for _, _, body in self.asked
            if isinstance(body, RegisterRemoteWorkerKeyBody)
        ]


def make_short_timeout_settings() -> Any:
    """Return settings with short timeouts."""
    return parse_settings({"renewal": {"peer_timeout": "2s"}}, "test")


@dataclass
class RemoteRenewalHarness:
    """The loop under test with the stub brokers of its own node and of the CA."""

    node: StubBroker
    ca: StubBroker
    context: WorkerContext
    loop: RemoteRenewalLoop
    session: FakePeerSession
    connections: list[RemoteEndpoint]
    stop: FakeStopSignal
    view: NodeView = field(default_factory=make_enrolled_node_view)
    work: list[LeaseWorkReply] = field(default_factory=list)

    def run_iteration(self) -> IterationResult:
        """Run one iteration of the loop."""
        return self.loop.run_iteration(self.context)

    def reject_key_registration(self, error: MeshError) -> None:
        """Make the CA reject every key registration with `error`."""

        def raise_given_error(_: NodeEndpoint, __: str) -> RemoteWorkerConnectionInfo:
            raise error

        self.session.bind = raise_given_error


@pytest.fixture
def remote_renewal_harness(paths: Paths, tmp_path: Path) -> Iterator[RemoteRenewalHarness]:
    """A harness for a member that is authorized as a remote worker. The CA has no work yet."""
    away = resolve_node_paths(tmp_path / "ca" / "certmesh.toml", make_short_timeout_settings())
    for directory in (away.run, away.data):
        directory.mkdir(parents=True, exist_ok=True)
    write_membership_file(paths)
    stop = FakeStopSignal()
    connections: list[RemoteEndpoint] = []

    def connect_to_ca_broker(remote: RemoteEndpoint, desk: WorkerContext) -> BrokerClient:
        connections.append(remote)
        name = f"remote-renewal-{len(connections)}"
        return BrokerClient(away, Service.REMOTE_RENEWAL, name, stopping=desk.stopping)

    session = FakePeerSession(lambda _endpoint, _key: WORKER_ENDPOINT)
    loop = RemoteRenewalLoop(
        make_short_timeout_settings(), paths, session.open, connect_to_ca_broker
    )
    with (
        StubBroker(paths) as node,
        StubBroker(away) as ca,
        open_worker_context(
            paths, make_short_timeout_settings(), Service.REMOTE_RENEWAL, stop
        ) as desk,
    ):
        found = RemoteRenewalHarness(node, ca, desk, loop, session, connections, stop)
        node.answers[GetNode] = lambda _: found.view
        ca.answers[LeaseWork] = lambda _: found.work.pop(0) if found.work else NO_WORK
        ca.answers[RenewWithLease] = lambda _: RenewalAnswer(ISSUED)
        ca.answers[CompleteWork] = lambda _: Ack()
        ca.answers[ReleaseLease] = lambda _: Ack()
        try:
            yield found
        finally:
            loop.close()


def make_renewal_lease_reply(number: int, host: str) -> LeaseWorkReply:
    """Return a work lease to renew `host`, with the CA's authorization for a remote worker."""
    item = RenewMember(host, "ab", endpoint(host), "01", 0, 3, MANDATE)  # type: ignore[arg-type]  # timestamp is unused
    return LeaseWorkReply(Lease(number, 60_000, item), next_in_ms=0)


def test_remote_worker_registers_its_key_and_renews_the_members_assigned_to_it(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.work = [
        make_renewal_lease_reply(1, "elm"),
        make_renewal_lease_reply(2, "fir"),
    ]
    outcome = remote_renewal_harness.run_iteration()
    assert (outcome.state, outcome.error) == ("renewing for node-a", "")
    assert outcome.next_in_ms == 5_000
    assert remote_renewal_harness.session.sent_public_keys() == [
        load_worker_key_pair(remote_renewal_harness.context.paths).public
    ]
    assert remote_renewal_harness.session.owners == ["", "ab", "ab"]
    (remote,) = remote_renewal_harness.connections
    assert (remote.addresses, remote.port, remote.server_key) == (
        ("127.0.0.1",),
        7644,
        WORKER_ENDPOINT.server_key,
    )
    bodies = [
        body
        for _, _, body in remote_renewal_harness.session.asked
        if isinstance(body, RekeyCSRRequestBody | InstallCertificateBody)
    ]
    assert [body.mandate for body in bodies] == [MANDATE] * 4
    done = {
        call.lease_id: call.result
        for call in remote_renewal_harness.ca.received_requests(CompleteWork)
    }
    assert done == {number: InstallResult("1f", "served", "", 0) for number in (1, 2)}
    assert not remote_renewal_harness.node.received_requests(CompleteWork)
    assert not [
        call for call in remote_renewal_harness.ca.received_requests(LeaseWork) if call.local
    ]


def test_key_is_registered_once_and_each_iteration_sends_a_heartbeat(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    for _ in range(3):
        remote_renewal_harness.run_iteration()
    assert (
        len(remote_renewal_harness.session.sent_public_keys())
        == len(remote_renewal_harness.connections)
        == 1
    )
    eventually(lambda: len(remote_renewal_harness.ca.received_requests(WorkerHeartbeat)) == 3)
    assert all(
        beat.within_ms > 5_000
        for beat in remote_renewal_harness.ca.received_requests(WorkerHeartbeat)
    )


def test_loop_is_idle_without_a_mesh_or_a_remote_primary(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    mesh = remote_renewal_harness.view.mesh
    assert mesh is not None
    for view, state in (
        (replace(remote_renewal_harness.view, mesh=replace(mesh, primary=None)), NO_PRIMARY),
        (
            replace(remote_renewal_harness.view, mesh=replace(mesh, primary=endpoint("node-b"))),
            NO_PRIMARY,
        ),
        (replace(remote_renewal_harness.view, role="primary"), LOCAL_PRIMARY),
    ):
        remote_renewal_harness.view = view
        assert remote_renewal_harness.run_iteration() == IterationResult(state=state)
    remote_renewal_harness.context.paths.membership.unlink()
    assert remote_renewal_harness.run_iteration() == IterationResult(state=NO_MESH)
    assert not remote_renewal_harness.session.asked


def test_unauthorized_worker_shows_the_enroll_command_and_logs_once(
    remote_renewal_harness: RemoteRenewalHarness, caplog: pytest.LogCaptureFixture
) -> None:
    hint = "on the CA: certmesh worker enroll node-b"
    remote_renewal_harness.reject_key_registration(
        ForbiddenError("nobody let renewal workers of node-b in", hint=hint)
    )
    for _ in range(3):
        outcome = remote_renewal_harness.run_iteration()
        state = "waiting for a grant: run on the CA: certmesh worker enroll node-b"
        assert (outcome.state, outcome.error) == (state, "")
        assert outcome.next_in_ms == 5_000
    assert len(get_logged_event_fields(caplog, EventName.WORKER_REFUSED)) == 1
    remote_renewal_harness.session.bind = lambda _endpoint, _key: WORKER_ENDPOINT
    assert remote_renewal_harness.run_iteration().state == "renewing for node-a"


def test_revoked_worker_disconnects_and_registers_a_new_key(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.run_iteration()
    used = load_worker_key_pair(remote_renewal_harness.context.paths).public

    def raise_revoked(_: LeaseWork) -> LeaseWorkReply:
        raise RevokedError("the key is not granted (any more)")

    answers, remote_renewal_harness.ca.answers[LeaseWork] = (
        remote_renewal_harness.ca.answers[LeaseWork],
        raise_revoked,
    )
    outcome = remote_renewal_harness.run_iteration()
    assert outcome.state.startswith("rejected: the key is not granted")
    assert outcome.next_in_ms == 250
    eventually(lambda: remote_renewal_harness.ca.received_requests(Goodbye))

    def reject_reused_key(_: NodeEndpoint, key: str) -> RemoteWorkerConnectionInfo:
        if key == used:
            raise KeyRejectedError("this key was used before")
        return WORKER_ENDPOINT

    remote_renewal_harness.ca.answers[LeaseWork] = answers
    remote_renewal_harness.session.bind = reject_reused_key
    assert remote_renewal_harness.run_iteration().state == "renewing for node-a"
    assert (
        load_worker_key_pair(remote_renewal_harness.context.paths).public
        == remote_renewal_harness.session.sent_public_keys()[-1]
        != used
    )
    assert remote_renewal_harness.connections[-1].pair.public != used


def test_iteration_fails_if_the_ca_also_rejects_the_workers_replacement_key(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.reject_key_registration(KeyRejectedError("this key was used before"))
    with pytest.raises(KeyRejectedError):
        remote_renewal_harness.run_iteration()
    assert (
        len(remote_renewal_harness.session.sent_public_keys())
        == len(set(remote_renewal_harness.session.sent_public_keys()))
        == 2
    )


def test_worker_registers_the_same_key_with_the_new_primary_after_failover(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.run_iteration()
    mesh = remote_renewal_harness.view.mesh
    assert mesh is not None
    remote_renewal_harness.view = replace(
        remote_renewal_harness.view, term=4, mesh=replace(mesh, primary=endpoint("node-c"))
    )
    assert remote_renewal_harness.run_iteration().state == "renewing for node-c"
    assert [host for host, _, _ in remote_renewal_harness.session.asked] == ["node-a", "node-c"]
    assert len(set(remote_renewal_harness.session.sent_public_keys())) == 1
    eventually(lambda: remote_renewal_harness.ca.received_requests(Goodbye))
    remote_renewal_harness.view = replace(remote_renewal_harness.view, role="primary")
    assert remote_renewal_harness.run_iteration().state == LOCAL_PRIMARY
    eventually(lambda: len(remote_renewal_harness.ca.received_requests(Goodbye)) == 2)


def test_not_primary_error_is_retried_soon_without_reporting_an_error(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.reject_key_registration(
        NotPrimaryError("node-a is not the primary of home")
    )
    outcome = remote_renewal_harness.run_iteration()
    assert (outcome.state, outcome.next_in_ms, outcome.error) == (PRIMARY_INACTIVE, 1_000, "")


def test_unreachable_ca_raises_and_the_next_iteration_registers_again(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.run_iteration()

    def raise_unreachable(_: LeaseWork) -> LeaseWorkReply:
        raise PeerUnreachableError("gone")

    remote_renewal_harness.ca.answers[LeaseWork] = raise_unreachable
    with pytest.raises(PeerUnreachableError):
        remote_renewal_harness.run_iteration()
    remote_renewal_harness.ca.answers[LeaseWork] = lambda _: NO_WORK
    remote_renewal_harness.run_iteration()
    assert (
        len(remote_renewal_harness.session.sent_public_keys())
        == len(remote_renewal_harness.connections)
        == 2
    )


def test_shutdown_releases_the_work_leases_of_renewals_in_progress(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:
    remote_renewal_harness.work = [make_renewal_lease_reply(7, "elm")]
    remote_renewal_harness.ca.answers[RenewWithLease] = lambda _: (
        remote_renewal_harness.stop.trigger()
    )
    remote_renewal_harness.run_iteration()
    released = eventually(lambda: remote_renewal_harness.ca.received_requests(ReleaseLease))
    assert [call.lease_id for call in released] == [7]
    assert not remote_renewal_harness.ca.received_requests(CompleteWork)
    assert not [
        body
        for _, _, body in remote_renewal_harness.session.asked
        if isinstance(body, InstallCertificateBody)
    ]


@pytest.mark.long
def test_shutdown_interrupts_a_hanging_key_registration(
    remote_renewal_harness: RemoteRenewalHarness,
) -> None:

    def trigger_stop_and_hang(_: NodeEndpoint, __: str) -> RemoteWorkerConnectionInfo:
        remote_renewal_harness.stop.trigger()
        eventually(lambda: False, within_s=1.5)
        raise AssertionError

    remote_renewal_harness.session.bind = trigger_stop_and_hang
    assert remote_renewal_harness.run_iteration() == IterationResult()
    assert not remote_renewal_harness.connections


def test_concurrent_processes_replacing_a_rejected_worker_key_get_the_same_new_key(
    paths: Paths,
) -> None:
    used = load_worker_key_pair(paths).public
    first = replace_rejected_curve_key(paths, used)
    assert first.public != used
    assert replace_rejected_curve_key(paths, used).public == first.public
    assert load_worker_key_pair(paths).public == first.public
