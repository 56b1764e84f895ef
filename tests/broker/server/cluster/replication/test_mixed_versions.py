"""The primary writes nothing that a standby of an older release cannot replicate."""

from typing import get_args

import pytest

from broker.cli.commands.drill.command import compute_drill_exit_status
from broker.cli.commands.drill.failover_forecast import FailoverForecast
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import ConflictError, UnknownKindError
from broker.common.runtime.exit_codes import Exit
from broker.server.cluster.failover import handover
from broker.server.engine.peers import standby_levels
from broker.server.ledger.journal.superseded_rows import AUDIT_ONLY_FACTS
from broker.wire.base import Ack
from broker.wire.certificates.guests import GuestCertificateIssued, IssueGuestCertificate
from broker.wire.cluster.failover import (
    ListStandbys,
    NominateStandby,
    RemoveStandby,
    StandbyListEntry,
    StandbyListView,
)
from broker.wire.console_api import DrillReport
from broker.wire.ids import Service
from broker.wire.journal import fact_levels
from broker.wire.journal.fact_levels import BASE_LEVEL, CURRENT_LEVEL, GUESTS_LEVEL
from broker.wire.journal.facts import (
    AnyFact,
    GuestRevoked,
    MemberJoined,
    RequestForwarded,
    SSHRevoked,
)
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.in_process_broker import make_csr
from tests.support.mesh.in_process_mesh import InProcessMesh


def run_release(mesh: InProcessMesh, host: str, level: int) -> None:
    if level == CURRENT_LEVEL:
        del mesh.levels[host]
    else:
        mesh.levels[host] = level
    mesh.run(1_000)


def make_guest(mesh: InProcessMesh, label: str = "tv") -> None:
    request = IssueGuestCertificate(label, make_csr(label), (), "client", 0, "csr", "ann")
    mesh.primary().ask(Service.CONSOLE, request, GuestCertificateIssued)


def test_new_field_raises_a_records_required_fact_level_only_when_it_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(fact_levels.FIELD_LEVELS, "guest.revoked", {"serial": CURRENT_LEVEL})
    assert fact_levels.get_format_level_for_record(GuestRevoked("aa", "tv", "")) == GUESTS_LEVEL
    assert (
        fact_levels.get_format_level_for_record(GuestRevoked("aa", "tv", "", "0a")) == CURRENT_LEVEL
    )


def test_creating_a_guest_is_rejected_until_the_standby_is_upgraded(mesh: InProcessMesh) -> None:
    run_release(mesh, "birch", BASE_LEVEL)
    with pytest.raises(ConflictError) as refused:
        make_guest(mesh)
    assert "upgrade certmesh on birch" in refused.value.hint
    assert mesh["atlas"].broker.ledger.count_guests() == 0
    run_release(mesh, "birch", GUESTS_LEVEL)
    make_guest(mesh)
    node = mesh["atlas"].broker.subsystems.node
    assert standby_levels.list_below(node, RequestForwarded) == ("birch",)
    run_release(mesh, "birch", CURRENT_LEVEL)
    assert standby_levels.list_below(node, RequestForwarded) == ()


def test_older_release_on_a_member_or_removed_standby_does_not_block_new_features(
    mesh: InProcessMesh,
) -> None:
    run_release(mesh, "birch", BASE_LEVEL)
    run_release(mesh, "cedar", BASE_LEVEL)
    mesh["atlas"].ask(Service.CONSOLE, RemoveStandby("birch", "ann"), Ack)
    make_guest(mesh)
    assert mesh["atlas"].broker.ledger.count_guests() == 1


@pytest.mark.parametrize(
    ("level", "known", "unknown"),
    [(BASE_LEVEL, MemberJoined, GuestRevoked), (GUESTS_LEVEL, GuestRevoked, SSHRevoked)],
)
def test_new_primary_remembers_the_fact_level_of_the_failed_primary(
    mesh: InProcessMesh, level: int, known: type[AnyFact], unknown: type[AnyFact]
) -> None:
    birch = mesh["birch"]
    birch.broker.ledger.set_local_value("primary-level", b"")
    run_release(mesh, "atlas", level)
    mesh["atlas"].down = True
    mesh.run(30_000, until=lambda: mesh.is_active_primary(birch))
    birch.restart()
    node = birch.broker.subsystems.node
    assert standby_levels.list_below(node, known) == ()
    assert standby_levels.list_below(node, unknown) == ("atlas",)
    mesh["atlas"].restart()
    del mesh.levels["atlas"]
    mesh.run(30_000, until=lambda: not standby_levels.list_below(node, RequestForwarded))


def test_node_on_older_release_cannot_become_standby_if_journal_has_newer_record_types(
    mesh: InProcessMesh,
) -> None:
    make_guest(mesh)
    run_release(mesh, "cedar", BASE_LEVEL)
    with pytest.raises(ConflictError) as refused:
        mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    assert "upgrade certmesh on cedar" in refused.value.hint
    run_release(mesh, "cedar", GUESTS_LEVEL)
    mesh.nominate_standby("cedar")


def test_nominated_standby_on_older_release_blocks_new_features_before_it_gets_ca_key(
    mesh: InProcessMesh,
) -> None:
    run_release(mesh, "cedar", BASE_LEVEL)
    mesh["atlas"].ask(Service.CONSOLE, NominateStandby("cedar", "ann"), Ack)
    with pytest.raises(ConflictError, match="cedar"):
        make_guest(mesh)


def test_standby_on_older_release_does_not_block_features_that_are_already_in_use(
    mesh: InProcessMesh,
) -> None:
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


@pytest.mark.long
def test_standby_with_stalled_replication_is_not_ready_and_fails_the_failover_drill(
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
        forecast = FailoverForecast(
            view,
            report,
            wall_clock_s(),
            mesh[asked].ask(Service.CONSOLE, GetStatus(), StatusView).takeover,
        )
        assert compute_drill_exit_status(list(forecast.iter_drill_results())) == Exit.FAILED
    assert not handover.list_ready_standbys(mesh["atlas"].broker.subsystems.failover, boottime_ms())
    monkeypatch.undo()
    mesh.run(1_000)
    assert {get_standby_line(mesh, asked).state for asked in ("atlas", "birch")} == {"ready"}


def test_audit_only_record_types_require_only_the_base_fact_level() -> None:
    """The format level that a journal requires is computed without reading archived rows."""
    tags = [str(kind.__struct_config__.tag) for kind in AUDIT_ONLY_FACTS]
    assert set(map(fact_levels.get_level_for_tag, tags)) == {BASE_LEVEL}


@pytest.mark.parametrize("last_level", [fact_levels.OPEN_LEVEL - 2, fact_levels.OPEN_LEVEL - 1])
def test_standby_of_a_recent_release_holds_back_only_newer_records(
    mesh: InProcessMesh, last_level: int
) -> None:
    mesh.levels.update(birch=last_level, cedar=last_level)
    mesh.run(1_000)
    node = mesh["atlas"].broker.subsystems.node
    for kind in get_args(AnyFact):
        is_new = fact_levels.get_level_for_type(kind) > last_level
        assert standby_levels.list_below(node, kind) == (("birch",) if is_new else ())
    mesh.nominate_standby("cedar")
    mesh.run(2_000)
    view = mesh["atlas"].ask(Service.CONSOLE, ListStandbys(), StandbyListView)
    assert [one.state for one in view.lines if one.host != "atlas"] == ["ready", "ready"]
