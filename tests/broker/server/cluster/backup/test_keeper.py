"""A member stores the offered backup, and never trades a good copy for a bad one."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.server.cluster.backup import copy_store, file, fresh_copy, keeper, schedule
from broker.server.rules.pki import backup_format
from broker.wire.base import ErrorReply
from broker.wire.cluster import copy_transfer as wire
from broker.wire.cluster.backup import BackupListView, ListBackups
from broker.wire.cluster.backup_copies import (
    HELD_COPIES_MAX,
    BackupCopiesView,
    CopyOffer,
    CopyReport,
    SetBackupCopies,
)
from broker.wire.hosts.roster import GetHeartbeatPlan, HeartbeatPlan
from broker.wire.ids import Service
from tests.support.mesh.backup_helpers import (
    collect_deferred_replies,
    run_backups_in_process,
    send_request_and_wait_for_reply,
    take_backup,
)
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh
from tests.support.polling import eventually


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock, "pi", backup={"every": "1000d"})
        run_backups_in_process(mesh["atlas"].broker)
        yield mesh


def back_up(mesh: RolloverMesh) -> Path:
    broker = mesh["atlas"].broker
    mesh.run(1_000)
    progress = broker.subsystems.backups.progress
    eventually(lambda: collect_deferred_replies(broker) or not progress.running)
    return take_backup(broker)


def make_offer(path: Path, *supersedes: str) -> CopyOffer:
    return CopyOffer(schedule.describe_backup(path).digest, path.stat().st_size, supersedes)


def send(
    mesh: RolloverMesh, request: wire.ReportCopyOffer | wire.StoreCopyChunk
) -> wire.CopyPosition | None:
    return mesh["pi"].ask(Service.HEARTBEAT, request, wire.CopyDownloadPlan).position


def deliver(mesh: RolloverMesh, path: Path, offer: CopyOffer | None = None) -> str:
    """Act as the heartbeat worker, and return the offered digest."""
    offer, content = offer or make_offer(path), path.read_bytes()
    position = send(mesh, wire.ReportCopyOffer("atlas", offer))
    while position is not None:
        chunk = content[position.offset :][: wire.CHUNK_BYTES]
        position = send(mesh, wire.StoreCopyChunk(position, chunk))
    broker = mesh["pi"].broker

    def is_settled() -> bool:
        collect_deferred_replies(broker)
        download = broker.subsystems.backups.keeper.download
        return download is None or not download.is_complete

    eventually(is_settled)
    return offer.digest


def get_report(mesh: RolloverMesh) -> CopyReport:
    report = mesh["pi"].ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan).copies
    assert report is not None
    return report


def get_held(mesh: RolloverMesh) -> set[str]:
    held = get_report(mesh).held
    on_disk = set(mesh["pi"].broker.paths.kept_backups.iterdir())
    assert {Path(copy.path) for copy in held} == on_disk
    return {copy.digest for copy in held}


def test_copy_is_private_and_is_listed_and_reported_after_a_restart(mesh: RolloverMesh) -> None:
    source = back_up(mesh)
    digest = deliver(mesh, source)
    (mesh["pi"].broker.paths.kept_backups / copy_store.PARTIAL_NAME).touch()
    mesh["pi"].broker.crash()
    assert get_held(mesh) == {digest}
    view = send_request_and_wait_for_reply(mesh["pi"].broker, Service.CONSOLE, ListBackups())
    assert isinstance(view, BackupListView)
    (line,) = view.backups
    assert Path(line.path).read_bytes() == source.read_bytes()
    assert (line.problem, Path(line.path).stat().st_mode & 0o777) == ("", 0o600)


def test_only_the_primary_can_have_a_copy_deleted(mesh: RolloverMesh) -> None:
    first, second = deliver(mesh, back_up(mesh)), deliver(mesh, back_up(mesh))
    send(mesh, wire.ReportCopyOffer("other", CopyOffer(supersedes=(second,))))
    send(mesh, wire.ReportCopyOffer("atlas", CopyOffer(supersedes=(first,))))
    assert get_held(mesh) == {second}


@pytest.mark.parametrize("fault", ["body", "signature", "unsigned", "mesh", "digest", "size"])
def test_bad_download_keeps_the_previous_copy_and_backs_off(mesh: RolloverMesh, fault: str) -> None:
    previous = deliver(mesh, back_up(mesh))
    (mesh.home / "other").mkdir()
    source = RolloverMesh.begin(mesh.home / "other", mesh.clock) if fault == "mesh" else mesh
    path = back_up(source)
    signed, _ = file.read_signed_trailer(path)
    if fault in {"signature", "unsigned"}:
        forged = replace(signed, signature=b"" if fault == "unsigned" else signed.signature[::-1])
        file.write_signed_trailer(path, backup_format.decode_header(signed.header), forged)
    elif fault == "body":
        content = bytearray(path.read_bytes())
        content[100] ^= 1
        path.write_bytes(content)
    offer = make_offer(path, previous)
    if fault == "digest":
        offer = replace(offer, digest="ab")
    elif fault == "size":
        offer = replace(offer, size_bytes=offer.size_bytes - 1)
    deliver(mesh, path, offer)
    assert get_held(mesh) == {previous}
    assert get_report(mesh).failure
    assert send(mesh, wire.ReportCopyOffer("atlas", offer)) is None


@pytest.mark.long
def test_full_disk_keeps_the_previous_copy_until_there_is_room(mesh: RolloverMesh) -> None:
    previous, path = deliver(mesh, back_up(mesh)), back_up(mesh)
    offer = make_offer(path, previous)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2 * offer.size_bytes))
        deliver(mesh, path, offer)
    assert get_held(mesh) == {previous}
    assert get_report(mesh).failure
    mesh.run(keeper.RETRY_MS + 1_000)
    assert {deliver(mesh, path, offer)} == get_held(mesh)
    assert not get_report(mesh).failure


def test_interrupted_download_resumes_and_ignores_a_resent_chunk(mesh: RolloverMesh) -> None:
    path = back_up(mesh)
    offer = make_offer(path)
    start, middle = wire.CopyPosition(offer.digest, 0), wire.CopyPosition(offer.digest, 100)
    send(mesh, wire.ReportCopyOffer("atlas", offer))
    for _ in range(2):
        send(mesh, wire.StoreCopyChunk(start, path.read_bytes()[:100]))
    send(mesh, wire.StoreCopyChunk(middle, failure="timed out"))
    assert not get_report(mesh).failure
    assert send(mesh, wire.ReportCopyOffer("atlas", offer)) == middle
    assert {deliver(mesh, path)} == get_held(mesh)


@pytest.mark.long
def test_copies_that_know_more_are_bounded_but_never_evicted(mesh: RolloverMesh) -> None:
    kept = {deliver(mesh, back_up(mesh)) for _ in range(HELD_COPIES_MAX)}
    path = back_up(mesh)
    deliver(mesh, path)
    assert get_held(mesh) == kept
    Path(get_report(mesh).held[-1].path).unlink()
    mesh.run(keeper.RETRY_MS + 1_000)
    assert deliver(mesh, path) in get_held(mesh)


@pytest.mark.long
def test_rollover_accepts_each_phase_and_then_refuses_the_retired_ca(mesh: RolloverMesh) -> None:
    retired = back_up(mesh).rename(mesh.home / "retired.cmbackup")
    mesh.start()
    mesh.run(120_000, until=lambda: mesh.status().trusting == mesh.status().members)
    assert deliver(mesh, back_up(mesh)) in get_held(mesh)
    mesh.finish()
    mesh.run(1_000)
    assert deliver(mesh, back_up(mesh)) in get_held(mesh)
    mesh.run(240_000, until=lambda: mesh.get_trusted_root_fingerprints(mesh["pi"]) == (mesh.pin,))
    assert deliver(mesh, back_up(mesh)) in get_held(mesh)
    assert deliver(mesh, retired) not in get_held(mesh)


def test_download_that_is_no_longer_offered_is_removed(mesh: RolloverMesh) -> None:
    previous = deliver(mesh, back_up(mesh))
    assert send(mesh, wire.ReportCopyOffer("atlas", make_offer(back_up(mesh), previous)))
    later_ms = boottime_ms() + 2 * keeper.OFFER_TTL_MS
    keeper.scan_if_due(mesh["pi"].broker.subsystems.backups, later_ms)
    assert get_held(mesh) == {previous}


@pytest.mark.long
def test_only_the_primary_serves_chunks_and_only_to_a_keeper(mesh: RolloverMesh) -> None:
    atlas, pi = mesh["atlas"], mesh["pi"]
    mesh.run(10_000)
    atlas.ask(Service.CONSOLE, SetBackupCopies("hosts", ("pi",), "ann"), BackupCopiesView)
    mesh.run(10_000)
    backups = atlas.broker.subsystems.backups
    eventually(lambda: collect_deferred_replies(atlas.broker) or fresh_copy.get_offered(backups))
    copy = fresh_copy.get_offered(backups)
    assert copy is not None
    position = send(mesh, wire.ReportCopyOffer("atlas", CopyOffer(copy.digest, copy.size_bytes)))
    while position is not None:
        chunk = atlas.ask(Service.GATEWAY, wire.ReadCopyChunk(pi.peer, position), wire.CopyChunk)
        position = send(mesh, wire.StoreCopyChunk(position, chunk.data))
    eventually(lambda: collect_deferred_replies(pi.broker) or get_report(mesh).held)
    assert get_held(mesh) == {copy.digest}

    def get_refusal(host: str, offset: int = 0) -> str:
        request = wire.ReadCopyChunk(pi.peer, wire.CopyPosition(copy.digest, offset))
        reply = send_request_and_wait_for_reply(mesh[host].broker, Service.GATEWAY, request)
        assert isinstance(reply, ErrorReply)
        return reply.code

    assert get_refusal("atlas", copy.size_bytes) == "malformed"
    assert get_refusal("pi") == "not_primary"
    atlas.ask(Service.CONSOLE, SetBackupCopies("off", operator="ann"), BackupCopiesView)
    assert get_refusal("atlas") == "forbidden"
