"""The failover drill simulates a takeover on copies of a node's files, and cleans up afterward.

It must detect the problems that would break a real takeover.
"""

import os
import shutil
import signal
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import KeyRejectedError, StorageError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.authority.signing.issue import (
    THROWAWAY_LIFETIME_S,
    issue_and_verify_test_certificate,
    verify_certificate_path,
)
from broker.server.ledger.sqlite.copy import SPARE_BYTES, copy_ledger, require_space_for_copy
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.subcommands.drill_failover import FailoverDrill
from broker.server.subcommands.snapshot import copy_ca_key_directory
from broker.wire.console_api import DrillCheckResult, DrillReport
from broker.wire.journal.facts import MemberRevoked
from tests.support.mesh.failover_drill_helpers import FailoverDrillTestMesh
from tests.support.polling import eventually

ROOT = Path(__file__).parents[4]


@pytest.fixture
def mesh(home: Path) -> FailoverDrillTestMesh:
    """A primary with a standby and a member."""
    return FailoverDrillTestMesh.create_with_members(home / "node")


@pytest.fixture
def run_drill(home: Path) -> Callable[[FailoverDrillTestMesh], DrillReport]:
    """A function that runs the failover drill in this process."""

    def run(mesh: FailoverDrillTestMesh) -> DrillReport:
        tmp_dir = home / "copies"
        tmp_dir.mkdir(mode=0o700)
        drill = FailoverDrill(Settings(), mesh.paths, tmp_dir)
        try:
            return drill.run()
        finally:
            drill.close()

    return run


RunDrill = Callable[[FailoverDrillTestMesh], DrillReport]


def find_drill_step(report: DrillReport, name: str) -> DrillCheckResult:
    return next(step for step in report.steps if step.name == name)


def get_drill_step_states(report: DrillReport) -> dict[str, str]:
    """Return the state of each drill step, keyed by step name."""
    return {step.name: step.state for step in report.steps}


