"""Per-member limits on journal entries: floods are dropped, but state changes are recorded."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from broker.common.errors import MeshError, RevokedError
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import IssuedCertificateChain, JoinAnswer
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewCallerCertificate,
    ReportInstalledCertificate,
)
from broker.wire.hosts.roster import (
    HeartbeatAnswer,
    RevocationAnswer,
    RevokeMember,
    WhoAmI,
    WhoAmIAnswer,
)
from broker.wire.ids import ServedState, Service
from broker.wire.node import GetStatus, MemberListEntry, NodeEndpoint, StatusView
from tests.support.mesh.in_process_broker import make_csr, make_join_request, peer_from_certificate
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock
from tests.support.mesh.renewal_harness import RenewalHarness, make_heartbeat_request

pytestmark = pytest.mark.long

STEP_S = 10
REPORT_COUNT = 400
"""Number of reports to send, one every `STEP_S`. Together they span just over an hour."""


@pytest.fixture
def clock() -> Iterator[FakeClock]:
    """A clock that advances only when the test moves it."""
    with install_fake_clock() as pushed:
        yield pushed


@pytest.fixture
def primary_harness(home: Path, clock: FakeClock) -> RenewalHarness:
    return RenewalHarness(home, clock)


def report_deployment_state(
    primary: RenewalHarness, nas: IssuedCertificateChain, state: ServedState, detail: str = ""
) -> int:
    """Report a deployment state for the member nas and return the journal entries added.

    The clock is advanced first.
    """
    primary.wait(STEP_S)
    before = primary.broker.ledger.head.sequence
    request = ReportInstalledCertificate(
        nas.serial, state, detail, peer=peer_from_certificate(nas, "nas")
    )
    primary.broker.send(primary.gateway, request, Ack)
    return primary.broker.ledger.head.sequence - before


def send_heartbeat(
    primary: RenewalHarness, nas: IssuedCertificateChain, state: ServedState, address: str = ""
) -> None:
    """Send a heartbeat from nas with this deployment state and, optionally, a new address."""
    endpoint = NodeEndpoint("nas", (address,), 7642, 7643, "nas.home.internal") if address else None
    heartbeat = make_heartbeat_request(
        peer_from_certificate(nas, "nas"),
        primary.broker.subsystems.node.require_active_primary_role().pin,
        nas.serial,
    )
    primary.broker.send(
        primary.gateway,
        msgspec.structs.replace(heartbeat, served=state, endpoint=endpoint),
        HeartbeatAnswer,
    )


def get_member_status_entry(primary: RenewalHarness) -> MemberListEntry:
    """Return the status entry for the member nas."""
    view = primary.broker.ask(Service.CONSOLE, GetStatus(), StatusView)
    return next(line for line in view.members if line.host == "nas")


def read_journaled_deployment_state(primary: RenewalHarness) -> tuple[str, str]:
    """Return the deployment state and detail that the journal records for nas."""
    member = primary.broker.ledger.member_by_host("nas")
    assert member is not None
    return member.served, member.served_detail


def test_member_sending_constantly_changing_reports_cannot_flood_journal(
    primary_harness: RenewalHarness,
) -> None:
    nas, before = primary_harness.enroll("nas"), primary_harness.broker.ledger.head.sequence
    states: tuple[ServedState, ...] = ("served", "failed", "installed", "stale")
    for number in range(REPORT_COUNT):
        report_deployment_state(primary_harness, nas, states[number % 4], f"probe {number}")
        send_heartbeat(
            primary_harness, nas, states[number % 3], f"10.0.{number >> 8}.{number & 255}"
        )
        request = RenewCallerCertificate(
            peer=peer_from_certificate(nas, "nas"), csr=make_csr("cedar")
        )
        anonymous = make_join_request("a/b", b"", totp_code="123456", source="10.0.0.9")
        for asked, kind in ((request, RenewalAnswer), (anonymous, JoinAnswer)):
            with pytest.raises(MeshError):
                primary_harness.broker.send(primary_harness.gateway, asked, kind)
    assert primary_harness.broker.ledger.head.sequence - before < REPORT_COUNT // 3


def test_repeated_requests_from_revoked_member_cannot_flood_journal(
    primary_harness: RenewalHarness,
) -> None:
    nas = primary_harness.enroll("nas")
    primary_harness.broker.ask(
        Service.CONSOLE, RevokeMember("nas", "lost", "root"), RevocationAnswer
    )
    before = primary_harness.broker.ledger.head.sequence
    for _ in range(REPORT_COUNT // 4):
        primary_harness.wait(6 * STEP_S + 1)
        with pytest.raises(RevokedError):
            primary_harness.broker.send(
                primary_harness.gateway, WhoAmI(peer_from_certificate(nas, "nas")), WhoAmIAnswer
            )
    assert 1 <= primary_harness.broker.ledger.head.sequence - before < 20


def test_flapping_deployment_state_is_current_in_status_but_summarized_in_journal(
    primary_harness: RenewalHarness,
) -> None:
    nas = primary_harness.enroll("nas")
    assert report_deployment_state(primary_harness, nas, "served") == 1
    assert report_deployment_state(primary_harness, nas, "failed", "port 443 is closed") == 1
    assert report_deployment_state(primary_harness, nas, "served") == 1
    while report_deployment_state(primary_harness, nas, "failed", "port 443 is closed"):
        assert report_deployment_state(primary_harness, nas, "served") == 1
    assert read_journaled_deployment_state(primary_harness) == ("served", "")
    line = get_member_status_entry(primary_harness)
    assert (line.served, line.served_detail) == ("failed", "port 443 is closed")

    assert report_deployment_state(primary_harness, nas, "served") == 0
    assert get_member_status_entry(primary_harness).served == "served"
    assert report_deployment_state(primary_harness, nas, "failed", "port 443 is closed") == 0
    primary_harness.wait(1800)
    send_heartbeat(primary_harness, nas, "failed")
    state, detail = read_journaled_deployment_state(primary_harness)
    assert state == "failed"
    assert detail == "port 443 is closed; changes before that were not written down: 2"
    assert report_deployment_state(primary_harness, nas, "failed", "port 443 is closed") == 0
    assert report_deployment_state(primary_harness, nas, "served") == 1


def test_changing_error_text_does_not_exhaust_journal_quota_for_state_changes(
    primary_harness: RenewalHarness,
) -> None:
    nas = primary_harness.enroll("nas")
    report_deployment_state(primary_harness, nas, "served")
    assert report_deployment_state(primary_harness, nas, "failed", "attempt 0") == 1
    rows = sum(
        report_deployment_state(primary_harness, nas, "failed", f"attempt {number}")
        for number in range(1, 60)
    )
    assert rows < 15
    assert get_member_status_entry(primary_harness).served_detail == "attempt 59"
    assert report_deployment_state(primary_harness, nas, "served") == 1
    assert report_deployment_state(primary_harness, nas, "failed", "again") == 1


@pytest.mark.smoke
def test_journal_rate_limit_resets_on_broker_restart(primary_harness: RenewalHarness) -> None:
    nas = primary_harness.enroll("nas")
    report_deployment_state(primary_harness, nas, "served")
    while report_deployment_state(primary_harness, nas, "failed", "x"):
        report_deployment_state(primary_harness, nas, "served")
    primary_harness.crash_and_restart()
    assert report_deployment_state(primary_harness, nas, "failed", "x") == 1
