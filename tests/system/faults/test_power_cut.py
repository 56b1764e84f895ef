"""Acknowledged writes survive simulated power cuts, which discard unsynced data."""

from pathlib import Path
from random import Random

import pytest

from broker.wire.authority.key_slots import AddKeySlot, RemoveKeySlot
from tests.support.faults.shim.preload_libraries import needs_compiler
from tests.system.faults.crash import CrashEnvironment, run_crash_campaign
from tests.system.faults.faulty_disk import FaultyDiskHarness, faulty_disk_harness
from tests.system.faults.retry_cases import CASES, PreparedMesh, create_mesh_for_retry_cases
from tests.system.faults.retry_runner import find_retry_violation, run_retry_case

pytestmark = [pytest.mark.faults, needs_compiler]
CUTS = 12
NEGATIVE_CONTROL_CUTS = 6


def test_power_cut_loses_no_acknowledged_write() -> None:
    """Cuts alternate between losing all unsynced changes and a random subset."""
    with faulty_disk_harness(journal=True) as harness:
        result = run_crash_campaign(CUTS, 4, harness.make_power_cut_environment(Random(4)))
    assert result.violations == []
    assert result.kept > CUTS


def test_simulated_power_cut_loses_writes_if_sqlite_synchronous_is_lowered_to_normal() -> None:
    """Negative control: the simulated power cut really discards unsynced writes."""
    with faulty_disk_harness(journal=True, weakened="synchronous=NORMAL") as harness:
        result = run_crash_campaign(
            NEGATIVE_CONTROL_CUTS, 4, harness.make_power_cut_environment(None)
        )
    assert any("acknowledged and lost" in violation for violation in result.violations)


def test_power_cut_leaves_either_old_or_new_key_slots() -> None:
    """Losing the key files would destroy the CA."""
    with faulty_disk_harness(journal=True) as harness:
        stage = _create_mesh_for_retry_cases(harness.homes)
        for kind in (AddKeySlot, RemoveKeySlot):
            assert _find_power_cut_violations(harness, stage, kind) == ["", "", "", ""]


def test_power_cut_loses_keys_without_directory_fsync() -> None:
    """Negative control: a rename is durable only after its directory is synced."""
    with faulty_disk_harness(journal=True, weakened="names") as harness:
        stage = _create_mesh_for_retry_cases(harness.homes)
        assert any(_find_power_cut_violations(harness, stage, AddKeySlot))


def _find_power_cut_violations(
    harness: FaultyDiskHarness, stage: PreparedMesh, kind: type[AddKeySlot | RemoveKeySlot]
) -> list[str]:
    """Return the violations after power cuts that follow the reply or interrupt file writes."""
    case = CASES[kind]
    found: list[str] = []
    plain = run_retry_case(CrashEnvironment(harness.nursery, harness.homes), stage, case, "")
    for point in ("", "", "write-new.after", "sync-names.before"):
        lab = harness.make_power_cut_environment(Random(point) if found else None)
        try:
            found.append(find_retry_violation(case, plain, run_retry_case(lab, stage, case, point)))
        except AssertionError as error:
            found.append(f"the broker did not start or the keys are missing: {error!r:.200}")
    return found


def _create_mesh_for_retry_cases(homes: Path) -> PreparedMesh:
    directory = homes / "s"
    directory.mkdir(mode=0o700)
    return create_mesh_for_retry_cases(directory)
