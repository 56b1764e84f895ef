"""How a node with a wrong wall clock behaves and recovers."""

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.common.errors import (
    BadCredentialError,
    ClockSkewError,
    CSRRejectedError,
    InviteUsedError,
)
from broker.common.units import UnixSeconds
from broker.server.authority.keys.enrollment_secret import get_totp_enrollment_secret
from broker.server.engine.host_reports.presence import MemberPresence
from broker.server.engine.node.logic.certificate import LocalCertificateState
from broker.server.holders.renewal_scheduling.due_renewals import get_own_cert_renewal_due_time
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import JoinAnswer
from broker.wire.hosts.renewal import ForceRenewal
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.failover_helpers import MakeMesh, stop_primary_and_await_failover
from tests.support.mesh.in_process_broker import make_csr, make_join_request
from tests.support.mesh.in_process_mesh import InProcessMesh

DAY_S = 86_400
LARGE_JUMPS_S = (400 * DAY_S, -365 * DAY_S, 2 * DAY_S, -2 * DAY_S)


def _join_with_totp(mesh: InProcessMesh, host: str, code: str = "") -> JoinAnswer:
    atlas = mesh["atlas"]
    request = make_join_request(host, make_csr(host), totp_code=code or _generate_totp_code(mesh))
    return atlas.ask(Service.GATEWAY, request, JoinAnswer)


def _generate_totp_code(mesh: InProcessMesh) -> str:
    secret = get_totp_enrollment_secret(mesh["atlas"].broker.subsystems.authority)
    totp = TOTP(secret, 6, hashes.SHA1(), 30)
    return totp.generate(wall_clock_s()).decode()


def _list_problem_codes(mesh: InProcessMesh) -> list[str]:
    return [p.code for p in mesh["atlas"].ask(Service.CONSOLE, GetStatus(), StatusView).problems]


def _get_status_warnings(mesh: InProcessMesh, host: str = "atlas") -> str:
    return "\n".join(mesh[host].ask(Service.CONSOLE, GetStatus(), StatusView).warnings)


def _count_issued_certificates(mesh: InProcessMesh) -> int:
    rows = mesh["atlas"].broker.ledger.list_audit_rows(0, 1000)
    return sum(1 for row in rows if row.event in {"certificate.issued", "certificate.renewed"})


def _make_partitioned_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """Return a mesh whose primary cannot reach its members.

    A large clock jump has this effect, because their certificates then look invalid.
    """
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    mesh.partition("atlas", "birch")
    mesh.partition("atlas", "cedar")
    return mesh


@pytest.mark.parametrize("jump_s", LARGE_JUMPS_S)
def test_large_clock_jump_blocks_issuance_until_corrected(make_mesh: MakeMesh, jump_s: int) -> None:
    """A certificate with wrong dates would be unusable or valid for too long."""
    mesh = _make_partitioned_mesh(make_mesh)
    before = _count_issued_certificates(mesh)
    mesh.clock.jump_s = jump_s
    with pytest.raises(ClockSkewError, match="clock") as caught:
        _join_with_totp(mesh, "nas")
    assert "set this machine's clock" in caught.value.hint
    with pytest.raises(ClockSkewError):  # fails at once so the caller does not wait
        mesh["atlas"].ask(Service.CONSOLE, ForceRenewal("ann"), Ack)
    mesh.run(2_000)
    with pytest.raises(ClockSkewError):
        _join_with_totp(mesh, "nas")
    assert _count_issued_certificates(mesh) == before
    assert "so nothing is issued or renewed" in _get_status_warnings(mesh)
    mesh.clock.jump_s = 0
    mesh.run(1_000)
    assert _join_with_totp(mesh, "nas").issued is not None
    assert "clock" not in _get_status_warnings(mesh)


@pytest.mark.long
def test_one_hour_clock_jump_warns_but_allows_issuance(make_mesh: MakeMesh) -> None:
    """A one-hour clock jump affects only the displayed expiry times."""
    mesh = _make_partitioned_mesh(make_mesh)
    mesh.clock.jump_s = 3600
    mesh.run(1_000)
    assert "it jumped forward by" in _get_status_warnings(mesh)
    assert _join_with_totp(mesh, "nas").issued is not None


def test_clock_wrong_since_startup_is_detected_from_member_clocks(make_mesh: MakeMesh) -> None:
    """After a restart, a node has no earlier clock reading to compare with."""
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    mesh["atlas"].restart()
    presence = mesh["atlas"].broker.subsystems.node.presence
    for member_id in ("birch", "cedar"):
        presence.store_latest_heartbeat(
            member_id, MemberPresence(wall_clock_s(), "", "unknown", 0, -400 * DAY_S)
        )
    with pytest.raises(ClockSkewError, match="ahead of 2 hosts"):
        _join_with_totp(mesh, "nas")
    assert "ahead of 2 hosts" in _get_status_warnings(mesh)


