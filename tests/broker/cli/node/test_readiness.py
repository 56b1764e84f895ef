"""The readiness check of `certmesh up`, which waits only for processes on this machine."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.cli.node.readiness import CORE_PROCESSES, check_readiness
from broker.cli.node.supervisor import SupervisedProgram
from broker.common.errors import ForbiddenError, MeshError, UnavailableError
from broker.common.settings.sections import ListenSettings, Settings
from broker.wire.node import GetNode, NodeView, WorkersView, WorkerView
from tests.support.cli.sample_views import node

RENEWAL = SupervisedProgram("renewal-0", "renewal", "RUNNING", 7, 0, "", Path("renewal-0.log"))


class FakeSupervisor:
    """A fake supervisor that lists the given programs (by default, one running renewal worker)."""

    def __init__(self, program: SupervisedProgram = RENEWAL, *more: SupervisedProgram) -> None:
        self._programs = (program, *more)

    def list_programs(self) -> tuple[SupervisedProgram, ...]:
        return self._programs

    def backoff_remaining_ms(self, program: SupervisedProgram) -> int:
        """Return the restart delay, which is always zero."""
        del program
        return 0


class FakeConsoleClient:
    """A fake console API client that serves the node view and the worker list."""

    def __init__(
        self, *workers: WorkerView, mesh: object = None, held: str = "", role: str = "none"
    ) -> None:
        self._workers, self._held = workers, held
        self._mesh, self._role = mesh, role

    def call(self, request: object) -> object:
        if request == GetNode():
            view = NodeView("atlas", "none", "absent", 0, 0, 0, cast("Any", self._mesh))
            return replace(view, held=self._held, role=self._role)
        return WorkersView(self._workers, 1, 1)


def make_renewal_worker_view(instance: str, liveness: str) -> WorkerView:
    """Build a `WorkerView` for a renewal worker."""
    return WorkerView(instance, "renewal", 7, liveness, "RUNNING", 0, "", None, "", None, 0)


def get_not_ready_reason(
    *workers: WorkerView, mesh: object = None, program: SupervisedProgram = RENEWAL
) -> str:
    """Run `check_readiness` and return what it is waiting for, or "" if the node is ready."""
    console = FakeConsoleClient(*workers, mesh=mesh)
    return check_readiness(
        cast("Any", FakeSupervisor(program)), cast("Any", console), Settings()
    ).waiting_for


def test_readiness_waits_for_local_worker_to_register_with_broker() -> None:
    assert get_not_ready_reason(make_renewal_worker_view("renewal-0", "ready")) == ""
    assert "renewal-0" in get_not_ready_reason(make_renewal_worker_view("renewal-0", "dead"))


@pytest.mark.parametrize(
    ("name", "state", "expected"),
    [
        ("renewal-0", "STARTING", ""),
        ("renewal-0", "BACKOFF", "the renewal-0 process (BACKOFF)"),
        ("broker", "STARTING", ""),
        ("renewal-1", "STARTING", "the renewal-1 process (STARTING)"),
    ],
)
def test_readiness_accepts_registered_program_that_is_still_starting(
    name: str, state: str, expected: str
) -> None:
    program = replace(RENEWAL, name=name, state=state)
    assert (
        get_not_ready_reason(make_renewal_worker_view("renewal-0", "ready"), program=program)
        == expected
    )


@pytest.mark.parametrize(("role", "count"), [("member", 1), ("standby", 2)])
def test_readiness_does_not_count_extra_renewal_workers_on_plain_member(
    role: str, count: int
) -> None:
    """On a plain member the extra renewal workers stop after a second, so `up` does not count them.

    Counting them would give an unstable total.
    """
    table = FakeSupervisor(RENEWAL, replace(RENEWAL, name="renewal-1", group="renewal-more"))
    console = FakeConsoleClient(make_renewal_worker_view("renewal-0", "ready"), role=role)
    assert check_readiness(cast("Any", table), cast("Any", console), Settings()).programs == count


def test_readiness_does_not_wait_for_remote_worker() -> None:
    assert (
        get_not_ready_reason(
            make_renewal_worker_view("renewal-0", "ready"),
            make_renewal_worker_view("nas/remote-renewal-0", "dead"),
        )
        == ""
    )


def test_readiness_waits_for_first_certificate_check() -> None:
    """Otherwise the first `status` after `up` would warn that there is no certificate."""
    new_worker = make_renewal_worker_view("renewal-0", "ready")
    assert "certificate" in get_not_ready_reason(new_worker, mesh=object())
    assert get_not_ready_reason(replace(new_worker, last_success_at=1), mesh=object()) == ""
    assert get_not_ready_reason(replace(new_worker, last_error="no room"), mesh=object()) == ""


def test_readiness_fails_immediately_on_restored_node_if_another_node_is_primary() -> None:
    new_worker = replace(make_renewal_worker_view("renewal-0", "ready"), last_success_at=1)
    console = FakeConsoleClient(
        new_worker, mesh=object(), held="birch leads: certmesh ca destroy here"
    )
    closed_port = Settings(listen=ListenSettings(mesh="127.0.0.1:1"))
    with pytest.raises(UnavailableError, match="certmesh ca destroy here"):
        check_readiness(cast("Any", FakeSupervisor()), cast("Any", console), closed_port)


def test_readiness_on_a_member_does_not_wait_for_a_stopping_approval_worker() -> None:
    stopping = replace(RENEWAL, name="approval", group="approval", state="STOPPING")
    replies = {GetNode(): replace(node(), role="member", mesh=None)}
    api = SimpleNamespace(call=lambda request: replies.get(request, WorkersView((), 1, 1)))
    assert check_readiness(FakeSupervisor(stopping), api, Settings()).waiting_for == ""


@pytest.mark.parametrize(
    ("error", "suffix"),
    [(UnavailableError("no socket"), ""), (ForbiddenError("no"), " (forbidden)")],
)
def test_readiness_message_includes_an_api_error_only_if_it_is_unexpected(
    error: MeshError, suffix: str
) -> None:
    api = SimpleNamespace(call=Mock(side_effect=error))
    readiness = check_readiness(FakeSupervisor(), api, Settings())
    assert readiness.waiting_for == f"{CORE_PROCESSES}{suffix}"
