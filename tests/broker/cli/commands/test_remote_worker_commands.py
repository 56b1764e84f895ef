"""`certmesh worker`."""

import pytest

from broker.common.errors import NotFoundError, PolicyRefusedError
from broker.common.runtime.exit_codes import Exit
from broker.wire.processes.remote_workers import RemoteWorkersView, RemoteWorkerView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW, node

KEY = "ab" * 32
BOUND = RemoteWorkerView("c1", "nas", "a1", "bound", KEY, NOW, "ann", connected=2, renewals=31)
REVOKED = RemoteWorkerView("c0", "nas", "a1", "revoked", KEY, NOW, "bob")


def list_grants(certmesh: Certmesh) -> list[tuple[str, str]]:
    grants = certmesh("worker", "list", "--json").body["workers"]
    return [(grant["host"], grant["state"]) for grant in grants]


@pytest.mark.usefixtures("real_mesh")
def test_worker_enroll_requires_confirmation_and_prints_next_step(certmesh: Certmesh) -> None:
    result = certmesh("worker", "enroll", "nas", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    assert list_grants(certmesh) == []
    result = certmesh("worker", "enroll", "nas", "--yes")
    assert (result.status, "authorized" in result.out) == (Exit.OK, True)
    assert "remote_renewal" in result.err
    assert list_grants(certmesh) == [("nas", "enrolled")]


@pytest.mark.usefixtures("real_broker")
def test_worker_enroll_warns_if_listener_is_off_or_host_is_primary(certmesh: Certmesh) -> None:
    result = certmesh("worker", "enroll", "atlas", "--yes")
    assert "[listen]" in result.err
    assert "atlas is the primary" in result.err


@pytest.mark.usefixtures("real_broker")
def test_worker_enroll_and_revoke_dry_run_need_no_confirmation(certmesh: Certmesh) -> None:
    result = certmesh("worker", "enroll", "atlas", "--dry-run", "--no-input")
    assert (result.status, "would be authorized" in result.out) == (Exit.OK, True)
    assert list_grants(certmesh) == []
    certmesh("worker", "enroll", "atlas", "--yes")
    result = certmesh("worker", "revoke", "atlas", "--dry-run", "--no-input")
    assert (result.status, "would be revoked" in result.out) == (Exit.OK, True)
    assert list_grants(certmesh) == [("atlas", "enrolled")]


@pytest.mark.usefixtures("real_broker")
def test_worker_revoke_requires_confirmation(certmesh: Certmesh) -> None:
    certmesh("worker", "enroll", "atlas", "--yes")
    result = certmesh("worker", "revoke", "atlas", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    result = certmesh("worker", "revoke", "atlas", "--yes", "--json")
    assert (result.status, result.body["schema"]) == (Exit.OK, "certmesh.worker-revoke/1")
    assert list_grants(certmesh) == [("atlas", "revoked")]


def test_worker_command_errors_map_to_exit_codes(console: FakeConsole, certmesh: Certmesh) -> None:
    error = PolicyRefusedError("no decision without a name", hint="--operator NAME")
    console.set_error_reply("POST", "/v1/remote-workers", error, 422)
    assert certmesh("worker", "enroll", "nas", "--yes").status == Exit.REFUSED
    console.set_error_reply("POST", "/v1/remote-workers/no/revoke", NotFoundError("none"), 404)
    assert certmesh("worker", "revoke", "no", "--yes").status == Exit.FAILED


def test_worker_list_shows_state_and_counters_of_each_authorized_remote_worker(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    view = RemoteWorkersView((BOUND, REVOKED), "0.0.0.0:7645")
    console.answer("GET", "/v1/remote-workers", view)
    result = certmesh("worker", "list")
    assert [line.split()[:4] for line in result.out.splitlines()[1:]] == [
        ["nas", "bound", "2", "31"],
        ["nas", "revoked", "-", "0"],
    ]
    assert KEY not in result.out
    assert "0.0.0.0:7645" in result.err
    body = certmesh("worker", "list", "--json").body
    assert (body["schema"], body["workers"][0]["public_key"]) == ("certmesh.worker-list/1", KEY)
    console.answer("GET", "/v1/remote-workers", RemoteWorkersView(()))
    assert "not listening for remote workers" in certmesh("worker", "list").err


def test_worker_enroll_does_not_warn_if_the_listener_is_open(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    console.answer("POST", "/v1/remote-workers", BOUND)
    console.answer("GET", "/v1/remote-workers", RemoteWorkersView((BOUND,), "0.0.0.0:7645"))
    console.answer("GET", "/v1/node", node())
    result = certmesh("worker", "enroll", "nas", "--yes")
    assert (result.status, "[listen]" in result.err) == (Exit.OK, False)
