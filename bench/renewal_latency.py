"""Benchmark end-to-end renewal between two real nodes, without hooks."""

import threading
import time

from bench.loopback_nodes import (
    TIMEOUT_S,
    BenchNode,
    primary_with_one_member_at_a_time,
    require_reply_type,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import RawBrokerClient
from broker.client import Subscription
from broker.wire.base import Ack
from broker.wire.events import CertificateChanged
from broker.wire.hosts.renewal import ForceRenewal

RENEWALS = 12
"""Renewals per member. A member with more than 16 valid certificates is throttled."""

WARM_UP = 2
REST_S = 0.3


def measure() -> list[BenchmarkResult]:
    """Measure the time from a renewal request until the new certificate is installed."""
    with primary_with_one_member_at_a_time() as (_, members):
        took = [took_ms for member in members for took_ms in _time_renewals_ms(member)]
    return [summarize_samples("renewal", took, "ms")]


def _time_renewals_ms(member: BenchNode) -> list[float]:
    """Time repeated renewals, each until the member's broker publishes the certificate change."""
    client: RawBrokerClient = member.client()
    with Subscription(member.paths, (CertificateChanged,)) as events:
        took = [_time_one_renewal_ms(client, events) for _ in range(WARM_UP + RENEWALS)]
    client.close()
    return took[WARM_UP:]


def _time_one_renewal_ms(client: RawBrokerClient, events: Subscription) -> float:
    threading.Event().wait(REST_S)  # let the previous renewal be reported to the primary
    while events.receive() is not None:
        pass
    began = time.perf_counter()
    require_reply_type(client.ask(ForceRenewal("bench")), Ack)
    if not events.socket.poll(int(TIMEOUT_S * 1000)):
        raise TimeoutError("the certificate did not change")
    return (time.perf_counter() - began) * 1000
