"""Which failed backups `status` reports, and when they are tried again."""

from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.host import mounts
from broker.server.cluster.backup import schedule
from broker.wire.base import ErrorReply
from broker.wire.cluster.backup import TakeBackup
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.backup_helpers import send_request_and_wait_for_reply, take_backup
from tests.support.mesh.in_process_broker import InProcessBroker


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    backup = {"directory": f"{home}/a disk/ca", "every": "24h"}
    broker = InProcessBroker.create_with_new_mesh(home, backup=backup)
    take_backup(broker)
    return broker


@pytest.fixture
def fstab(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(mounts, "FSTAB", home / "fstab")
    return mounts.FSTAB


def fail_backup(broker: InProcessBroker, path: str = "") -> None:
    reply = send_request_and_wait_for_reply(broker, Service.CONSOLE, TakeBackup("ann", path))
    assert isinstance(reply, ErrorReply)


def list_remedies(broker: InProcessBroker) -> list[str]:
    problems = broker.ask(Service.CONSOLE, GetStatus(), StatusView).problems
    return [problem.remedy for problem in problems if problem.code == "backup.failed"]


def test_existing_output_file_is_no_failed_backup(broker, home):
    (home / "taken").touch()
    fail_backup(broker, str(home / "taken"))
    remedies = list_remedies(broker)
    assert remedies == []


def test_missing_disk_is_reported_and_retried_until_a_backup_reaches_it(broker, home, fstab):
    fstab.write_text(f"LABEL=usb {home}/a\\040disk ext4 nofail 0 0\n")
    fail_backup(broker)
    now = wall_clock_s()
    due_at = schedule.get_next_backup_time(broker.subsystems.backups, now)
    assert due_at == now
    take_backup(broker, str(home / "elsewhere.cmbackup"))
    remedies = list_remedies(broker)
    assert remedies == [f"sudo mount '{home}/a disk'"]
    fstab.write_text("")
    take_backup(broker)
    remedies = list_remedies(broker)
    assert remedies == []


@pytest.mark.parametrize(
    "line",
    ["/dev/a / ext4", "# /dev/a {} ext4 rw", "/srv {} none rw,bind", "/dev/a {}-2 ext4 rw", "junk"],
)
def test_other_fstab_entries_do_not_stop_backups(home, fstab, line):
    fstab.write_text(line.format(home / "disk"))
    assert mounts.find_unmounted(home / "disk/ca") is None
