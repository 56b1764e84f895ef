"""A backup waits after a start, and `status` does not ask for one meanwhile."""

from broker.common.clock import wall_clock_s
from broker.common.units import DAY_S
from broker.server.cluster.backup import schedule
from broker.wire.codec import encode_untagged_struct
from tests.support.mesh.in_process_broker import InProcessBroker


def test_backup_is_overdue_only_after_the_startup_delay(home, monkeypatch):
    broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "1d"})
    backups, now = broker.subsystems.backups, wall_clock_s()
    last = schedule.LastBackup(now - 3 * DAY_S, "old.cmbackup", "")
    broker.ledger.set_local_value(schedule.LOCAL_BACKUP, encode_untagged_struct(last))
    assert schedule.build_backup_warning(backups, now) is None
    monkeypatch.setattr(schedule, "STARTUP_DELAY_MS", 0)
    assert schedule.build_backup_warning(backups, now).code == "backup.overdue"
