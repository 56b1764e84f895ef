"""Subscriptions to broker events: receiving never blocks, and bad messages are skipped."""

from broker.client import Subscription
from broker.common.runtime.paths import Paths
from broker.wire.codec import encode
from broker.wire.events import BundleChanged, RoleChanged, RosterChanged
from broker.wire.messages import AnyEvent
from tests.support.polling import eventually
from tests.support.stub_broker import StubBroker


def _drain_events(events: Subscription) -> list[AnyEvent]:
    return list(iter(events.receive, None))


def _wait_until_subscribed(broker: StubBroker, events: Subscription, event: AnyEvent) -> None:
    broker.publish_until(event, lambda: events.socket.poll(0))
    # More copies may be on their way. Events arrive in order, so none follows this one.
    last = RosterChanged(term=2, sequence=0)
    broker.publish(last)
    eventually(lambda: last in _drain_events(events))


def test_subscription_receives_only_requested_event_types(paths: Paths) -> None:
    with StubBroker(paths) as broker, Subscription(paths, (RosterChanged, BundleChanged)) as events:
        _wait_until_subscribed(broker, events, RosterChanged(term=1, sequence=0))
        broker.publish(RoleChanged(role="primary", term=1))
        broker.publish(BundleChanged(bundle_sequence=9))
        eventually(lambda: events.socket.poll(0))
        assert _drain_events(events) == [BundleChanged(bundle_sequence=9)]


def test_subscription_skips_malformed_events(paths: Paths) -> None:
    with StubBroker(paths) as broker, Subscription(paths, (RosterChanged,)) as events:
        _wait_until_subscribed(broker, events, RosterChanged(term=1, sequence=0))
        good = RosterChanged(term=1, sequence=5)
        broker.publish_raw([b"roster-moved"])
        broker.publish_raw([b"roster-moved", b"\x09", encode(good)[1]])
        broker.publish_raw([b"roster-moved", b"\x01", b"\xc1"])
        broker.publish(good)
        found = eventually(lambda: _drain_events(events))
        assert found == [good]


def test_receive_does_not_block_without_broker(paths: Paths) -> None:
    with Subscription(paths, (RosterChanged,)) as events:
        assert events.receive() is None


def test_subscription_reconnects_after_broker_restart(paths: Paths) -> None:
    with StubBroker(paths) as broker, Subscription(paths, (RosterChanged,)) as events:
        _wait_until_subscribed(broker, events, RosterChanged(term=1, sequence=0))
        broker.restart()
        _wait_until_subscribed(broker, events, RosterChanged(term=1, sequence=1))