def test_clock_jump_is_accepted_when_member_heartbeats_agree(make_mesh: MakeMesh) -> None:
    """A VM that was paused for a week must resume without an operator."""
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    mesh.clock.jump_s = 7 * DAY_S
    with pytest.raises(ClockSkewError):
        _join_with_totp(mesh, "nas")
    mesh.run(2_000)  # all nodes share this clock, so the heartbeats agree with it
    assert _join_with_totp(mesh, "nas").issued is not None
    assert "clock" not in _get_status_warnings(mesh)


def test_standby_confirms_its_clock_from_primary_heartbeat_replies(make_mesh: MakeMesh) -> None:
    """The standby of a two-node mesh receives no heartbeats, only replies."""
    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    mesh.clock.jump_s = 7 * DAY_S
    assert "it jumped forward by 7d" in _get_status_warnings(mesh, "birch")
    mesh.run(2_000)
    assert "clock" not in _get_status_warnings(mesh, "birch")


def test_clock_set_back_does_not_trigger_renewal(make_mesh: MakeMesh) -> None:
    """A certificate that only a wrong clock makes not yet valid needs no renewal."""
    mesh = make_mesh("birch")
    mesh.run(1_000)
    subsystems = mesh["atlas"].broker.subsystems
    not_before, not_after = (
        UnixSeconds(wall_clock_s() - 3600),
        UnixSeconds(wall_clock_s() + 30 * DAY_S),
    )
    subsystems.node.own_certificate = LocalCertificateState(
        known=True, present=True, not_before=not_before, not_after=not_after
    )
    due = get_own_cert_renewal_due_time(subsystems.renewal, wall_clock_s())
    assert due is not None
    assert due > wall_clock_s()
    mesh.clock.jump_s = -2 * 3600
    assert subsystems.node.own_certificate.is_not_yet_valid(wall_clock_s())
    assert get_own_cert_renewal_due_time(subsystems.renewal, wall_clock_s()) == due


def test_renewal_failure_caused_by_wrong_clock_clears_when_clock_is_fixed(
    make_mesh: MakeMesh,
) -> None:
    """The certificate only appeared to be expired and needs no renewal."""
    mesh = make_mesh("birch", "cedar")
    mesh.run(1_000)
    subsystems = mesh["birch"].broker.subsystems
    subsystems.node.own_certificate = LocalCertificateState(
        known=True,
        present=True,
        serial="0a",
        not_before=UnixSeconds(wall_clock_s() - DAY_S),
        not_after=UnixSeconds(wall_clock_s() + DAY_S),
    )
    mesh.clock.jump_s = 7 * DAY_S
    mesh.run(1_500)
    subsystems.renewal.own_failure = "no primary is reachable"
    assert "no primary is reachable" in _get_status_warnings(mesh, "birch")
    mesh.clock.jump_s = 0
    mesh.run(1_500)
    assert "no primary is reachable" not in _get_status_warnings(mesh, "birch")


@pytest.mark.long
def test_restart_accepts_jumped_clock_as_correct(make_mesh: MakeMesh) -> None:
    """A restart must accept the new time, or a CA without reachable members stays blocked."""
    mesh = _make_partitioned_mesh(make_mesh)
    mesh.clock.jump_s = 7 * DAY_S
    mesh.run(1_000)
    with pytest.raises(ClockSkewError):
        _join_with_totp(mesh, "nas")
    mesh["atlas"].restart()
    mesh["atlas"].tick()
    assert _join_with_totp(mesh, "nas").issued is not None


@pytest.mark.long
def test_issuance_is_blocked_before_ca_validity_starts(make_mesh: MakeMesh) -> None:
    """A machine without a real-time clock boots in 1970."""
    mesh = _make_partitioned_mesh(make_mesh)
    mesh.clock.jump_s = -(int(wall_clock_s()) - 1000)
    mesh["atlas"].restart()
    mesh["atlas"].tick()
    with pytest.raises(ClockSkewError, match="before the start of the CA's validity"):
        _join_with_totp(mesh, "nas")


