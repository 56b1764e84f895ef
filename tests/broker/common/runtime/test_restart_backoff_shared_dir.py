"""The files that record process starts for restart backoff are untrusted.

Every service user can write to their directory.
"""

import os
import resource
import signal
from pathlib import Path

import pytest

from broker.common.runtime.restart_backoff import ProcessStartHistory, ProcessStartRecord

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="writing other users' files requires root")
OTHER_UID = 65_534


@pytest.fixture
def shared_start_history(home: Path) -> ProcessStartHistory:
    """A start history in a shared directory, as `certmesh up` creates it with `[users]`."""
    directory = home / "run" / "starts"
    directory.mkdir(parents=True)
    directory.chmod(0o3770)
    return ProcessStartHistory(home)


def _get_start_records_dir(starts: ProcessStartHistory) -> Path:
    return starts.home / "run" / "starts"


def _switch_user(uid: int) -> None:
    os.setgroups([os.getgid()])
    os.setresuid(uid, uid, uid)


def _can_save_start_record_as_user(
    uid: int, starts: ProcessStartHistory, start: ProcessStartRecord
) -> bool:
    """Return whether a process running as `uid` can replace the gateway's start record."""
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            _switch_user(uid)
            starts.save_last_start("gateway", start)
            status = 0
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


@AS_ROOT
def test_reset_backoff_by_root_preserves_file_owner(
    shared_start_history: ProcessStartHistory,
) -> None:
    """A process must still be able to update its start record after root resets it."""
    for directory in (
        *reversed(_get_start_records_dir(shared_start_history).parents),
        _get_start_records_dir(shared_start_history),
    ):
        if not directory.stat().st_mode & 0o001 and directory != _get_start_records_dir(
            shared_start_history
        ):
            directory.chmod(directory.stat().st_mode | 0o011)
    shared_start_history.save_last_start("gateway", ProcessStartRecord(1, ends=3))
    os.chown(_get_start_records_dir(shared_start_history) / "gateway.json", OTHER_UID, -1)
    shared_start_history.reset_backoff("gateway")
    assert (
        _get_start_records_dir(shared_start_history) / "gateway.json"
    ).stat().st_uid == OTHER_UID
    assert _can_save_start_record_as_user(
        OTHER_UID, shared_start_history, ProcessStartRecord(2, ends=1)
    )
    assert shared_start_history.load("gateway") == ProcessStartRecord(2, ends=1)


def test_start_record_is_not_written_through_symlink(
    shared_start_history: ProcessStartHistory, tmp_path: Path
) -> None:
    """A symlink at the temporary file's path must not redirect a write by root."""
    target = tmp_path / "shadow"
    target.write_text("precious")
    shared_start_history.save_last_start("gateway", ProcessStartRecord(1, ends=3))
    (_get_start_records_dir(shared_start_history) / f"gateway.{os.getpid()}").symlink_to(target)
    shared_start_history.reset_backoff("gateway")
    assert target.read_text() == "precious"
    after_reset = shared_start_history.load("gateway")
    assert after_reset is not None
    assert after_reset.ends == 0


def test_load_does_not_block_on_fifo_or_follow_symlink(
    shared_start_history: ProcessStartHistory, tmp_path: Path
) -> None:
    """The watchdog reads every record, so a worker must not be able to hang it."""
    target = tmp_path / "note"
    target.write_text('{"due_ms":1}')
    os.mkfifo(_get_start_records_dir(shared_start_history) / "gateway.json")
    (_get_start_records_dir(shared_start_history) / "console.json").symlink_to(target)
    old = signal.signal(signal.SIGALRM, _fail_on_alarm)
    signal.alarm(10)
    try:
        assert (shared_start_history.load("gateway"), shared_start_history.load("console")) == (
            None,
            None,
        )
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, old)


def test_reset_all_tolerates_directory_and_removes_stale_temp_file(
    shared_start_history: ProcessStartHistory,
) -> None:
    (_get_start_records_dir(shared_start_history) / "gateway.json").mkdir()
    (_get_start_records_dir(shared_start_history) / "console.4711").write_text("")
    shared_start_history.save_last_start("broker", ProcessStartRecord(1, ends=3))
    shared_start_history.reset_all_backoffs()
    assert [path.name for path in _get_start_records_dir(shared_start_history).iterdir()] == [
        "gateway.json"
    ]


def test_reset_backoff_tolerates_full_disk(shared_start_history: ProcessStartHistory) -> None:
    """`certmesh up` resets the backoff before it restarts programs."""
    shared_start_history.save_last_start("gateway", ProcessStartRecord(1, ends=3))
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        shared_start_history.reset_backoff("gateway")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert sorted(path.name for path in _get_start_records_dir(shared_start_history).iterdir()) == [
        "gateway.json"
    ]


def _fail_on_alarm(_signal: int, _frame: object) -> None:
    raise AssertionError("load() blocked on the FIFO")
