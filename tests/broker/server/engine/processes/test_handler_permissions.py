"""The table of which service may send which request."""

from typing import get_args

import pytest

from broker.server.handlers import HANDLERS
from broker.wire.authority.ca import LockAuthority, UnlockAuthority
from broker.wire.base import Request
from broker.wire.hosts.approval import DecideApproval
from broker.wire.hosts.roster import RevokeMember
from broker.wire.ids import Service
from broker.wire.messages import AnyRequest
from broker.wire.node import GetNode
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from tests.support.allowed import ALLOWED, EVERYONE


def test_permission_table_covers_every_service() -> None:
    assert set(ALLOWED) == set(Service)


def test_every_request_has_handler_and_allowed_sender() -> None:
    kinds = set(get_args(AnyRequest))
    allowed: set[type[Request]] = set().union(*ALLOWED.values())
    assert set(HANDLERS) == kinds
    assert allowed == kinds


@pytest.mark.parametrize("service", [s for s in Service if s is not Service.CONSOLE])
def test_only_console_may_send_operator_requests(service: Service) -> None:
    operator: set[type[Request]] = {UnlockAuthority, LockAuthority, DecideApproval, RevokeMember}
    assert not operator & ALLOWED[service]


def test_unlisted_requests_are_forbidden() -> None:
    """The table of which service may send which request is an allowlist."""
    assert HANDLERS[LockAuthority].allowed_services == {Service.CONSOLE}
    assert {RegisterWorker, WorkerHeartbeat, Goodbye, GetNode} == EVERYONE