@pytest.mark.long
@pytest.mark.parametrize("jump_s", [400 * DAY_S, -365 * DAY_S])
def test_wall_clock_jump_does_not_change_roles(make_mesh: MakeMesh, jump_s: int) -> None:
    """Grace periods and leases use the boot-time clock."""
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    for jump in (jump_s, 0, jump_s // 2, 0):
        mesh.clock.jump_s = jump
        mesh.run(3_000)
        assert [mesh[host].role for host in ("atlas", "birch")] == ["primary", "standby"]


def test_used_totp_code_is_rejected_after_clock_is_set_back(make_mesh: MakeMesh) -> None:
    """The ledger records used TOTP step numbers, not timestamps."""
    mesh = _make_partitioned_mesh(make_mesh)
    code = _generate_totp_code(mesh)
    assert _join_with_totp(mesh, "nas", code).issued is not None
    for jump_s in (3600, -7200, 0):
        mesh.clock.jump_s = jump_s
        with pytest.raises(BadCredentialError):
            _join_with_totp(mesh, "pi", code)


@pytest.mark.long
def test_bundle_signed_with_future_clock_still_lists_revoked_serials(make_mesh: MakeMesh) -> None:
    """Certificates that look expired to a primary with a fast clock are still valid to members."""
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    serial = mesh["cedar"].peer.serial
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    mesh.clock.jump_s = 400 * 86_400
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("birch", "lost", "ann"), RevocationAnswer)
    bundle = mesh["atlas"].broker.subsystems.node.mesh_view.bundle
    assert bundle is not None
    assert {serial, mesh["birch"].peer.serial} <= set(bundle.revoked_serials)


def test_used_invite_is_rejected_after_clock_is_set_back(make_mesh: MakeMesh) -> None:
    """The journal records each used invite, so the check ignores the clock."""
    mesh = _make_partitioned_mesh(make_mesh)
    mesh.clock.jump_s = -7200
    request = make_join_request("cedar", make_csr("cedar"), invite_secret="secret-cedar-3")
    with pytest.raises(InviteUsedError):
        mesh["atlas"].ask(Service.GATEWAY, request, JoinAnswer)


@pytest.mark.long
def test_standby_with_large_clock_skew_is_not_ready_for_failover(make_mesh: MakeMesh) -> None:
    """A standby with a wrong clock cannot issue valid certificates."""
    mesh = make_mesh("birch", "cedar", "dan", "eve")
    mesh.nominate_standby("birch")
    mesh.run(2_000)
    presence = mesh["birch"].broker.subsystems.node.presence
    for name in "abcdefg":
        presence.store_latest_heartbeat(
            name, MemberPresence(wall_clock_s(), "", "unknown", 0, -3 * DAY_S)
        )
    mesh["birch"].tick()
    mesh.run(1_000)
    assert "clock" in mesh["birch"].broker.subsystems.node.get_election_inputs().unready


@pytest.mark.long
def test_failover_succeeds_with_wrong_wall_clock(make_mesh: MakeMesh) -> None:
    """The standby measures the primary's silence with the boot-time clock."""
    mesh = make_mesh("birch", "cedar")
    mesh.nominate_standby("birch")
    mesh.clock.jump_s = -3600
    mesh.run(1_000)
    stop_primary_and_await_failover(mesh)


@pytest.mark.parametrize("left_s", [364 * DAY_S, 30 * DAY_S, 600])
def test_expiring_ca_warns_a_year_ahead_and_caps_leaf_lifetime(
    make_mesh: MakeMesh, left_s: int
) -> None:
    """The CA expiry warning comes a year ahead because replacing a CA is slow."""
    mesh = _make_partitioned_mesh(make_mesh)
    issuer = mesh["atlas"].broker.subsystems.authority.get_unlocked_issuer_or_raise()
    assert "CA certificate expires" not in _get_status_warnings(mesh)
    mesh.clock.jump_s = int(issuer.not_after - wall_clock_s()) - left_s
    mesh["atlas"].restart()
    mesh["atlas"].tick()
    assert "ca.expiring" in _list_problem_codes(mesh)
    assert "certmesh ca rollover start" in _get_status_warnings(mesh), (
        "the root expires on the same date"
    )
    answer = _join_with_totp(mesh, "nas")
    assert answer.issued is not None
    assert answer.issued.not_after <= issuer.not_after


def test_expired_ca_rejects_csr_with_renewal_hint(make_mesh: MakeMesh) -> None:
    """No client would accept a certificate from an expired CA."""
    mesh = _make_partitioned_mesh(make_mesh)
    issuer = mesh["atlas"].broker.subsystems.authority.get_unlocked_issuer_or_raise()
    mesh.clock.jump_s = int(issuer.not_after - wall_clock_s()) + 60
    mesh["atlas"].restart()
    mesh["atlas"].tick()
    assert "ca.expired" in _list_problem_codes(mesh)
    with pytest.raises(CSRRejectedError, match="has expired") as caught:
        _join_with_totp(mesh, "nas")
    assert "certmesh ca renew" in caught.value.hint


@pytest.mark.long
def test_lone_ca_issues_again_an_hour_after_its_clock_was_corrected(make_mesh: MakeMesh) -> None:
    mesh = make_mesh()
    mesh.run(2_000)
    mesh.clock.jump_s = 3 * DAY_S
    mesh.run(2_000)
    assert "clock.skewed" in _list_problem_codes(mesh)
    mesh.clock.advance(3_600_000)
    mesh.run(10_000)
    assert "clock.skewed" not in _list_problem_codes(mesh)
    assert _join_with_totp(mesh, "nas").issued is not None
