"""Send requests to a broker as different Unix users."""

import secrets
from pathlib import Path
from typing import Any, cast

from broker.client.protocol import error_from_fault
from broker.server.dispatch_hooks import build_dispatcher
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.processes.logic.peer_credentials import ServiceUIDAllowlist
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import WIRE_VERSION, encode
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.processes.liveness import (
    RegisterWorker,
)
from tests.support.mesh.in_process_broker import InProcessBroker

SERVICE_UID, GATEWAY_UID = 901, 902


class PeerCredentialHarness:
    """An in-process broker whose requests carry a peer UID and PID."""

    def __init__(self, home: Path) -> None:
        self.broker = InProcessBroker.create_with_new_mesh(home)
        uids = {s: GATEWAY_UID if s is Service.GATEWAY else SERVICE_UID for s in Service}
        self.dispatcher = build_dispatcher(self.broker.subsystems, ServiceUIDAllowlist(uids))

    def send[R: Reply](
        self, request: Request, kind: type[R], *, uid: int, pid: int, identity: bytes = b"one"
    ) -> R:
        """Send a request from this UID and PID and return the reply. Error replies are raised."""
        batch = self.dispatcher.start_request_batch()
        call = RequestEnvelope(secrets.token_bytes(16), 5000, cast("Any", request))
        address = f"localhost:{uid}:100:{pid}"
        incoming = IncomingMessage(cast("Any", None), identity, encode(call), address=address)
        entry = self.dispatcher.dispatch(batch, incoming)
        assert entry is not None
        self.dispatcher.finish(batch, [entry])
        if isinstance(entry.reply, ErrorReply):
            raise error_from_fault(entry.reply)
        assert isinstance(entry.reply, kind), entry.reply
        return entry.reply

    def list_denied_audit_actors(self) -> list[str]:
        """Return the actors of the denied actions in the audit log."""
        rows = self.broker.ledger.list_audit_rows(0, 1000)
        return [row.actor for row in rows if row.event == "action.refused"]


def make_worker_registration(service: Service, pid: int = 10, instance: str = "") -> RegisterWorker:
    """Return a worker registration message."""
    return RegisterWorker(service, instance or service.value, "boot", pid, WIRE_VERSION)
