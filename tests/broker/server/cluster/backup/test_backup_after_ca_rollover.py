"""A CA rollover makes earlier backups obsolete, so new ones are taken automatically."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import BusyError
from broker.server.cluster.backup.file import read_signed_trailer
from broker.server.cluster.backup.schedule import (
    LOCAL_BACKUP,
    LastBackup,
    get_last_backup_time,
    start_backup_if_due,
    start_backup_in_background,
)
from broker.server.rules.pki.backup_format import decode_header
from broker.wire.cluster.backup import (
    MID_ROLLOVER_PROBLEM,
    REPLACED_CA_PROBLEM,
    BackupListView,
    ListBackups,
)
from broker.wire.codec import encode_untagged_struct
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.backup_helpers import (
    collect_deferred_replies,
    restore_node_from_backup,
    run_backups_in_process,
    run_until_restored_node_is_primary,
    send_request_and_wait_for_reply,
    take_backup,
)
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessNode, install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.polling import eventually


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    """Primary atlas and member pi, with no scheduled backup due during the test."""
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "pi", backup={"every": "1000d"})
        run_backups_in_process(mesh["atlas"].broker)
        yield mesh


def wait_until_next_root_is_trusted(mesh: RolloverMesh) -> None:
    """Wait until all nodes trust the rollover's new root."""
    mesh.run(120_000, until=lambda: mesh.status().trusting == mesh.status().members)


def is_backup_running(broker: InProcessBroker) -> bool:
    """Return whether a backup is in progress."""
    return broker.subsystems.backups.progress.running


def assert_automatic_backup(broker: InProcessBroker, pins: set[str]) -> None:
    """Wait for an automatic backup and assert that its root has one of these fingerprints."""
    backups = broker.subsystems.backups
    start_backup_if_due(backups, boottime_ms(), wall_clock_s())
    assert is_backup_running(broker)
    eventually(lambda: collect_deferred_replies(broker) or not is_backup_running(broker))
    files = sorted(
        (broker.paths.data / "backup").glob("*.cmbackup"), key=lambda p: p.stat().st_mtime
    )
    assert decode_header(read_signed_trailer(files[-1])[0].header).pin in pins


def get_listed_backup_problems(broker: InProcessBroker) -> set[str]:
    """Return the problems that `backup list` reports."""
    view = send_request_and_wait_for_reply(broker, Service.CONSOLE, ListBackups())
    assert isinstance(view, BackupListView)
    return {line.problem for line in view.backups}


def get_status_warnings_text(node: InProcessNode) -> str:
    """Return the warnings that `certmesh status` prints."""
    return " ".join(node.ask(Service.CONSOLE, GetStatus(), StatusView).warnings)


def test_backup_runs_automatically_at_the_ca_switch_and_at_old_ca_retirement(
    mesh: RolloverMesh,
) -> None:
    atlas = mesh["atlas"]
    take_backup(atlas.broker)
    mesh.start()
    wait_until_next_root_is_trusted(mesh)
    assert not is_backup_running(atlas.broker)
    assert get_listed_backup_problems(atlas.broker) == {""}
    mesh.finish()
    assert "no backup of this host contains the active CA" in get_status_warnings_text(atlas)
    assert get_last_backup_time(atlas.broker.subsystems.backups) is None
    assert get_listed_backup_problems(atlas.broker) == {REPLACED_CA_PROBLEM}
    assert_automatic_backup(atlas.broker, {mesh.pin})
    assert "no backup" not in get_status_warnings_text(atlas)
    assert get_listed_backup_problems(atlas.broker) == {REPLACED_CA_PROBLEM, ""}
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    assert_automatic_backup(atlas.broker, {mesh.pin})
    start_backup_if_due(atlas.broker.subsystems.backups, boottime_ms(), wall_clock_s())
    assert not is_backup_running(atlas.broker)


@pytest.mark.long
def test_members_reconnect_after_mid_rollover_backup_is_restored_and_rollover_ends(
    mesh: RolloverMesh,
) -> None:
    atlas, pi = mesh["atlas"], mesh["pi"]
    mesh.start()
    wait_until_next_root_is_trusted(mesh)
    file, kit = take_backup(atlas.broker), atlas.broker.creation.recovery
    mesh.finish()
    new = mesh.pin
    assert MID_ROLLOVER_PROBLEM.text in get_listed_backup_problems(atlas.broker)
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    mesh.run(120_000, until=lambda: mesh.get_trusted_root_fingerprints(pi) == (new,))
    atlas = restore_node_from_backup(mesh, file, kit)
    (atlas.broker.paths.certificates / "atlas" / "live").mkdir(parents=True)
    mesh.report_trusted_roots(atlas, mesh.get_trusted_root_fingerprints(atlas))
    run_until_restored_node_is_primary(mesh, atlas)
    mesh.run(70_000)
    began = wall_clock_s()
    assert get_peer_last_seen_time(atlas, pi) < began - 60
    mesh.finish()
    assert mesh.pin == new
    mesh.run(60_000, until=lambda: get_peer_last_seen_time(atlas, pi) > began)


def get_peer_last_seen_time(node: InProcessNode, other: InProcessNode) -> int:
    """Return when `node` last heard from `other`, or 0 if it never has."""
    presence = node.broker.subsystems.node.presence.get(other.peer.member_id)
    return 0 if presence is None else presence.seen_at


@pytest.mark.long
def test_backup_interrupted_by_ca_switch_is_retried(mesh: RolloverMesh) -> None:
    broker = mesh["atlas"].broker
    take_backup(broker)
    mesh.run(2_000)
    mesh.start()
    wait_until_next_root_is_trusted(mesh)
    backups, outcomes = broker.subsystems.backups, []
    make, staged, switched = backups.progress.make, threading.Event(), threading.Event()

    def stage_before_the_switch(params):
        backup = make(params)
        staged.set()
        eventually(switched.is_set)
        return backup

    backups.progress.make = stage_before_the_switch
    start_backup_in_background(
        backups, None, "ann", wall_clock_s(), lambda _batch, outcome: outcomes.append(outcome)
    )
    eventually(staged.is_set)
    mesh.finish()
    switched.set()
    eventually(lambda: collect_deferred_replies(broker) or outcomes)
    assert isinstance(outcomes[0], BusyError)
    mesh.run(6_000)
    assert_automatic_backup(broker, {mesh.pin})


@pytest.mark.long
def test_last_backup_made_by_older_version_is_obsolete_only_after_rollover(
    mesh: RolloverMesh,
) -> None:
    """Older releases did not record which CA a backup contains."""
    broker = mesh["atlas"].broker
    take_backup(broker)

    def write_legacy_backup_record() -> None:
        batch = broker.dispatcher.start_request_batch()
        batch.set_node_local_value(
            LOCAL_BACKUP, encode_untagged_struct(LastBackup(wall_clock_s(), "/b", "ab"))
        )
        broker.dispatcher.finish(batch, [])
        start_backup_if_due(broker.subsystems.backups, boottime_ms(), wall_clock_s())

    write_legacy_backup_record()
    assert not is_backup_running(broker)
    mesh.run(2_000)
    mesh.start()
    wait_until_next_root_is_trusted(mesh)
    mesh.finish()
    mesh.run(120_000, until=lambda: mesh.status().phase == "none")
    eventually(lambda: collect_deferred_replies(broker) or not is_backup_running(broker))
    mesh.run(2_000)
    write_legacy_backup_record()
    assert is_backup_running(broker)
    eventually(lambda: collect_deferred_replies(broker) or not is_backup_running(broker))
