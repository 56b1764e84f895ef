"""Check the reported time that a host can survive a CA outage against `openssl verify`."""

import shutil
import subprocess

import pytest

from broker.common.units import UnixSeconds
from broker.server.engine.host_reports.presence import MemberPresence
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.authority.policy import PolicyPatch
from broker.wire.hosts.roster import ListMembers, MembersView, RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from tests.support.mesh.failover_helpers import (
    MakeMesh,
    copy_crls,
    get_ca_certificates_and_crls,
    install_expiring_crl,
)
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.mesh.served_certificate_helpers import (
    DAY_S,
    RENEWING_AT_ONCE,
    get_current_certificate,
    get_member_status,
    get_outage_budget_status,
    has_status_warning,
    install_and_report_certificate,
    renew,
    set_policy,
    status,
)
from tests.support.polling import PATIENCE_S
from workers.roster_sync.crl import write_ca_and_crl_pem_files

HOSTS = ("atlas", "birch", "cedar")


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh of three nodes that serve their first certificates and have the latest CRLs."""
    mesh = make_mesh("birch", "cedar", **RENEWING_AT_ONCE)
    for host in HOSTS:
        install_and_report_certificate(mesh, host, get_current_certificate(mesh, host), "served")
    distribute_crls(mesh)
    return mesh


def distribute_crls(mesh: InProcessMesh) -> None:
    """Deliver the latest CRLs to every member and let them report it."""
    for host in HOSTS[1:]:
        copy_crls(mesh, host)
    mesh.run(2_500)


def is_valid_per_openssl_at(mesh: InProcessMesh, host: str, at: int) -> bool:
    """Return whether OpenSSL verifies the host's certificate at time `at`, using `trust/`."""
    program = shutil.which("openssl")
    if program is None:
        pytest.skip("openssl is not installed")
    paths = mesh[host].broker.paths
    write_ca_and_crl_pem_files(paths.trust, get_ca_certificates_and_crls(mesh, host))
    files = ("-CAfile", paths.trust / "ca.pem", "-CRLfile", paths.trust / "crl.pem")
    leaf = paths.certificates / host / "live" / "cert.pem"
    done = subprocess.run(
        [program, "verify", "-crl_check_all", "-attime", str(at), *files, leaf],
        capture_output=True,
        check=False,
        timeout=PATIENCE_S,
    )
    return done.returncode == 0


def assert_outage_tolerance_accurate(mesh: InProcessMesh, host: str, at: str = "atlas") -> None:
    """Check with OpenSSL that `host` survives a CA outage for as long as node `at` reports."""
    until, now = get_member_status(mesh, host, at).survives_until, int(mesh.clock.wall())
    assert until is not None
    for moment in (*range(now, until, DAY_S), until - 1):
        assert is_valid_per_openssl_at(mesh, host, moment), (
            f"{host}, {(until - moment) // DAY_S} d before"
        )
    for moment in (until, until + DAY_S, until + 100 * DAY_S):
        assert not is_valid_per_openssl_at(mesh, host, moment)


@pytest.mark.long
def test_openssl_accepts_certificates_exactly_until_the_reported_outage_limit(
    mesh: InProcessMesh,
) -> None:
    for host in HOSTS:
        assert_outage_tolerance_accurate(mesh, host)
        assert_outage_tolerance_accurate(mesh, host, at=host)
    assert status(mesh).survives_until == min(
        get_member_status(mesh, host).survives_until or 0 for host in HOSTS
    )


@pytest.mark.long
def test_outage_limit_is_correct_for_certificate_longer_lived_than_policy_now_allows(
    mesh: InProcessMesh,
) -> None:
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=300 * DAY_S))
    issued = renew(mesh, "birch")
    live = mesh["birch"].broker.paths.certificates / "birch" / "live"
    (live / "cert.pem").write_text(der_to_pem(issued.leaf))
    set_policy(mesh, PolicyPatch(leaf_lifetime_s=20 * DAY_S))
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("cedar", "lost", "ann"), RevocationAnswer)
    distribute_crls(mesh)
    assert get_member_status(mesh, "birch").survives_until == issued.not_after
    assert_outage_tolerance_accurate(mesh, "birch")


