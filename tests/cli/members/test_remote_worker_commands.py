"""`certmesh worker` against a fake console."""

import json

from broker.errors import NotFoundError, PolicyRefusedError
from broker.runtime.exit_codes import Exit
from broker.wire.remote_workers import RemoteWorkersView, RemoteWorkerView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.cli.sample_views import NOW
from tests.support.stub_broker import make_unenrolled_node_view

KEY = "ab" * 32
ENROLLED = RemoteWorkerView("c1", "nas", "a1", "enrolled", "", NOW, "ann")
BOUND = RemoteWorkerView("c1", "nas", "a1", "bound", KEY, NOW, "ann", connected=2, renewals=31)
REVOKED = RemoteWorkerView("c0", "nas", "a1", "revoked", KEY, NOW, "bob")


def stub_enroll_replies(
    console: FakeConsole, listen: str = "0.0.0.0:7645", host: str = "atlas"
) -> None:
    """Set the console replies that `worker enroll` needs."""
    console.answer("POST", "/v1/remote-workers", ENROLLED)
    console.answer("GET", "/v1/remote-workers", RemoteWorkersView((ENROLLED,), listen))
    console.answer("GET", "/v1/node", make_unenrolled_node_view(host))


def test_worker_enroll_requires_confirmation_and_prints_next_step(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    stub_enroll_replies(console)
    result = certmesh("worker", "enroll", "nas", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    assert not console.asked
    result = certmesh("worker", "enroll", "nas", "--yes")
    assert (result.status, "authorized" in result.out) == (Exit.OK, True)
    assert "remote_renewal" in result.err
    assert "[listen]" not in result.err
    assert json.loads(console.asked[0].body) == {"host": "nas", "dry_run": False}


def test_worker_enroll_warns_if_listener_is_off_or_host_is_primary(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    stub_enroll_replies(console, listen="", host="nas")
    result = certmesh("worker", "enroll", "nas", "--yes")
    assert "[listen]" in result.err
    assert "nas is the primary" in result.err


def test_worker_enroll_and_revoke_dry_run_need_no_confirmation(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    stub_enroll_replies(console)
    result = certmesh("worker", "enroll", "nas", "--dry-run", "--no-input")
    assert (result.status, "would be authorized" in result.out) == (Exit.OK, True)
    assert json.loads(console.asked[0].body)["dry_run"] is True
    console.answer("POST", "/v1/remote-workers/nas/revoke", REVOKED)
    result = certmesh("worker", "revoke", "nas", "--dry-run", "--no-input")
    assert (result.status, "would be revoked" in result.out) == (Exit.OK, True)
    assert json.loads(console.asked[-1].body) == {"dry_run": True}


def test_worker_revoke_requires_confirmation(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer("POST", "/v1/remote-workers/nas/revoke", REVOKED)
    result = certmesh("worker", "revoke", "nas", "--no-input")
    assert (result.status, "--yes" in result.err) == (Exit.USAGE, True)
    result = certmesh("worker", "revoke", "nas", "--yes", "--json")
    assert (result.status, result.body["state"]) == (Exit.OK, "revoked")
    assert result.body["schema"] == "certmesh.worker-revoke/1"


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
