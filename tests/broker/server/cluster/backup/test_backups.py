"""Backups of a node with the CA key: encryption, signing, checks, retention, scheduling."""

import stat
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import BackupRejectedError, BusyError, StorageError
from broker.common.units import Millis
from broker.server.cluster.backup.file import (
    BackupParams,
    StagedBackup,
    check_body_digest,
    extract_backup,
    read_signed_trailer,
    write_encrypted_backup_body,
)
from broker.server.cluster.backup.schedule import (
    get_last_backup_time,
    get_next_backup_time,
    start_backup_if_due,
)
from broker.server.periodic import PeriodicTasks
from broker.server.rules.pki.backup_format import (
    SignedHeader,
    decode_header,
    decrypt_backup_content_key,
    verify_header,
)
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.server.subcommands import backup as backup_make
from broker.server.subcommands.backup import make_backup
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import ErrorReply
from broker.wire.cluster.backup import BackupListView, ListBackups, TakeBackup
from broker.wire.codec import encode_untagged_struct
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.backup_helpers import (
    collect_deferred_replies,
    run_backups_in_process,
    send_request_and_wait_for_reply,
    take_backup,
)
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock
from tests.support.polling import eventually

MINUTE_MS = 60_000


def read_signed_header(path: Path) -> SignedHeader:
    """Return the signed header, which is stored at the end of a backup file."""
    return read_signed_trailer(path)[0]


def is_backup_running(broker: InProcessBroker) -> bool:
    """Return whether a backup is in progress."""
    return broker.subsystems.backups.progress.running


def verify_backup(path: Path) -> None:
    """Verify a backup's signature and digest, which needs no recovery kit."""
    signed_header, size = read_signed_trailer(path)
    check_body_digest(path, verify_header(signed_header), size)


