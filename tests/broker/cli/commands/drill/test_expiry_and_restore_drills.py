"""`drill expiry` and `drill restore` on real mesh files and backups; live data stays unchanged."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.units import UnixSeconds
from broker.server.engine.node.membership import read_membership, write_membership
from broker.wire.hosts.roster import MembersView
from broker.wire.journal.records.enrollment import PolicyChanged
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import running_fake_console
from tests.support.cli.sample_views import member
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.failover_drill_helpers import FailoverDrillTestMesh
from tests.support.mesh.in_process_broker import InProcessBroker

pytestmark = pytest.mark.faults


def run_drill(certmesh: Certmesh, *args: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Run a drill and return its exit status and its steps by name."""
    result = certmesh("drill", *args, "--json")
    return result.status, {step["name"]: step for step in result.body["steps"]}


def test_expiry_drill_fails_when_policy_no_longer_allows_member_name(
    home: Path, certmesh: Certmesh
) -> None:
    mesh = FailoverDrillTestMesh.create_with_members(home)
    mesh.record_long_lived_certificates()
    status, steps = run_drill(certmesh, "expiry")
    assert steps["last day"]["state"] == "ok"
    assert status == Exit.ATTENTION  # an expired member cannot recover automatically
    ledger = mesh.open()
    row = ledger.mesh()
    ledger.close()
    assert row is not None
    mesh.write(PolicyChanged(replace(row.policy, names=("*.local",)), ("names",)))
    before = mesh.read_all_files()
    status, steps = run_drill(certmesh, "expiry")
    assert (status, steps["last day"]["state"]) == (Exit.FAILED, "fail")
    assert "does not allow nas.home.internal" in steps["last day"]["detail"]
    changed = {
        path for path, content in mesh.read_all_files().items() if before.get(path) != content
    }
    assert {Path(path).parent.name for path in changed} <= {"log"}


def test_restore_drill_restores_newest_backup_when_given_recovery_kit(
    home: Path, certmesh: Certmesh, tmp_path: Path
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    (broker.paths.data / "backup").mkdir()
    take_backup(broker, str(broker.paths.data / "backup" / "one.cmbackup"))
    broker.ledger.close()
    status, steps = run_drill(certmesh, "restore")
    assert (status, steps["kit"]["state"], "restored" in steps) == (Exit.ATTENTION, "warn", False)
    kit = tmp_path / "kit.txt"
    kit.write_text(broker.creation.recovery)
    kit.chmod(0o600)
    status, steps = run_drill(certmesh, "restore", "--kit-file", str(kit))
    assert status == Exit.OK
    assert steps.pop("joined since")["state"] == "skip"  # the node is not running
    assert steps.pop("elsewhere")["state"] == "skip"
    assert {step["state"] for step in steps.values()} == {"ok"}
    assert "hash chain verified" in steps["journal"]["detail"]


def test_restore_drill_compares_backup_with_live_mesh(home: Path, certmesh: Certmesh) -> None:
    """An intact backup may still lack recent members, or belong to another root or mesh."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    file = str(take_backup(broker, str(home / "one.cmbackup")))
    broker.ledger.close()
    broker.paths.run.mkdir(mode=0o700, exist_ok=True)
    early, late = UnixSeconds(wall_clock_s() - 60), UnixSeconds(wall_clock_s() + 60)
    roster = (
        member("atlas", joined_at=early),
        member("dune", joined_at=late),
        member("elm", joined_at=late, state="revoked"),
    )
    with running_fake_console(broker.paths.api_socket) as console:
        console.answer("GET", "/v1/members?after=&limit=500", MembersView(roster, 3))
        status, steps = run_drill(certmesh, "restore", file)
        assert (status, steps["this mesh"]["state"]) == (Exit.ATTENTION, "ok")
        assert "1 host joined since the backup: dune" in steps["joined since"]["detail"]
        console.answer("GET", "/v1/members?after=&limit=500", MembersView(roster[:1], 1))
        assert run_drill(certmesh, "restore", file)[1]["joined since"]["state"] == "ok"
    own = read_membership(broker.paths)
    assert own is not None
    write_membership(broker.paths, replace(own, pin="ab" * 32))
    status, steps = run_drill(certmesh, "restore", file)
    assert (status, steps["this mesh"]["state"]) == (Exit.FAILED, "fail")
    assert "every host would have to join again" in steps["this mesh"]["detail"]
    assert steps["this mesh"]["hint"].endswith("backup create")
    assert list(steps) == ["backup", "this mesh"]
    write_membership(broker.paths, replace(own, mesh_id="ab" * 16))
    assert "from a different mesh" in run_drill(certmesh, "restore", file)[1]["this mesh"]["detail"]


def test_restore_drill_fails_for_missing_or_corrupt_backup(home: Path, certmesh: Certmesh) -> None:
    mesh = FailoverDrillTestMesh.create(home)
    assert run_drill(certmesh, "restore")[0] == Exit.FAILED
    file = mesh.paths.data / "backup" / "one.cmbackup"
    file.parent.mkdir()
    file.write_bytes(b"no backup")
    status, steps = run_drill(certmesh, "restore")
    assert (status, steps["restored"]["state"]) == (Exit.FAILED, "fail")
