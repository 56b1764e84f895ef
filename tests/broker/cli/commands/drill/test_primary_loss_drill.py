"""`drill primary-loss` on real mesh files and a fake console: verdict, exit status, cleanup."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.cli.commands.drill import command as drill
from broker.common.clock import wall_clock_s
from broker.common.errors import NotPrimaryError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.wire.console_api import DrillCheckResult
from broker.wire.monitoring.problems import HealthProblem, ProblemCode
from broker.wire.node import TakeoverOutlook
from tests.support.cli.cli_runner import COMMAND, Certmesh
from tests.support.cli.fake_console import FakeConsole, running_fake_console
from tests.support.cli.sample_views import (
    sample_primary_entry,
    sample_standby_list,
    standby,
    status,
    with_succession,
)
from tests.support.mesh.failover_drill_helpers import FailoverDrillTestMesh
from tests.support.polling import eventually, list_child_pids

LIST = ("GET", "/v1/standbys")
STATUS = ("GET", "/v1/status?limit=1")
AUTOMATIC = with_succession(TakeoverOutlook("automatic"), standby("nas"))
RECORD_DRILL = ("POST", "/v1/drills")

EXPECTED_OUTPUT = """\
ok    copies          copied the ledger (N KiB) and 3 CA files
ok    journal         N rows, hash chain and tables verified
ok    roster          standby nas
ok    keys            the credential file unlocks the CA key, which matches the \
certificate and the pin
ok    takeover        simulated a failover from term 1 to term 2
ok    certificate     issued, verified and discarded a test certificate for nas
ok    standby nas     ready; lag 0, CA unlocked, last seen 5 min ago
ok    succession      nas is next
ok    takeover time   at most 45 s: grace 30s + 3 ticks of 5s
ok    without any CA  all hosts keep working until DAY (N d)
this mesh would survive the loss of its primary: nas takes over within 45 s
"""


@pytest.fixture
def drill_mesh(home: Path, monkeypatch: pytest.MonkeyPatch) -> FailoverDrillTestMesh:
    """A mesh with a primary, a standby and a member, and a private temporary directory."""
    (home / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(home / "tmp"))
    monkeypatch.setattr("tempfile.tempdir", None)  # tempfile caches TMPDIR
    mesh = FailoverDrillTestMesh.create_with_members(home)
    mesh.record_long_lived_certificates()
    return mesh


@pytest.fixture
def console_with_ready_standby(drill_mesh: FailoverDrillTestMesh) -> Iterator[FakeConsole]:
    """A fake console for that mesh that reports a ready standby."""
    with running_fake_console(drill_mesh.paths.api_socket) as fake:
        heard = UnixSeconds(wall_clock_s() - 330)
        fake.answer(
            *LIST, sample_standby_list(sample_primary_entry(), standby("nas", last_heard_at=heard))
        )
        fake.answer(*STATUS, status(takeover=AUTOMATIC))
        yield fake


def list_leftover_temp_files(paths: Paths) -> list[Path]:
    """Return the files that the drill left in the temporary directory."""
    return list((paths.home / "tmp").iterdir())


@pytest.mark.faults
def test_drill_passes_with_ready_standby(
    console_with_ready_standby: FakeConsole, drill_mesh: FailoverDrillTestMesh, certmesh: Certmesh
) -> None:
    result = certmesh("drill", "primary-loss", "-v")
    out = re.sub(r"\d{4}-\d\d-\d\dT[\d:]+Z", "DAY", result.out)
    out = re.sub(r"\d+ (KiB|rows)|\d+ d\b", lambda found: f"N {found[0].split()[1]}", out)
    assert out == EXPECTED_OUTPUT
    assert (result.status, result.err) == (
        Exit.OK,
        "running the drill on a copy; live data is not changed\n",
    )
    assert [(asked.method, asked.path) for asked in console_with_ready_standby.asked] == [
        LIST,
        STATUS,
        RECORD_DRILL,
    ]
    sentence = EXPECTED_OUTPUT.splitlines()[-1]
    assert json.loads(console_with_ready_standby.asked[-1].body) == {
        "drill": "primary-loss",
        "verdict": "pass",
        "said": sentence,
    }
    assert list_leftover_temp_files(drill_mesh.paths) == []


@pytest.mark.faults
def test_drill_json_reports_verdict_successor_and_takeover_time(
    console_with_ready_standby: FakeConsole, drill_mesh: FailoverDrillTestMesh, certmesh: Certmesh
) -> None:
    locked = standby("pi", "locked", ca="locked", rank=1)
    console_with_ready_standby.answer(
        *LIST, sample_standby_list(sample_primary_entry(), standby("nas"), locked)
    )
    result = certmesh("drill", "primary-loss", "--json")
    body = result.body
    assert result.status == Exit.ATTENTION
    assert body["schema"] == "certmesh.drill-primary-loss/1"
    assert (body["verdict"], body["heir"], body["takeover_s"]) == ("warn", "nas", 45.0)
    assert (body["host"], body["primary"], body["standbys"]) == ("atlas", "atlas", ["nas"])
    assert body["survives_until"].endswith("Z")
    steps = {step["name"]: step for step in body["steps"]}
    assert steps["standby pi"]["state"] == "warn"
    assert steps["standby pi"]["hint"] == "certmesh ca unlock, on pi"
    assert steps["keys"]["took_s"] >= 0
    assert list_leftover_temp_files(drill_mesh.paths) == []


@pytest.mark.faults
def test_drill_warns_if_sign_in_fails_on_a_key_holder(
    console_with_ready_standby: FakeConsole, certmesh: Certmesh
) -> None:
    problem = HealthProblem(ProblemCode.LOGIN_PROVIDER_UNUSABLE, "nobody can sign in through nas")
    console_with_ready_standby.answer(*STATUS, status(takeover=AUTOMATIC, problems=(problem,)))
    steps = certmesh("drill", "primary-loss", "--json").body["steps"]
    assert [step["name"] for step in steps if step["state"] == "warn"] == ["sign-in"]


@pytest.mark.faults
@pytest.mark.parametrize(
    "outlook", [with_succession(TakeoverOutlook("unwitnessed"), standby("nas")), None]
)
def test_drill_promises_no_takeover_that_the_broker_does_not(
    console_with_ready_standby: FakeConsole, certmesh: Certmesh, outlook: TakeoverOutlook | None
) -> None:
    console_with_ready_standby.answer(*STATUS, status(takeover=outlook))
    result = certmesh("drill", "primary-loss", "--json")
    assert (result.status, result.body["takeover_s"]) == (Exit.FAILED, None)


@pytest.mark.faults
def test_drill_fails_when_only_standby_is_locked(
    console_with_ready_standby: FakeConsole, drill_mesh: FailoverDrillTestMesh, certmesh: Certmesh
) -> None:
    console_with_ready_standby.answer(
        *LIST, sample_standby_list(sample_primary_entry(), standby("nas", "locked", ca="locked"))
    )
    outlook = with_succession(AUTOMATIC, standby("nas", "locked"))
    console_with_ready_standby.answer(*STATUS, status(takeover=outlook))
    result = certmesh("drill", "primary-loss")
    assert result.status == Exit.FAILED
    lines = result.out.splitlines()
    assert not any(line.startswith("ok") for line in lines)
    failed = lines.index("fail  succession     no standby is ready to take over")
    # This node is the primary, so the command names no host.
    nominate = f"certmesh --home {drill_mesh.paths.home} standby nominate HOST --wait 1m"
    assert lines[failed + 1].strip() == f"do: {nominate}"
    assert lines[-1] == (
        "this mesh would not survive the loss of its primary: 1 failure, 1 warning"
    )
    assert list_leftover_temp_files(drill_mesh.paths) == []


@pytest.mark.faults
def test_drill_on_stopped_node_fails_but_still_checks_copied_files(
    drill_mesh: FailoverDrillTestMesh, certmesh: Certmesh
) -> None:
    result = certmesh("drill", "primary-loss", "-v")
    assert result.status == Exit.FAILED
    assert "ok    certificate" in result.out
    assert re.search("^fail  succession +the node in .* is not running", result.out, re.MULTILINE)
    assert list_leftover_temp_files(drill_mesh.paths) == []


@pytest.mark.faults
def test_drill_fails_with_hint_from_node_error(
    console_with_ready_standby: FakeConsole, certmesh: Certmesh
) -> None:
    console_with_ready_standby.set_error_reply(
        *LIST, NotPrimaryError("this node holds no key", hint="ask atlas"), 503
    )
    result = certmesh("drill", "primary-loss", "--json")
    assert (result.status, result.body["verdict"], result.body["heir"]) == (
        Exit.FAILED,
        "fail",
        None,
    )
    assert result.body["steps"][-1]["hint"] == "ask atlas"


def test_drill_without_mesh_exits_with_no_mesh_status(paths: Paths, certmesh: Certmesh) -> None:
    assert paths.settings.exists()
    result = certmesh("drill", "primary-loss")
    assert result.status == Exit.NO_MESH
    assert "init NAME" in result.err


@pytest.mark.faults
def test_drill_removes_copies_when_its_subprocess_is_killed(
    drill_mesh: FailoverDrillTestMesh,
) -> None:
    drill_mesh.paths.membership.unlink()
    os.mkfifo(drill_mesh.paths.membership)  # reading a FIFO blocks, which stalls the drill
    args = (*COMMAND, "--home", str(drill_mesh.paths.home), "drill", "primary-loss")
    with subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as command:
        try:
            eventually(lambda: list((drill_mesh.paths.home / "tmp").glob("*/*")))
        finally:
            for drill_pid in child_pids_of(command.pid):
                os.kill(drill_pid, signal.SIGKILL)
        out, err = command.communicate(timeout=20)
    assert (command.returncode, out) == (Exit.FAILED, b"")
    assert b"exited with status -9 without a result" in err
    assert list_leftover_temp_files(drill_mesh.paths) == []


def child_pids_of(pid: int) -> set[int]:
    assert pid in list_child_pids()
    return {int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()}


@pytest.mark.long
def test_missing_standby_is_reported_once(
    console_with_ready_standby: FakeConsole, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = drill.run_drill_subprocess
    steps = (DrillCheckResult("roster", "fail", "no standby", "certmesh standby nominate HOST"),)
    monkeypatch.setattr(
        drill, "run_drill_subprocess", lambda *args: replace(run(*args), steps=steps, standbys=())
    )
    console_with_ready_standby.answer(*LIST, sample_standby_list(sample_primary_entry()))
    console_with_ready_standby.answer(*STATUS, status(takeover=with_succession(AUTOMATIC)))
    result = certmesh("drill", "primary-loss")
    assert result.status == Exit.FAILED
    assert result.out.count("standby nominate") == 1
    assert "1 failure" in result.out