def test_backup_is_encrypted_signed_private_and_journaled(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    rows = broker.ledger.head.sequence
    file = take_backup(broker)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    header = verify_header(read_signed_header(file), broker.creation.pin)
    assert (header.host, header.sequence) == ("atlas", rows)
    check_body_digest(file, header, read_signed_trailer(file)[1])
    assert broker.ledger.list_audit_rows(-1, 1)[0].event == "backup.created"
    data = file.read_bytes()
    for secret in (
        broker.paths.ca_unlock_secret_file.read_bytes(),
        PASSPHRASE.encode(),
        b"SQLite format",
    ):
        assert secret not in data


def test_backup_contains_no_leaf_key_or_credential_file(home: Path) -> None:
    live = home / "certs" / "atlas" / "live"
    broker = InProcessBroker.create_with_new_mesh(home)
    live.mkdir(parents=True)
    (live / "key.pem").write_text("a leaf key")
    backup = take_backup(broker)
    directory = home / "opened"
    directory.mkdir(mode=0o700)
    header = decode_header(read_signed_header(backup).header)
    key = decrypt_backup_content_key(header, parse_recovery_secret(broker.creation.recovery))
    names = set(extract_backup(backup, header, key, directory))
    assert {name.partition("/")[0] for name in names} == {"ledger.db", "membership.json", "ca"}
    assert not any("key.pem" in name or "ca-unlock" in name for name in names)


@pytest.mark.long
def test_backup_subcommand_works_while_broker_has_ledger_open(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    rows = broker.ledger.head.sequence
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    request = msgspec.json.encode(BackupParams(str(home / "one.cmbackup")))
    words = [sys.executable, "-m", "broker", "backup", str(broker.paths.settings)]
    done = subprocess.run(words, input=request, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    made = msgspec.json.decode(done.stdout, type=StagedBackup)
    assert decode_header(made.header).mesh_id == broker.creation.mesh_id
    assert broker.ledger.head.sequence == rows


def test_backup_is_unsigned_while_ca_is_locked_and_backup_list_flags_it(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    file = take_backup(broker)
    assert read_signed_header(file).signature == b""
    view = send_request_and_wait_for_reply(broker, Service.CONSOLE, ListBackups())
    assert isinstance(view, BackupListView)
    assert "not signed" in view.backups[0].problem


@pytest.mark.parametrize("part", ["chunks", "header", "signature", "magic", "end"])
def test_modified_backup_is_detected_without_recovery_kit(home: Path, part: str) -> None:
    """Verifying a backup must not require the recovery secret."""
    broker = InProcessBroker.create_with_new_mesh(home)
    file = take_backup(broker)
    data, signed = bytearray(file.read_bytes()), read_signed_header(file)
    at = {
        "chunks": 5_000,
        "header": data.index(signed.header) + 40,
        "signature": data.index(signed.signature) + 10,
        "magic": 0,
        "end": len(data) - 1,
    }[part]
    data[at] ^= 1
    file.write_bytes(data)
    with pytest.raises(BackupRejectedError):
        verify_backup(file)


@pytest.mark.parametrize("kept", [0, 15, 16, 70_000, -1])
def test_truncated_backup_is_rejected(home: Path, kept: int) -> None:
    file = take_backup(InProcessBroker.create_with_new_mesh(home))
    data = file.read_bytes()
    file.write_bytes(data[:kept])
    with pytest.raises(BackupRejectedError):
        verify_backup(file)


def test_backup_header_signed_by_another_ca_is_rejected(home: Path) -> None:
    """The recovery public key is not secret, so anyone can encrypt a backup to it."""
    first, second = home / "one", home / "two"
    first.mkdir()
    second.mkdir()
    ours, foreign = (
        take_backup(InProcessBroker.create_with_new_mesh(first)),
        take_backup(InProcessBroker.create_with_new_mesh(second)),
    )
    header = decode_header(read_signed_header(ours).header)
    forged = msgspec.structs.replace(
        header, digest=decode_header(read_signed_header(foreign).header).digest
    )
    mixed = SignedHeader(encode_untagged_struct(forged), read_signed_header(foreign).signature)
    with pytest.raises(BackupRejectedError, match="signature"):
        verify_header(mixed)
    with pytest.raises(BackupRejectedError, match="another mesh"):
        verify_header(read_signed_header(foreign), header.pin)


def test_old_backups_are_pruned_only_after_successful_backup(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "0s", "keep": 2})
        made = []
        for _ in range(3):
            made.append(take_backup(broker))
            clock.advance(2_000)
        assert [path.exists() for path in made] == [False, True, True]

        def fail_with_full_disk(request: BackupParams) -> StagedBackup:
            raise StorageError(f"no space for {request.target}")

        broker.subsystems.backups.progress.make = fail_with_full_disk
        reply = send_request_and_wait_for_reply(broker, Service.CONSOLE, TakeBackup("ann"))
        assert isinstance(reply, ErrorReply)
        assert reply.code == "storage"
        assert [path.exists() for path in made] == [False, True, True]


def test_backup_to_unusable_path_does_not_blame_a_full_disk(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    (home / "file").touch()
    params = BackupParams(str(home / "file" / "one.cmbackup"))
    with pytest.raises(StorageError, match="cannot write") as raised:
        make_backup(broker.settings, broker.paths, params)
    assert "another directory" in raised.value.hint


def test_backup_to_explicit_path_does_not_prune_old_backups(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "0s", "keep": 1})
        kept = take_backup(broker)
        clock.advance(2_000)
        other = take_backup(broker, str(home / "usb" / "mine.cmbackup"))
        assert kept.exists()
        assert other == home / "usb" / "mine.cmbackup"


def test_backup_to_explicit_path_does_not_delay_scheduled_backup(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "1h"})
        backups = broker.subsystems.backups

        def seconds_until_next_backup() -> int:
            due = get_next_backup_time(backups, wall_clock_s())
            assert due is not None
            return due - wall_clock_s()

        take_backup(broker, str(home / "usb" / "first.cmbackup"))
        assert seconds_until_next_backup() == 0
        take_backup(broker)
        clock.advance(40 * MINUTE_MS)
        take_backup(broker, str(home / "usb" / "second.cmbackup"))
        assert 0 < seconds_until_next_backup() <= 20 * 60
        assert get_last_backup_time(backups) == wall_clock_s()


@pytest.mark.long
def test_backups_in_same_second_get_different_file_names(home: Path) -> None:
    with install_fake_clock():
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "0s", "keep": 2})
        made = [take_backup(broker) for _ in range(3)]
        assert [path.exists() for path in made] == [False, True, True]


