"""A backup waits after a start, unless `status` would warn of it meanwhile."""

import pytest

from broker.backup import schedule
from broker.clock import wall_clock_s
from broker.units import DAY_S
from broker.wire.codec import encode_untagged_struct
from tests.support.mesh.in_process_broker import InProcessBroker


@pytest.mark.parametrize(("age_days", "starts"), [(1, False), (3, True)])
def test_only_an_overdue_backup_starts_at_once(home, monkeypatch, age_days, starts):
    broker = InProcessBroker.create_with_new_mesh(home, backup={"every": "1d"})
    now, started = wall_clock_s(), []
    monkeypatch.setattr(schedule, "start_backup_in_background", lambda *call: started.append(call))
    last = schedule.LastBackup(now - age_days * DAY_S, "old.cmbackup", "")
    broker.ledger.set_local_value(schedule.LOCAL_BACKUP, encode_untagged_struct(last))
    schedule.start_backup_if_due(broker.subsystems.backups, broker.subsystems.core.started_ms, now)
    assert bool(started) == starts
