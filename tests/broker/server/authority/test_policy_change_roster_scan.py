"""A policy change scans a large roster in steps, so the broker keeps serving requests."""

import secrets
from pathlib import Path
from typing import Any

import pytest

from broker.common.errors import ConflictError
from broker.server.authority.names import policy as walking
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import ErrorReply, Request
from broker.wire.ids import Service
from tests.broker.server.authority.policy_helpers import (
    DAY_S,
    count_journal_events,
    enroll_host_by_invite,
)
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.polling import eventually


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """A primary that requires no approval."""
    return InProcessBroker.create_with_new_mesh(home)


@pytest.fixture
def one_member_per_scan_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scan one member per step, so that a few members behave like a large roster."""
    monkeypatch.setattr(walking, "MEMBERS_PER_STEP", 1)
    monkeypatch.setattr(walking, "INLINE_STEPS_MAX", 1)


def send_deferred_request(broker: InProcessBroker, request: Request) -> bytes:
    """Send a request whose reply is deferred, and return its ID."""
    identity, request_id = broker.register_worker(Service.CONSOLE), secrets.token_bytes(16)
    assert broker.dispatch_request_batch([(identity, request, request_id)]) == []
    return request_id


def wait_for_reply(broker: InProcessBroker, request_id: bytes) -> object:
    """Process background completions, one batch each, until the request's reply arrives."""

    def poll_for_reply() -> object:
        for then, outcome in broker.subsystems.core.background.pop_completed_jobs():
            batch = broker.dispatcher.start_request_batch()
            then(batch, outcome)
            outgoing: list[Any] = []
            broker.dispatcher.finish(batch, outgoing)
            for entry in outgoing:
                if entry.caller.request_id == request_id:
                    return entry.reply
        return None

    return eventually(poll_for_reply)


@pytest.mark.usefixtures("one_member_per_scan_step")
def test_broker_serves_other_requests_during_policy_scan(
    broker: InProcessBroker,
) -> None:
    for host in ("birch", "cedar", "dune"):
        enroll_host_by_invite(broker, host, f"{host}.home.arpa")
    waiting = send_deferred_request(
        broker, SetPolicy(PolicyPatch(names=("*.internal", "*.local")), "ann")
    )
    assert count_journal_events(broker, "policy.changed") == 0
    enroll_host_by_invite(broker, "elm")  # served while the scan is in progress
    view = wait_for_reply(broker, waiting)
    assert isinstance(view, PolicyView)
    assert [line.host for line in view.outside] == ["birch", "cedar", "dune"]
    assert count_journal_events(broker, "policy.changed") == 1


@pytest.mark.usefixtures("one_member_per_scan_step")
def test_second_of_two_concurrent_policy_changes_gets_conflict(broker: InProcessBroker) -> None:
    enroll_host_by_invite(broker, "birch")
    first = send_deferred_request(broker, SetPolicy(PolicyPatch(leaf_lifetime_s=20 * DAY_S), "ann"))
    second = send_deferred_request(
        broker, SetPolicy(PolicyPatch(leaf_lifetime_s=40 * DAY_S), "bob")
    )
    replies: dict[bytes, object] = {}

    def both_requests_have_replies() -> bool:
        for then, outcome in broker.subsystems.core.background.pop_completed_jobs():
            batch = broker.dispatcher.start_request_batch()
            then(batch, outcome)
            outgoing: list[Any] = []
            broker.dispatcher.finish(batch, outgoing)
            replies.update({entry.caller.request_id: entry.reply for entry in outgoing})
        return {first, second} <= set(replies)

    eventually(both_requests_have_replies)
    assert isinstance(replies[first], PolicyView)
    late = replies[second]
    assert isinstance(late, ErrorReply)
    assert late.code == ConflictError.code.value
    assert broker.subsystems.node.require_active_primary_role().policy.leaf_lifetime_s == 20 * DAY_S


def test_policy_change_is_dropped_if_caller_timed_out(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(walking, "MEMBERS_PER_STEP", 2)
    monkeypatch.setattr(walking, "INLINE_STEPS_MAX", 1)
    enroll_host_by_invite(broker, "birch")
    waiting = send_deferred_request(
        broker, SetPolicy(PolicyPatch(leaf_lifetime_s=20 * DAY_S), "ann")
    )
    del broker.subsystems.core.waiting[waiting]

    def run_completed_scan_steps() -> bool:
        found = broker.subsystems.core.background.pop_completed_jobs()
        for then, outcome in found:
            batch = broker.dispatcher.start_request_batch()
            then(batch, outcome)
            broker.dispatcher.finish(batch, [])
        return bool(found)

    eventually(run_completed_scan_steps)
    assert count_journal_events(broker, "policy.changed") == 0


def test_policy_scan_step_reads_one_bounded_page(broker: InProcessBroker) -> None:
    policy = broker.subsystems.node.require_active_primary_role().policy
    limits = []

    class EndlessRoster:
        def member_names_page(self, _after: str, limit: int) -> list[tuple[str, str, Any, bool]]:
            limits.append(limit)
            return [(f"{n:032x}", f"host-{n}", ("nas.local",), True) for n in range(limit)]

    walking.PolicyViolationScan(policy, "home.internal").scan_next_page_of_members(EndlessRoster())
    assert limits == [walking.MEMBERS_PER_STEP]