def test_backup_does_not_overwrite_existing_file(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    file = take_backup(broker)
    before = file.read_bytes()
    reply = send_request_and_wait_for_reply(broker, Service.CONSOLE, TakeBackup("ann", str(file)))
    assert isinstance(reply, ErrorReply)
    assert reply.code == "conflict"
    assert file.read_bytes() == before


@pytest.mark.parametrize("damage", ["bit", "content"])
def test_backup_that_fails_read_back_verification_is_discarded(
    home: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    target = home / "x.cmbackup"

    def write_body_with_flipped_bit(
        staged: Path, key: bytes, files: dict[str, Path]
    ) -> tuple[int, str]:
        """Write the backup, then flip one bit in it."""
        written = write_encrypted_backup_body(staged, key, files)
        data = bytearray(staged.read_bytes())
        data[len(data) // 2] ^= 1
        staged.write_bytes(data)
        return written

    def write_body_with_wrong_content(
        staged: Path, key: bytes, files: dict[str, Path]
    ) -> tuple[int, str]:
        """Write the backup with one file's content replaced by another's."""
        first, *_, last = files
        return write_encrypted_backup_body(staged, key, {**files, first: files[last]})

    faulty = {"bit": write_body_with_flipped_bit, "content": write_body_with_wrong_content}
    monkeypatch.setattr(backup_make, "write_encrypted_backup_body", faulty[damage])
    with pytest.raises(BackupRejectedError):
        make_backup(broker.settings, broker.paths, BackupParams(str(target)))
    assert not target.exists()
    assert not list(home.glob(".x*"))


def test_backup_of_truncated_ledger_fails_and_leaves_no_files(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    target = home / "x.cmbackup"
    damaged = broker.paths.ledger.read_bytes()
    broker.ledger.close()
    broker.paths.ledger.write_bytes(damaged[: len(damaged) // 2])
    with pytest.raises(Exception, match=r"ledger|damaged|copied"):
        make_backup(broker.settings, broker.paths, BackupParams(str(target)))
    assert not target.exists()
    assert not list(home.glob(".x*"))
    assert not list(home.glob("backup.new-*"))


def test_concurrent_backup_is_rejected_as_busy(home: Path) -> None:
    """A second backup would only double the load."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.subsystems.backups.progress.running = True
    with pytest.raises(BusyError):
        broker.ask(Service.CONSOLE, TakeBackup("ann"), BackupListView)


def test_backup_deletes_temporary_files_of_killed_backup(home: Path) -> None:
    """The temporary files include an unencrypted copy of the ledger."""
    broker = InProcessBroker.create_with_new_mesh(home)
    stale = home / "backup.new-dead"
    stale.mkdir()
    (stale / "ledger.db").write_bytes(b"rows")
    (home / "backup").mkdir()
    half = home / "backup" / ".certmesh-home-atlas-1.cmbackup.new"
    half.write_bytes(b"half")
    file = take_backup(broker)
    assert file.exists()
    assert not stale.exists()
    assert not half.exists()


def test_scheduled_backup_runs_once_per_interval(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "1h"})
        run_backups_in_process(broker)
        ticks = PeriodicTasks(broker.subsystems)

        def run_periodic_tasks() -> None:
            batch = broker.dispatcher.start_request_batch()
            ticks.run(batch, Millis(clock.ns // 1_000_000), int(clock.wall()))  # type: ignore[arg-type]  # seconds
            broker.dispatcher.finish(batch, [])

        run_periodic_tasks()
        assert not is_backup_running(broker)
        clock.advance(6 * MINUTE_MS)
        run_periodic_tasks()
        eventually(
            lambda: (
                collect_deferred_replies(broker) or get_last_backup_time(broker.subsystems.backups)
            )
        )
        clock.advance(30 * MINUTE_MS)
        run_periodic_tasks()
        assert not is_backup_running(broker)
        clock.advance(31 * MINUTE_MS)
        run_periodic_tasks()
        assert is_backup_running(broker)
        eventually(lambda: collect_deferred_replies(broker) or not is_backup_running(broker))
        assert len(list((home / "backup").glob("*.cmbackup"))) == 2


def test_failed_backup_is_shown_in_status_and_retried(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "1h"})

        def fail_with_full_disk(request: BackupParams) -> StagedBackup:
            raise StorageError(f"no space for {Path(request.target).name}")

        subsystems = broker.subsystems
        subsystems.backups.progress.make = fail_with_full_disk
        clock.advance(6 * MINUTE_MS)
        start_backup_if_due(subsystems.backups, Millis(clock.ns // 1_000_000), int(clock.wall()))  # type: ignore[arg-type]  # seconds
        eventually(lambda: collect_deferred_replies(broker) or subsystems.backups.progress.failure)
        status = broker.ask(Service.CONSOLE, GetStatus(), StatusView)
        assert any("the last backup failed: no space" in text for text in status.warnings)
        start_backup_if_due(subsystems.backups, Millis(clock.ns // 1_000_000), int(clock.wall()))  # type: ignore[arg-type]  # seconds
        assert not is_backup_running(broker)
        clock.advance(11 * MINUTE_MS)
        start_backup_if_due(subsystems.backups, Millis(clock.ns // 1_000_000), int(clock.wall()))  # type: ignore[arg-type]  # seconds
        assert is_backup_running(broker)
        eventually(lambda: collect_deferred_replies(broker) or not is_backup_running(broker))


def test_standby_takes_backup_without_writing_journal_rows(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "birch")
        mesh.nominate_standby("birch")
        birch = mesh["birch"].broker
        rows = birch.ledger.head.sequence
        file = take_backup(birch)
        header = verify_header(read_signed_header(file), birch.creation.pin)
        assert (header.host, header.sequence) == ("birch", rows)
        assert birch.ledger.head.sequence == rows
        assert get_last_backup_time(birch.subsystems.backups) is not None


def test_backup_is_rejected_on_node_without_ca_key(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "cedar")
        with pytest.raises(Exception, match="has no CA key"):
            mesh["cedar"].ask(Service.CONSOLE, TakeBackup("ann"), BackupListView)
