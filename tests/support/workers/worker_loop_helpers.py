"""Helpers for worker loop tests: a real `WorkerContext` for the stub broker, and sample data."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from broker.client import BrokerClient, Subscription
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Event
from broker.wire.cluster.signed_statements import (
    KeyHolderRoleReport,
    SignedJournalHead,
    SignedPrimaryHeartbeat,
    SignedStatementGossip,
)
from broker.wire.ids import Service
from broker.wire.node import Membership, MeshView, NodeEndpoint, NodeView
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.shared.certificates.store import CertificateStore
from workers.shared.loop import WorkerContext
from workers.shared.peers.session import PeerSession

PIN = "ab" * 32
GOSSIP = SignedStatementGossip(
    beats=(SignedPrimaryHeartbeat(body=b"a beat", signature=b"signed"),),
    head=SignedJournalHead(body=b"a head", signature=b"signed"),
)
"""Placeholder gossip. Workers only relay it; brokers verify it."""
REPOSITORY = Path(__file__).parents[3]


class FakeStopSignal:
    """A stand-in for `StopSignal` that the test triggers."""

    def __init__(self) -> None:
        self._asked = False
        self._reader, self._writer = socket.socketpair()

    def trigger(self) -> None:
        """Ask the process to stop."""
        self._asked = True
        self._writer.send(b"\0")

    def fileno(self) -> int:
        """Return the descriptor for the poller."""
        return self._reader.fileno()

    def requested(self) -> bool:
        """Return whether a stop was requested."""
        return self._asked

    def close(self) -> None:
        """Close both ends of the stop signal's channel."""
        self._reader.close()
        self._writer.close()


@contextmanager
def open_worker_context(
    paths: Paths,
    settings: Settings,
    service: Service,
    stop: FakeStopSignal | None = None,
    wakes: tuple[type[Event], ...] = (),
) -> Iterator[WorkerContext]:
    """Yield a worker context, registered with the broker at `paths` and subscribed to `wakes`."""
    stop = stop or FakeStopSignal()
    try:
        with (
            BrokerClient(paths, service, service.value, stopping=stop.requested) as link,
            Subscription(paths, wakes) as events,
        ):
            link.introduce()
            yield WorkerContext(link, paths, settings, stop, events)  # type: ignore[arg-type]  # a fake stop signal
    finally:
        stop.close()


def install_certificate_and_membership(
    paths: Paths, ca: SmallCA, host: str = "node-b"
) -> Membership:
    """Give this node a certificate of `ca` and a membership in its mesh."""
    store = CertificateStore(paths.certificates, host)
    store.install(ca.sign_csr(store.prepare_csr(), host), ca.issuing, ca.root)
    return write_membership_file(paths, host, pin=ca.pin, root_pem=ca.root_pem)


def write_membership_file(
    paths: Paths, host: str = "node-b", *, pin: str = PIN, root_pem: str = ""
) -> Membership:
    """Write the membership of `host`."""
    membership = Membership(
        mesh_id="01" * 16,
        mesh_name="home",
        pin=pin,
        root_pem=root_pem,
        host=host,
        member_id="02" * 16,
        server_name=f"{host}.{DOMAIN}",
        primary=endpoint("node-a"),
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))
    return membership


def open_peer_session(paths: Paths, membership: Membership) -> PeerSession:
    """Open a real peer session."""
    return PeerSession(paths, membership, timeout_s=10.0)


def start_worker_process(module: str, paths: Paths, *flags: str) -> subprocess.Popen[str]:
    """Start a worker as a subprocess. The caller must wait for it."""
    argv = [sys.executable, "-m", module, str(paths.settings), *flags]
    return subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=REPOSITORY
    )


def endpoint(host: str, port: int = 7643, address: str = "127.0.0.1") -> NodeEndpoint:
    """Return the endpoint of a node."""
    return NodeEndpoint(
        host=host,
        addresses=(address,),
        enroll_port=7642,
        mesh_port=port,
        server_name=f"{host}.{DOMAIN}",
    )


def make_role_report(host: str = "node-a", **changes: Any) -> KeyHolderRoleReport:
    """Return the role report of the primary of term 3. `changes` overrides fields."""
    claim = KeyHolderRoleReport(
        host=host,
        role="primary",
        serving=True,
        term=3,
        highest_term=3,
        version_term=3,
        sequence=9,
        hash="cd" * 32,
        promotable=True,
    )
    return msgspec.structs.replace(claim, **changes)


def make_enrolled_node_view(host: str = "node-b", **changes: Any) -> NodeView:
    """Return the `NodeView` of a member whose primary is node-a. `changes` overrides fields."""
    mesh = MeshView(
        mesh_id="01" * 16,
        name="home",
        domain=DOMAIN,
        pin=PIN,
        term=3,
        primary=endpoint("node-a"),
    )
    node = NodeView(
        host=host,
        role="member",
        ca="absent",
        term=3,
        sequence=40,
        bundle_sequence=7,
        bundle_term=3,
        mesh=mesh,
        member_id="02" * 16,
    )
    return msgspec.structs.replace(node, **changes)


def get_logged_event_fields(caplog: Any, event: EventName) -> list[dict[str, Any]]:
    """Return the fields of the captured log records for `event`."""
    lines = [record.msg for record in caplog.records if isinstance(record.msg, dict)]
    return [line for line in lines if line["event"] == event.value]
