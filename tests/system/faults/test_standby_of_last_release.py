"""A mesh whose standby runs an earlier release, before and after its upgrade."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.cli.node.readiness import accepts_tcp_connections
from broker.common.runtime.exit_codes import Exit
from broker.wire import codec
from tests.support.faults.releases import ROOT, export_release
from tests.support.faults.runbook import ADDRESSES, RunbookRunner
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

pytestmark = [pytest.mark.long, pytest.mark.faults, pytest.mark.mesh, pytest.mark.timeout(900)]
RELEASE_WITHOUT_REPORTS = "5d16d45"
RELEASE_WITHOUT_SHARING = "72c9a09"
FIRST_PORT, WAIT_S = reserve_ports(), 120
CHANGES = (
    ("trust", "page", "--port", str(FIRST_PORT + 2)),
    ("notify", "add", "webhook", "http://127.0.0.1:9/", "--no-test"),
    ("acme", "enable", "--port", str(FIRST_PORT + 3)),
    ("backup", "schedule", "--keep", "3"),
)
PRINT_REQUESTS = """
try:
    from broker.server.handlers import HANDLERS
except ImportError:
    from broker.handlers import HANDLERS  # before 0.6.0
from broker.wire import codec, messages
from sample_messages import make_sample_message
for kind, declared in HANDLERS.items():
    if declared.is_forwardable:
        call = messages.RequestEnvelope(bytes(16), 5000, make_sample_message(kind))
        encode = getattr(codec, "encode_forwarded", lambda call: codec.encode(call)[1])
        print(encode(call).hex())
"""


@pytest.fixture
def runner(release: str) -> Iterator[RunbookRunner]:
    found = RunbookRunner(Path(tempfile.mkdtemp(prefix="cmr-", dir="/tmp")), first_port=FIRST_PORT)
    try:
        (found.directory / "safe").mkdir(mode=0o700)
        found.sources["birch"] = export_release(release, found.directory / "release")
        found.create_mesh("birch")
        # With a short grace period, a restart on a busy machine would change the roles.
        for machine in ("atlas", "birch"):
            found.run(machine, "certmesh", "config", "set", "failover.grace", "60s")
        found.run("atlas", "certmesh", "standby", "nominate", "birch", "--wait", "2m")
        yield found
    finally:
        found.close()


def ask(runner: RunbookRunner, machine: str, *words: str) -> Any:
    return json.loads(runner.run_command_unchecked(machine, "certmesh", *words, "--json").stdout)


def list_gaps(runner: RunbookRunner) -> dict[str, str]:
    (standby,) = (
        line for line in ask(runner, "atlas", "status")["standbys"] if line["host"] == "birch"
    )
    assert standby["state"] == "ready"
    return {gap["feature"]: gap["hint"] for gap in standby["gaps"]}


@pytest.mark.journey
@pytest.mark.parametrize("commit", [RELEASE_WITHOUT_REPORTS, "fec897e", "4bd7888", "3490177"])
def test_forwarded_requests_keep_their_released_encoding(tmp_path, commit) -> None:
    """List a new field of such a request in `codec._ADDED_FIELDS`."""
    release = export_release(commit, tmp_path / "release")
    show = ("git", "-C", str(ROOT), "show", f"{commit}:tests/support/sample_messages.py")
    (release / "sample_messages.py").write_bytes(subprocess.check_output(show))
    lines = subprocess.check_output((sys.executable, "-c", PRINT_REQUESTS), cwd=release, text=True)
    assert lines
    for envelope in map(bytes.fromhex, lines.split()):
        call = codec.decode_request_envelope([codec.VERSION_FRAME, envelope])
        assert codec.encode_forwarded(call) == envelope, call


@pytest.mark.journey
@pytest.mark.parametrize("release", [RELEASE_WITHOUT_REPORTS])
def test_standby_takes_over_with_all_records_and_keeps_its_own_when_upgraded(runner) -> None:
    def is_revoked(machine: str) -> bool:
        return "revoked" in runner.run(machine, "certmesh", "member", "show", "cedar")

    runner.run(
        "cedar", "certmesh", "join", ask(runner, "atlas", "invite", "create", "cedar")["invite"]
    )
    runner.run(
        "birch", "certmesh", "guest", "grant", "web", "--to", "cedar", "--name", "w.internal"
    )
    runner.run("atlas", "certmesh", "standby", "step-down", "--yes")
    eventually(lambda: ask(runner, "birch", "standby", "list")["phase"] == "serving", WAIT_S)
    assert not is_revoked("birch")
    runner.run("atlas", "certmesh", "guest", "revoke", "web", "--yes")
    refused = ask(runner, "atlas", "login", "revoke", "dana", "--yes")
    assert (refused["reason"], "ssh revoke" in refused["hint"]) == ("primary.elsewhere", True)
    runner.run("birch", "certmesh", "member", "revoke", "cedar", "--yes")
    eventually(lambda: is_revoked("atlas"), WAIT_S)
    runner.run("atlas", "certmesh", "cert", "renew")

    runner.run("birch", "certmesh", "down")
    del runner.sources["birch"]
    runner.run("birch", "certmesh", "up")
    for machine in ("atlas", "birch"):
        runner.wait_until_machine_is_healthy(machine)
        assert is_revoked(machine)


@pytest.mark.parametrize("release", [RELEASE_WITHOUT_SHARING])
def test_sharing_is_refused_until_the_standby_is_upgraded(runner: RunbookRunner) -> None:
    for words in CHANGES:
        refused = runner.run_command_unchecked("atlas", "certmesh", *words)
        assert refused.returncode == Exit.CONFLICT, refused
        assert "upgrade certmesh on birch" in refused.stderr
        assert "--local" in refused.stderr
    assert "mesh" not in {
        entry["origin"] for entry in ask(runner, "atlas", "config", "show")["settings"].values()
    }
    for words in CHANGES[:2]:
        runner.run("atlas", "certmesh", *words, "--local")
    too_old = dict.fromkeys(("trust-page", "webhook"), "upgrade certmesh on birch")
    eventually(lambda: list_gaps(runner) == too_old, WAIT_S)
    assert (
        runner.run_command_unchecked("atlas", "certmesh", "config", "share").returncode
        == Exit.CONFLICT
    )

    del runner.sources["birch"]
    runner.run("birch", "certmesh", "up")
    unshared = dict.fromkeys(too_old, "on atlas: certmesh config share")
    eventually(lambda: list_gaps(runner) == unshared, WAIT_S)
    page = f"{ADDRESSES['birch']}:{FIRST_PORT + 2}"
    assert not accepts_tcp_connections(page)
    assert "config share" in runner.run_command_unchecked("atlas", "certmesh", "status").stdout

    broker = ask(runner, "atlas", "ps")["broker_pid"]
    runner.run("atlas", "certmesh", "config", "share")
    eventually(lambda: accepts_tcp_connections(page) and list_gaps(runner) == {}, WAIT_S)
    assert ask(runner, "atlas", "ps")["broker_pid"] == broker
    assert ask(runner, "birch", "notify", "list")["targets"] == ["webhook"]
    for machine in ("atlas", "birch"):
        eventually(
            lambda m=machine: ask(runner, m, "reload", "--dry-run")["restarted"] == [], WAIT_S
        )

    runner.run("atlas", "certmesh", "trust", "page", "--disable")
    runner.run("atlas", "certmesh", "notify", "remove", "webhook")
    eventually(lambda: not accepts_tcp_connections(page), WAIT_S)
    eventually(lambda: "notify" not in runner.run("birch", "certmesh", "ps"), WAIT_S)
