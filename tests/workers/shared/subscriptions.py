"""Wait for a worker's event subscription, which takes effect a moment after it is opened."""

from broker.wire.messages import AnyEvent
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker
from workers.shared.loop import WorkerContext


def wait_until_subscribed(
    broker: StubBroker, context: WorkerContext, probe: AnyEvent, last: AnyEvent
) -> None:
    """Publish `probe` until it arrives, and then discard every copy of it.

    Events arrive in order, so no copy follows `last`, which must differ from `probe`.
    """
    events = context.events
    assert events is not None
    broker.publish_until(probe, lambda: events.socket.poll(0))
    broker.publish(last)
    eventually(lambda: last in iter(events.receive, None))