@pytest.mark.long
def test_expiring_crl_is_reported_as_the_cause_of_a_missed_outage_budget(
    mesh: InProcessMesh,
) -> None:
    until = install_expiring_crl(mesh, "cedar", 5 * DAY_S)
    outage, own = get_outage_budget_status(mesh), status(mesh, "cedar")
    assert (outage.met, outage.weakest, outage.survives_until) == (False, "cedar", until)
    assert (outage.ends_first, outage.short_members) == ("revocation list", 1)
    assert "certmesh doctor, on cedar" in outage.advice
    assert has_status_warning(mesh, "cedar", "not receiving new CRLs")
    assert (own.survives_until, get_member_status(mesh, "cedar", "cedar").ends_first) == (
        until,
        "revocation list",
    )
    assert (
        read_survives_until_metric(mesh, "atlas")
        == read_survives_until_metric(mesh, "cedar")
        == until
    )
    assert (
        read_survives_until_metric(mesh, "birch")
        == get_current_certificate(mesh, "birch").not_after
    )
    assert_outage_tolerance_accurate(mesh, "cedar")
    assert_outage_tolerance_accurate(mesh, "cedar", at="cedar")


@pytest.mark.long
def test_member_list_expiry_filter_also_considers_crl_expiry(mesh: InProcessMesh) -> None:

    def hosts_expiring_within(within_s: int) -> list[str]:
        request = ListMembers(order="expiry", expiring_s=within_s)
        return [
            entry.host for entry in mesh["atlas"].ask(Service.CONSOLE, request, MembersView).members
        ]

    assert hosts_expiring_within(6 * DAY_S) == []
    install_expiring_crl(mesh, "cedar", 5 * DAY_S)
    assert hosts_expiring_within(6 * DAY_S) == ["cedar"]
    assert hosts_expiring_within(4 * DAY_S) == []
    assert hosts_expiring_within(40 * DAY_S)[0] == "cedar"


def test_new_crl_restores_outage_budget(mesh: InProcessMesh) -> None:
    install_expiring_crl(mesh, "cedar", 5 * DAY_S)
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember("birch", "lost", "ann"), RevocationAnswer)
    copy_crls(mesh, "cedar")
    mesh.run(2_500)
    assert (get_outage_budget_status(mesh).met, get_outage_budget_status(mesh).ends_first) == (
        True,
        "certificate",
    )


def test_member_warns_when_its_own_crl_is_about_to_expire(mesh: InProcessMesh) -> None:
    install_expiring_crl(mesh, "cedar", 2 * DAY_S)
    assert "crl.expiring" in {problem.code for problem in status(mesh, "cedar").problems}
    assert not any("CRL" in text for text in status(mesh, "birch").warnings)


@pytest.mark.long
def test_standby_ignores_outdated_crl_expiry_last_reported_by_the_current_primary(
    mesh: InProcessMesh,
) -> None:
    """The primary sends no member heartbeats, and always has the latest CRL."""
    mesh.nominate_standby("birch")
    now = UnixSeconds(int(mesh.clock.wall()))
    presence = MemberPresence(now, "", "served", 0, 0, crl_until=UnixSeconds(now + DAY_S))
    mesh["birch"].broker.subsystems.node.presence.store_latest_heartbeat(
        mesh["atlas"].peer.member_id, presence
    )
    assert get_member_status(mesh, "atlas", "birch").ends_first == "certificate"
    assert not any("not receiving new CRLs" in text for text in status(mesh, "birch").warnings)


def read_survives_until_metric(mesh: InProcessMesh, host: str) -> float:
    """Return the `survives_until` metric: the time until which the node works without the CA."""
    view = mesh[host].ask(Service.CONSOLE, GetMetrics(), MetricsView)
    name = Metric.SURVIVES_UNTIL_TIMESTAMP_SECONDS.name
    return next(entry.value for entry in view.readings if entry.metric == name)
