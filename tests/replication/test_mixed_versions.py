"""The primary writes nothing that a standby of an older release cannot replicate."""

from typing import get_args

import pytest

from broker.cli.commands.recovery.drill import compute_drill_exit_status
from broker.cli.commands.recovery.failover_forecast import FailoverForecast
from broker.clock import boottime_ms, wall_clock_s
from broker.errors import ConflictError, UnknownKindError
from broker.failover.handover import list_standbys_ready_for_handover
from broker.ledger.superseded_rows import AUDIT_ONLY_FACTS
from broker.node.standby_levels import list_standbys_below_level
from broker.runtime.exit_codes import Exit
from broker.runtime.settings import FailoverSettings
from broker.wire import fact_levels
from broker.wire.base import Ack
from broker.wire.console_api import DrillReport
from broker.wire.fact_levels import BASE_LEVEL, CURRENT_LEVEL, GUESTS_LEVEL
from broker.wire.facts import AnyFact, GuestRevoked
from broker.wire.failover import (
    ListStandbys,
    NominateStandby,
    RemoveStandby,
    StandbyListEntry,
    StandbyListView,
)
from broker.wire.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.ids import Service
from tests.mesh.in_process_broker import make_csr
from tests.mesh.in_process_mesh import InProcessMesh


def run_release(mesh: InProcessMesh, host: str, level: int) -> None:
    if level == CURRENT_LEVEL:
        del mesh.levels[host]
    else:
        mesh.levels[host] = level
    mesh.run(1_000)


def make_guest(mesh: InProcessMesh, label: str = "tv") -> None:
    request = IssueGuestCertificate(label, make_csr(label), (), "client", 0, "csr", "ann")
    mesh.primary().ask(Service.CONSOLE, request, GuestCertificateIssued)


def test_released_tags_exist_and_unlisted_tags_need_the_current_level() -> None:
    tags = {kind.__struct_config__.tag for kind in get_args(AnyFact)}
    levels = [fact_levels.get_tag_level(tag) for tag in tags]
    assert (levels.count(BASE_LEVEL), levels.count(GUESTS_LEVEL)) == (53, 11)
    assert fact_levels.get_tag_level("not.released") == CURRENT_LEVEL


def test_added_field_raises_the_level_only_where_it_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(fact_levels.FIELD_LEVELS, "guest.revoked", {"serial": CURRENT_LEVEL})
    assert fact_levels.get_fact_level(GuestRevoked("aa", "tv", "")) == GUESTS_LEVEL
    assert fact_levels.get_fact_level(GuestRevoked("aa", "tv", "", "0a")) == CURRENT_LEVEL


def test_guest_is_refused_until_the_old_standby_is_upgraded(mesh: InProcessMesh) -> None:
    run_release(mesh, "birch", BASE_LEVEL)
    with pytest.raises(ConflictError) as refused:
        make_guest(mesh)
    assert "upgrade certmesh on birch" in refused.value.hint
    assert mesh["atlas"].broker.ledger.count_guests() == 0
    run_release(mesh, "birch", GUESTS_LEVEL)
    make_guest(mesh)
    node = mesh["atlas"].broker.subsystems.node
    assert list_standbys_below_level(node) == ("birch",)
    run_release(mesh, "birch", CURRENT_LEVEL)
    assert list_standbys_below_level(node) == ()


def test_old_member_and_removed_standby_block_nothing(mesh: InProcessMesh) -> None:
    run_release(mesh, "birch", BASE_LEVEL)
    run_release(mesh, "cedar", BASE_LEVEL)
    mesh["atlas"].ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    make_guest(mesh)
    assert mesh["atlas"].broker.ledger.count_guests() == 1


@pytest.mark.parametrize("level", [BASE_LEVEL, GUESTS_LEVEL])
def test_successor_remembers_the_release_of_the_lost_primary(
    mesh: InProcessMesh, level: int
) -> None:
    birch = mesh["birch"]
    birch.broker.ledger.set_local_value("primary-level", b"")
    run_release(mesh, "atlas", level)
    mesh["atlas"].down = True
    mesh.run(30_000, until=lambda: mesh.is_active_primary(birch))
    birch.restart()
    node = birch.broker.subsystems.node
    assert list_standbys_below_level(node, level) == ()
    assert list_standbys_below_level(node, level + 1) == ("atlas",)
    mesh["atlas"].restart()
    del mesh.levels["atlas"]
    mesh.run(30_000, until=lambda: not list_standbys_below_level(node))


def test_old_node_cannot_become_standby_of_a_mesh_with_newer_records(mesh: InProcessMesh) -> None:
    make_guest(mesh)
    run_release(mesh, "cedar", BASE_LEVEL)
    with pytest.raises(ConflictError) as refused:
        mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    assert "upgrade certmesh on cedar" in refused.value.hint
    run_release(mesh, "cedar", GUESTS_LEVEL)
    mesh.nominate_standby("cedar")


def test_nominee_blocks_newer_records_before_it_has_the_key(mesh: InProcessMesh) -> None:
    run_release(mesh, "cedar", BASE_LEVEL)
    mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    with pytest.raises(ConflictError, match="cedar"):
        make_guest(mesh)


def test_standby_that_is_already_stuck_does_not_block_features_in_use(mesh: InProcessMesh) -> None:
    make_guest(mesh)
    run_release(mesh, "birch", BASE_LEVEL)
    make_guest(mesh, "radio")
    assert mesh["atlas"].broker.ledger.count_guests() == 2


def get_standby_line(mesh: InProcessMesh, asked: str) -> StandbyListEntry:
    view = mesh[asked].ask(Service.CONSOLE, ListStandbys(), StandbyListView)
    return next(line for line in view.lines if line.host == "birch")


def test_standby_that_cannot_read_the_journal_is_not_ready(mesh: InProcessMesh) -> None:
    make_guest(mesh)
    run_release(mesh, "birch", BASE_LEVEL)
    line = get_standby_line(mesh, "atlas")
    assert (line.state, line.hint) == ("lagging", "upgrade certmesh on birch and restart it")


def test_standby_that_stops_advancing_is_not_ready_and_fails_the_drill(
    mesh: InProcessMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(_rows: object) -> None:
        raise UnknownKindError("written by a newer release")

    mesh.run(8_000)
    monkeypatch.setattr(mesh["birch"].broker.ledger, "append_replicated_rows", reject)
    make_guest(mesh)
    mesh.run(2_000)
    assert get_standby_line(mesh, "atlas").state == "ready", "a short delay is normal"
    mesh.run(6_000)
    report = DrillReport((), "atlas", "atlas", ("birch",), 2)
    for asked in ("atlas", "birch"):
        assert get_standby_line(mesh, asked).state == "lagging"
        view = mesh[asked].ask(Service.CONSOLE, ListStandbys(), StandbyListView)
        forecast = FailoverForecast(view, report, FailoverSettings(), wall_clock_s())
        assert compute_drill_exit_status(list(forecast.iter_drill_results())) == Exit.FAILED
    assert not list_standbys_ready_for_handover(
        mesh["atlas"].broker.subsystems.failover, boottime_ms()
    )
    monkeypatch.undo()
    mesh.run(1_000)
    assert {get_standby_line(mesh, asked).state for asked in ("atlas", "birch")} == {"ready"}


def test_records_that_can_all_be_archived_need_only_the_base_level() -> None:
    """The format level that a journal requires is computed without reading archived rows."""
    tags = [str(kind.__struct_config__.tag) for kind in AUDIT_ONLY_FACTS]
    assert set(map(fact_levels.get_tag_level, tags)) == {BASE_LEVEL}
