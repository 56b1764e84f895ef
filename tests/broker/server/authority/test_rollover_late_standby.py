"""What happens between `ca rollover finish` and the old CA's retirement."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.server.authority.signing.crl import load_crls
from broker.server.monitoring.shared_settings import standby_differences
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.crl import list_crl_serials, verify_crl
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from broker.wire.ids import Service
from tests.support.mesh import guest_helpers
from tests.support.mesh import rollover_steps as steps
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rollover_mesh import RolloverMesh, get_issuing_root_fingerprint
from workers.roster_sync.crl import write_ca_and_crl_pem_files

pytestmark = pytest.mark.long


@pytest.fixture
def mesh(home: Path) -> Iterator[RolloverMesh]:
    with install_fake_clock() as clock:
        yield RolloverMesh.begin(home, clock, "borea", "pi")


def add_standby_after_switch(mesh: RolloverMesh) -> None:
    steps.start_rollover(mesh)
    mesh.finish()
    mesh.run(30_000)
    mesh.nominate_standby("borea")
    mesh.run(2_000)


def test_late_standby_signs_the_old_cas_crl_until_it_retires(mesh: RolloverMesh) -> None:
    phone, tablet = (
        guest_helpers.sign(mesh["atlas"].broker, label, f"{label}.home.arpa")
        for label in ("phone", "tablet")
    )
    add_standby_after_switch(mesh)
    borea = mesh["borea"]
    mesh.restart_node(borea)
    steps.switch_over_to_borea(mesh)
    guest_helpers.revoke(borea.broker, phone.serial)
    steps.fetch_served_trust_material(borea)

    crls = load_crls(borea.broker.ledger)
    assert crls is not None
    (old,) = (der for der in crls.others if verify_crl(der, phone.issuing, None))
    assert phone.serial in list_crl_serials(old)
    assert len(crls.others) == 2  # with that of the old root

    guest_helpers.revoke(borea.broker, tablet.serial)
    steps.wait_until_old_ca_is_retired(mesh)
    assert steps.read_inactive_ca_fingerprints(borea) == ()


def test_missing_old_key_is_reported_until_the_standby_has_it(mesh: RolloverMesh) -> None:
    def list_gaps() -> list[str]:
        found = standby_differences.find(
            mesh["atlas"].broker.subsystems.sharing, "borea", boottime_ms()
        )
        return [gap.feature for gap in found]

    guest_helpers.sign(mesh["atlas"].broker, "phone", "phone.home.arpa")
    mesh["borea"].broker.subsystems.authority.trust.next_key_request_ms = boottime_ms() + 90_000
    add_standby_after_switch(mesh)
    assert "retiring-ca" in list_gaps()
    mesh.run(90_000, until=lambda: "retiring-ca" not in list_gaps())


def test_primary_renews_at_once_because_new_invites_pin_the_new_root(home: Path) -> None:
    with install_fake_clock() as clock:
        mesh = RolloverMesh.begin(home, clock)
        _, new = steps.start_rollover(mesh)
        mesh.finish()
        mesh.run(1_000)
        assert get_issuing_root_fingerprint(mesh["atlas"]) == new


def test_ca_file_has_the_old_intermediate_until_it_retires(mesh: RolloverMesh, home: Path) -> None:
    def count_old_intermediate(host: str) -> int:
        broker, request = mesh[host].broker, GetCACertificatesAndCRLs()
        trust = broker.ask(Service.ROSTER_SYNC, request, CACertificatesAndCRLsReply)
        write_ca_and_crl_pem_files(home / "trust", trust)
        return (home / "trust/ca.pem").read_text().count(der_to_pem(phone.issuing))

    phone = guest_helpers.sign(mesh["atlas"].broker, "phone", "phone.home.arpa")
    add_standby_after_switch(mesh)
    assert set(map(count_old_intermediate, mesh.nodes)) == {1}
    guest_helpers.revoke(mesh["atlas"].broker, phone.serial)
    steps.wait_until_old_ca_is_retired(mesh)
    mesh.run(30_000)
    assert set(map(count_old_intermediate, mesh.nodes)) == {0}
