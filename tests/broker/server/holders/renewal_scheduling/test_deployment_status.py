"""The deployment state that the primary shows for each member's certificate."""

import msgspec
import pytest

from broker.common.errors import NotFoundError
from broker.wire.hosts.roster import GetMember, MemberView, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.served_certificate_helpers import (
    DAY_S,
    RENEWING_AT_ONCE,
    advance_days_and_send_heartbeats,
    get_current_certificate,
    get_member_status,
    has_status_warning,
    install_and_report_certificate,
    issue_certificate_without_installing,
    renew,
    report_served_state,
    status,
)


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas, and members birch and cedar serving their first certificates."""
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE)
    for host in ("birch", "cedar"):
        install_and_report_certificate(mesh, host, get_current_certificate(mesh, host), "served")
    mesh.run(1_000)
    return mesh


@pytest.mark.long
def test_deployment_state_goes_from_served_to_stale_and_back(mesh: InProcessMesh) -> None:
    first = get_current_certificate(mesh, "cedar")
    advance_days_and_send_heartbeats(mesh, 20)
    second = issue_certificate_without_installing(mesh, "cedar")
    install_and_report_certificate(mesh, "cedar", second, "stale", "443 still serves the old one")
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.served_detail) == ("stale", "443 still serves the old one")
    assert (shown.serial, shown.not_after) == (second.serial, second.not_after)
    assert shown.survives_until == first.not_after
    assert has_status_warning(
        mesh, "cedar serves an old certificate", "443 still serves", "certmesh hook log"
    )
    install_and_report_certificate(mesh, "cedar", second, "served")
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.survives_until) == ("served", second.not_after)
    assert not has_status_warning(mesh, "cedar")


@pytest.mark.long
def test_rollback_warns_of_old_certificate_until_next_successful_renewal(
    mesh: InProcessMesh,
) -> None:
    first = get_current_certificate(mesh, "cedar")
    advance_days_and_send_heartbeats(mesh, 20)
    issue_certificate_without_installing(mesh, "cedar")
    install_and_report_certificate(mesh, "cedar", first, "failed", "hook nginx exit 1; rolled back")
    mesh.run(3_000)
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.served_serial) == ("failed", first.serial)
    assert shown.survives_until == first.not_after < (shown.not_after or 0)
    assert has_status_warning(
        mesh, "cedar serves an old certificate (failed ", "s ago: hook nginx exit 1; rolled back)"
    )
    third = renew(mesh, "cedar")
    assert get_member_status(mesh, "cedar").survives_until == third.not_after
    assert not has_status_warning(mesh, "cedar")


@pytest.mark.long
def test_host_with_failing_hooks_but_a_valid_new_certificate_is_not_shown_as_expired(
    mesh: InProcessMesh,
) -> None:
    """Peers accept the new certificate, so the host must not be shown as expired.

    That state would prompt the operator to re-enroll it.
    """
    first = get_current_certificate(mesh, "cedar")
    advance_days_and_send_heartbeats(mesh, 20)
    second = issue_certificate_without_installing(mesh, "cedar")
    install_and_report_certificate(mesh, "cedar", second, "failed", "hook web exit 1")
    assert get_member_status(mesh, "cedar").survives_until == first.not_after
    advance_days_and_send_heartbeats(mesh, 10)
    install_and_report_certificate(mesh, "cedar", second, "failed", "hook web exit 1")
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.state) == ("failed", "up")
    assert shown.survives_until == second.not_after
    assert has_status_warning(
        mesh, "cedar failed to deploy its newest certificate", "hook web exit 1"
    )


@pytest.mark.long
def test_service_that_is_never_reloaded_expires_with_its_first_certificate(
    mesh: InProcessMesh,
) -> None:
    first = get_current_certificate(mesh, "cedar")
    for _ in range(3):
        advance_days_and_send_heartbeats(mesh, 8)
        install_and_report_certificate(
            mesh,
            "cedar",
            issue_certificate_without_installing(mesh, "cedar"),
            "stale",
            "443 still serves the old one",
        )
        assert get_member_status(mesh, "cedar").survives_until == first.not_after
    advance_days_and_send_heartbeats(mesh, 7)
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.state) == ("expired", "expired")
    assert (shown.not_after or 0) > status(mesh).now
    assert has_status_warning(mesh, "cedar's certificate has expired")


@pytest.mark.long
def test_unconfirmed_deployment_becomes_stale_after_ten_minutes(mesh: InProcessMesh) -> None:
    advance_days_and_send_heartbeats(mesh, 20)
    issue_certificate_without_installing(mesh, "cedar")
    mesh.clock.advance(590_000)
    mesh.run(1_500)
    assert get_member_status(mesh, "cedar").delivery == "served"
    assert not has_status_warning(mesh, "cedar")
    mesh.clock.advance(20_000)
    mesh.run(1_500)
    assert get_member_status(mesh, "cedar").delivery == "stale"
    assert has_status_warning(mesh, "cedar still serves its previous certificate")


def test_member_that_misses_three_heartbeats_is_offline_until_it_returns(
    mesh: InProcessMesh,
) -> None:
    mesh["cedar"].down = True
    mesh.run(4_500)
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.state) == ("away", "away")
    assert shown.survives_until == get_current_certificate(mesh, "cedar").not_after
    mesh["cedar"].down = False
    mesh.run(1_500)
    assert (get_member_status(mesh, "cedar").delivery, get_member_status(mesh, "cedar").state) == (
        "served",
        "up",
    )


def test_deployment_failure_warning_remains_while_the_member_is_offline(
    mesh: InProcessMesh,
) -> None:
    install_and_report_certificate(
        mesh, "cedar", get_current_certificate(mesh, "cedar"), "failed", "hook nginx exit 1"
    )
    mesh["cedar"].down = True
    mesh.run(4_500)
    assert get_member_status(mesh, "cedar").delivery == "away"
    assert has_status_warning(
        mesh, "cedar failed to deploy its newest certificate", "hook nginx exit 1"
    )


def test_expired_state_takes_precedence_over_offline(mesh: InProcessMesh) -> None:
    mesh["cedar"].down = True
    advance_days_and_send_heartbeats(mesh, 31)
    shown = get_member_status(mesh, "cedar")
    assert (shown.delivery, shown.state) == ("expired", "expired")
    assert has_status_warning(mesh, "cedar's certificate has expired")


@pytest.mark.long
def test_expiry_warnings_are_listed_before_failure_warnings(mesh: InProcessMesh) -> None:
    """A long list of warnings is truncated at the end."""
    mesh["cedar"].down = True
    advance_days_and_send_heartbeats(mesh, 20)
    second = renew(mesh, "birch")
    advance_days_and_send_heartbeats(mesh, 11)
    install_and_report_certificate(mesh, "birch", second, "failed", "hook nginx exit 1")
    first_words = [text.partition(" ")[0] for text in status(mesh).warnings]
    assert first_words.index("cedar's") < first_words.index("birch")


def test_revoked_member_status_keeps_deployment_state_but_has_no_valid_until_time(
    mesh: InProcessMesh,
) -> None:
    install_and_report_certificate(
        mesh, "cedar", get_current_certificate(mesh, "cedar"), "failed", "hook nginx exit 1"
    )
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "sold", "ann"), RevocationAnswer)
    shown = get_member_status(mesh, "cedar")
    assert (shown.state, shown.delivery, shown.survives_until) == ("revoked", "failed", None)
    assert not has_status_warning(mesh, "cedar")


@pytest.mark.long
def test_expiry_comes_from_ledger_not_from_member_report(mesh: InProcessMesh) -> None:
    first = get_current_certificate(mesh, "cedar")
    advance_days_and_send_heartbeats(mesh, 20)
    second = renew(mesh, "cedar")
    with pytest.raises(NotFoundError):
        report_served_state(mesh, "cedar", get_current_certificate(mesh, "birch"), "served")
    assert get_member_status(mesh, "cedar").survives_until == second.not_after
    lie = msgspec.structs.replace(second, not_after=second.not_after + 3650 * DAY_S)
    report_served_state(mesh, "cedar", lie, "served")
    mesh.run(3_000)
    assert get_member_status(mesh, "cedar").survives_until == second.not_after
    report_served_state(mesh, "cedar", first, "served")
    assert get_member_status(mesh, "cedar").survives_until == first.not_after
    assert get_member_status(mesh, "cedar").renew_at == second.renew_at


@pytest.mark.long
def test_standby_and_new_primary_show_same_deployment_state(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE)
    mesh.nominate_standby("birch")
    first = get_current_certificate(mesh, "cedar")
    install_and_report_certificate(mesh, "cedar", first, "served")
    advance_days_and_send_heartbeats(mesh, 20)
    install_and_report_certificate(
        mesh,
        "cedar",
        issue_certificate_without_installing(mesh, "cedar"),
        "stale",
        "443 still serves the old one",
    )
    mesh.run(3_000)
    shown = [get_member_status(mesh, "cedar", at) for at in ("atlas", "birch")]
    assert shown[0].survives_until == shown[1].survives_until == first.not_after
    assert shown[0].delivery == shown[1].delivery == "stale"
    assert (
        get_member_status(mesh, "atlas", "birch").state,
        get_member_status(mesh, "birch").state,
    ) == (
        "up",
        "up",
    )
    stop_primary_and_await_failover(mesh)
    assert get_member_status(mesh, "cedar", "birch").survives_until == first.not_after


@pytest.mark.long
def test_members_are_still_up_after_broker_restart(make_mesh: MakeMesh) -> None:
    """Last-seen times are saved rarely, but members must not look offline after a crash."""
    mesh = make_mesh("cedar", heartbeat={"interval": "10s"})
    for _ in range(6):
        mesh.run(11_000)
        mesh["atlas"].restart()
        assert get_member_status(mesh, "cedar").state == "up"


@pytest.mark.long
def test_deployment_state_survives_broker_restart(mesh: InProcessMesh) -> None:
    advance_days_and_send_heartbeats(mesh, 20)
    install_and_report_certificate(
        mesh,
        "cedar",
        issue_certificate_without_installing(mesh, "cedar"),
        "stale",
        "443 still serves the old one",
    )
    before = get_member_status(mesh, "cedar")
    mesh["atlas"].restart()
    mesh.run(1_500)
    after = get_member_status(mesh, "cedar")
    same = ("delivery", "survives_until", "served_detail", "served_at", "serial")
    assert [getattr(after, name) for name in same] == [getattr(before, name) for name in same]


def test_member_status_shows_its_own_outage_tolerance(mesh: InProcessMesh) -> None:
    first = get_current_certificate(mesh, "cedar")
    advance_days_and_send_heartbeats(mesh, 20)
    second = issue_certificate_without_installing(mesh, "cedar")
    install_and_report_certificate(mesh, "cedar", second, "stale", "443 still serves the old one")
    own = status(mesh, "cedar").own
    assert own is not None
    assert (own.delivery, own.survives_until) == ("stale", first.not_after)
    assert status(mesh, "cedar").survives_until == first.not_after
    assert status(mesh, "cedar").outage is None
    install_and_report_certificate(mesh, "cedar", second, "served")
    assert status(mesh, "cedar").survives_until == second.not_after


def test_get_member_returns_deployment_detail_and_time(mesh: InProcessMesh) -> None:
    install_and_report_certificate(
        mesh, "cedar", get_current_certificate(mesh, "cedar"), "stale", "443 does not answer"
    )
    at = status(mesh).now
    view = mesh["atlas"].ask(Service.CONSOLE, GetMember("cedar"), MemberView).member
    assert (view.delivery, view.served_detail) == ("stale", "443 does not answer")
    assert view.served_at == at
