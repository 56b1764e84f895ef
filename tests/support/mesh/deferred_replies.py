"""Waits for broker replies that depend on a background thread."""

import secrets

from broker.client.protocol import error_from_fault
from broker.server.engine.core.dispatch import OutgoingReply
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.polling import eventually


def wait_for_deferred_reply[R: Reply](
    broker: InProcessBroker, request: Request, kind: type[R]
) -> R:
    """Send an admin API request and wait for the reply that follows its background job."""
    identity, request_id = broker.register_worker(Service.CONSOLE), secrets.token_bytes(16)
    replies = [
        entry.reply for entry in broker.dispatch_request_batch([(identity, request, request_id)])
    ]

    def poll_replies() -> bool:
        batch = broker.dispatcher.start_request_batch()
        for callback, outcome in broker.subsystems.core.background.pop_completed_jobs():
            callback(batch, outcome)
        outgoing: list[OutgoingReply] = []
        broker.events.extend(broker.dispatcher.finish(batch, outgoing))
        late = (entry for entry in outgoing if entry.caller.request_id == request_id)
        replies.extend(entry.reply for entry in late)
        return bool(replies)

    eventually(poll_replies)
    if isinstance(replies[0], ErrorReply):
        raise error_from_fault(replies[0])
    assert isinstance(replies[0], kind), replies[0]
    return replies[0]