def test_drill_on_healthy_primary_passes_every_step(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    report = run_drill(mesh)
    names = ("copies", "journal", "roster", "keys", "takeover", "certificate")
    assert get_drill_step_states(report) == dict.fromkeys(names, "ok"), report
    assert (report.host, report.primary, report.standbys) == ("atlas", "atlas", ("nas",))
    assert (report.others, report.term, report.sequence) == (2, 1, 6)
    assert report.survives_until is not None
    assert find_drill_step(report, "takeover").detail.endswith("from term 1 to term 2")
    assert "certificate for nas" in find_drill_step(report, "certificate").detail


def test_drill_changes_no_live_files(mesh: FailoverDrillTestMesh, run_drill: RunDrill) -> None:
    before = mesh.read_all_files()
    run_drill(mesh)
    assert mesh.read_all_files() == before
    ledger = mesh.open()
    assert (ledger.term, ledger.head.sequence) == (1, 6)
    ledger.close()


def test_drill_copies_only_committed_data_while_broker_is_writing(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    ledger = mesh.open()
    ledger.begin()
    ledger.set_term(5)
    ledger.commit()
    ledger.begin()
    ledger.set_term(9)
    report = run_drill(mesh)
    assert report.term == 5
    assert get_drill_step_states(report)["takeover"] == "ok"
    ledger.commit()
    ledger.close()


def test_drill_reads_wal_left_by_crash_without_modifying_it(
    mesh: FailoverDrillTestMesh, home: Path, run_drill: RunDrill
) -> None:
    ledger = mesh.open()
    ledger.set_term(5)
    crashed = home / "crashed"
    shutil.copytree(mesh.paths.home, crashed, ignore=shutil.ignore_patterns("*-shm"))
    ledger.close()
    left = FailoverDrillTestMesh(
        resolve_node_paths(crashed / "certmesh.toml", mesh.settings), mesh.settings
    )
    before = left.read_all_files()
    assert run_drill(left).term == 5
    assert before.items() <= left.read_all_files().items()


def test_drill_copies_are_readable_only_by_owner(mesh: FailoverDrillTestMesh, home: Path) -> None:
    copy_ledger(mesh.paths.ledger, home / "ledger.db")
    assert copy_ca_key_directory(mesh.paths.authority, home / "ca") == 3
    assert stat.S_IMODE((home / "ca").stat().st_mode) == 0o700
    assert stat.S_IMODE((home / "ledger.db").stat().st_mode) == 0o600
    assert stat.S_IMODE((home / "ca" / "keys.sealed").stat().st_mode) == 0o600


def test_drill_finds_ca_keys_that_a_crash_left_in_the_old_ca_directory(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    mesh.paths.authority.rename(mesh.paths.authority.with_name("ca.old"))
    assert get_drill_step_states(run_drill(mesh))["keys"] == "ok"


def test_drill_warns_when_credential_file_is_missing(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    mesh.paths.ca_unlock_secret_file.unlink()
    report = run_drill(mesh)
    assert find_drill_step(report, "keys").state == "warn"
    assert "unlocked manually" in find_drill_step(report, "keys").detail
    assert find_drill_step(report, "certificate").state == "skip"
    assert find_drill_step(report, "takeover").state == "ok"


@pytest.mark.parametrize("kind", ["systemd", "peer"])
def test_drill_skips_an_unattended_slot_that_it_cannot_open(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    vault = load_ca_key_directory(mesh.paths.authority)
    assert vault is not None
    slots = tuple(
        replace(s, kind=kind) if s.kind == "credential" else s for s in vault.sealed.slots
    )
    changed = replace(vault, sealed=replace(vault.sealed, slots=slots))
    monkeypatch.setattr(
        "broker.server.subcommands.drill_failover.load_ca_key_directory", lambda _: changed
    )
    step = find_drill_step(run_drill(mesh), "keys")
    assert (step.state, kind in step.detail) == ("skip", True)


def test_drill_warns_when_no_credential_file_is_set_up_to_unlock_the_ca_key(
    home: Path, run_drill: RunDrill
) -> None:
    report = run_drill(FailoverDrillTestMesh.create(home / "node", credential=False))
    assert find_drill_step(report, "keys").state == "warn"


def test_drill_fails_when_credential_does_not_unlock_key(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    mesh.paths.ca_unlock_secret_file.write_bytes(bytes(32))
    report = run_drill(mesh)
    assert find_drill_step(report, "keys").state == "fail"
    assert not {"takeover", "certificate"} & set(get_drill_step_states(report))


def test_drill_fails_with_keys_of_another_mesh(
    mesh: FailoverDrillTestMesh, home: Path, run_drill: RunDrill
) -> None:
    other = FailoverDrillTestMesh.create(home / "other")
    for path in other.paths.authority.iterdir():
        (mesh.paths.authority / path.name).write_bytes(path.read_bytes())
    mesh.paths.ca_unlock_secret_file.write_bytes(other.paths.ca_unlock_secret_file.read_bytes())
    result = find_drill_step(run_drill(mesh), "keys")
    assert (result.state, "does not match the pin" in result.detail) == ("fail", True)


def test_drill_fails_on_revoked_node(mesh: FailoverDrillTestMesh, run_drill: RunDrill) -> None:
    ledger = mesh.open()
    own = ledger.member_by_host("atlas")
    ledger.close()
    assert own is not None
    mesh.write(MemberRevoked(own.member_id, own.host, "stolen"))
    report = run_drill(mesh)
    assert find_drill_step(report, "takeover").state == "fail"
    assert "nobody as primary" in find_drill_step(report, "takeover").detail
    assert "certificate" not in get_drill_step_states(report)


def test_drill_stops_at_corrupt_journal(mesh: FailoverDrillTestMesh, run_drill: RunDrill) -> None:
    corrupt_ledger_with_sql(
        mesh, "DROP TRIGGER journal_is_append_only", "UPDATE journal SET at = 1 WHERE sequence = 2"
    )
    report = run_drill(mesh)
    assert get_drill_step_states(report) == {"copies": "ok", "journal": "fail"}
    assert "row 2" in find_drill_step(report, "journal").detail


def test_drill_fails_when_tables_do_not_match_journal(
    mesh: FailoverDrillTestMesh, run_drill: RunDrill
) -> None:
    corrupt_ledger_with_sql(mesh, "UPDATE members SET role = 'standby' WHERE host = 'pi'")
    result = find_drill_step(run_drill(mesh), "journal")
    assert (result.state, "members" in result.detail) == ("fail", True)


def corrupt_ledger_with_sql(mesh: FailoverDrillTestMesh, *statements: str) -> None:
    """Run SQL statements directly on the live ledger file."""
    connection = sqlite3.connect(mesh.paths.ledger)
    for statement in statements:
        connection.execute(statement)
    connection.commit()
    connection.close()


def test_drill_without_a_standby_fails_the_roster_step_but_runs_later_steps(
    home: Path, run_drill: RunDrill
) -> None:
    mesh = FailoverDrillTestMesh.create(home / "node")
    mesh.record_certificate_in_ledger("atlas")
    report = run_drill(mesh)
    result = find_drill_step(report, "roster")
    assert (result.state, "standby nominate" in result.hint) == ("fail", True)
    assert get_drill_step_states(report)["certificate"] == "ok"


def test_drill_on_an_ordinary_member_says_to_run_it_on_the_primary_or_a_standby(
    home: Path, run_drill: RunDrill
) -> None:
    mesh = FailoverDrillTestMesh.create(home / "node")
    mesh.paths.ledger.unlink()
    mesh.open().close()
    result = find_drill_step(run_drill(mesh), "journal")
    assert (result.state, "run the drill on the primary or a standby" in result.hint) == (
        "fail",
        True,
    )


def test_drill_without_membership_file_reports_failed_step(home: Path, run_drill: RunDrill) -> None:
    mesh = FailoverDrillTestMesh.create(home / "node")
    mesh.paths.membership.unlink()
    assert get_drill_step_states(run_drill(mesh)) == {"copies": "fail"}


def test_ledger_copy_requires_spare_disk_space(home: Path) -> None:
    require_space_for_copy(1000, 1000 + SPARE_BYTES, home)
    with pytest.raises(StorageError, match="MiB free") as refused:
        require_space_for_copy(1000, 999 + SPARE_BYTES, home)
    assert "TMPDIR" in refused.value.hint


def test_throwaway_certificate_is_short_lived_and_has_fresh_key(
    mesh: FailoverDrillTestMesh,
) -> None:
    ledger, now = mesh.open(), wall_clock_s()
    member, row = ledger.member_by_host("pi"), ledger.mesh()
    ledger.close()
    assert member is not None
    assert row is not None
    issued = issue_and_verify_test_certificate(mesh.load_issuer(), row, member, now)
    assert issued.not_after == now + THROWAWAY_LIFETIME_S
    certificate = parse_der_certificate(issued.certificate)
    assert certificate.not_valid_after_utc.timestamp() == now + THROWAWAY_LIFETIME_S
    assert issued.replaces == member.current_serial
    assert (
        issued.key_hash
        != issue_and_verify_test_certificate(mesh.load_issuer(), row, member, now).key_hash
    )


def test_throwaway_certificate_is_rejected_before_ca_is_valid(mesh: FailoverDrillTestMesh) -> None:
    ledger = mesh.open()
    member, row = ledger.member_by_host("pi"), ledger.mesh()
    ledger.close()
    assert member is not None
    assert row is not None
    with pytest.raises(KeyRejectedError, match="peers would reject"):
        issue_and_verify_test_certificate(
            mesh.load_issuer(), row, member, UnixSeconds(wall_clock_s() - 86_400)
        )


def test_verify_path_rejects_wrong_name_root_or_time(
    mesh: FailoverDrillTestMesh, home: Path
) -> None:
    ledger, now = mesh.open(), wall_clock_s()
    member, row = ledger.member_by_host("pi"), ledger.mesh()
    ledger.close()
    assert member is not None
    assert row is not None
    leaf, issuer = (
        issue_and_verify_test_certificate(mesh.load_issuer(), row, member, now).certificate,
        mesh.load_issuer(),
    )
    verify_certificate_path(issuer, leaf, "pi.home.internal", now)
    other_issuer = FailoverDrillTestMesh.create(home / "other").load_issuer()
    for certificate, name, at in (
        (issuer, "nas.home.internal", now),
        (other_issuer, "pi.home.internal", now),
        (issuer, "pi.home.internal", now + THROWAWAY_LIFETIME_S + 1),
    ):
        with pytest.raises(KeyRejectedError, match="peers would reject"):
            verify_certificate_path(certificate, leaf, name, UnixSeconds(at))


def start_drill_process(mesh: FailoverDrillTestMesh, tmp_dir: Path) -> subprocess.Popen[bytes]:
    """Start `python -m broker rehearse` with its temporary files in `tmp_dir`."""
    return subprocess.Popen(
        [sys.executable, "-m", "broker", "rehearse", str(mesh.paths.settings)],
        cwd=ROOT,
        env={**os.environ, "TMPDIR": str(tmp_dir)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


@pytest.mark.faults
def test_drill_process_prints_json_report_and_removes_copies(
    mesh: FailoverDrillTestMesh, home: Path
) -> None:
    tmp_dir = home / "tmp"
    tmp_dir.mkdir()
    with start_drill_process(mesh, tmp_dir) as child:
        out, err = child.communicate(timeout=30)
    assert (child.returncode, err) == (Exit.OK, b"")
    assert set(get_drill_step_states(msgspec.json.decode(out, type=DrillReport)).values()) == {"ok"}
    assert list(tmp_dir.iterdir()) == []


@pytest.mark.faults
def test_failed_drill_process_removes_copies(mesh: FailoverDrillTestMesh, home: Path) -> None:
    tmp_dir = home / "tmp"
    tmp_dir.mkdir()
    corrupt_ledger_with_sql(mesh, "UPDATE members SET role = 'standby' WHERE host = 'pi'")
    with start_drill_process(mesh, tmp_dir) as child:
        out, _ = child.communicate(timeout=30)
    assert child.returncode == Exit.FAILED
    assert get_drill_step_states(msgspec.json.decode(out, type=DrillReport))["journal"] == "fail"
    assert list(tmp_dir.iterdir()) == []


@pytest.mark.faults
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_drill_process_removes_copies_on_signal(
    number: signal.Signals, mesh: FailoverDrillTestMesh, home: Path
) -> None:
    tmp_dir = home / "tmp"
    tmp_dir.mkdir()
    mesh.paths.membership.unlink()
    os.mkfifo(mesh.paths.membership)  # reading a FIFO blocks, which pauses the drill
    with start_drill_process(mesh, tmp_dir) as child:
        try:
            eventually(lambda: list(tmp_dir.iterdir()))
            child.send_signal(number)
            child.communicate(timeout=20)
        finally:
            child.kill()
    assert child.returncode == Exit.INTERRUPTED
    assert list(tmp_dir.iterdir()) == []
