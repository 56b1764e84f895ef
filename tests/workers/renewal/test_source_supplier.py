"""The renewal worker deploys what another program renews, and reports when that goes wrong."""

import shutil
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import replace

from broker.common.deploy.messages import Source
from broker.common.deploy.service import SOURCE_KEYS_DIR
from broker.common.units import DAY_S, HOUR_S
from broker.server.rules.pki.authority import der_to_pem
from broker.wire.certificates.deployments import ServiceRenewal
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.pki.factories import create_test_ca
from tests.support.pki.public_ca import NAME, PublicCA
from tests.support.tls_devices import TLSDevice
from tests.support.workers.service_cert_harness import ServiceCertHarness, log_events, read_events
from workers.shared.certificates.keyless_store import KeylessStore

MINUTE_S = 60


class Site:
    """A service from certbot's files. The harness counts whatever it asks the mesh's CA for."""

    def __init__(self, harness, clock, ca, home):
        self.harness, self.clock, self.ca, self.home = harness, clock, ca, home
        self.tls = home / "tls"

    def renew(self, **options):
        issued = self.ca.issue(**options)
        self.source = issued.save(self.home / "letsencrypt")
        return issued

    def run(self, **what):
        """Do what `cert add` does, or with `renew`, `cert renew`."""
        command = log_events(self.home, f"test ! -e {self.home}/broken")
        place = {"place": str(self.tls), "created": str(self.tls)}
        return self.harness.add(source=self.source, command=command, **place, **what)

    def wait(self, seconds, step_s=30):
        """Let time pass, and return each distinct fault that was reported."""
        seen = set()
        for _ in range(seconds // step_s):
            self.clock.advance(step_s * 1000)
            seen.add(self.harness.renew_due_and_get_error())
        return seen - {""}

    def has(self, issued):
        pair = (self.tls / "combined.pem").read_bytes()
        return pair == issued.encode_key() + issued.fullchain

    @property
    def reloads(self):
        return len(read_events(self.home))


@pytest.fixture
def site(paths, settings, home, monkeypatch):
    with install_fake_clock() as clock:
        harness = ServiceCertHarness(paths, settings)
        yield Site(harness, clock, PublicCA().trust(home, monkeypatch), home)
        assert harness.sign_count == 0


def test_new_pair_is_deployed_within_15_minutes_and_only_once(site):
    first = site.renew()
    assert not site.run()
    assert site.has(first)
    source = site.harness.report.source
    assert (source.issuer, source.names) == ("Example Trust R1", (NAME,))
    assert (site.tls / "ca.pem").read_text() == (site.harness.trust / "ca.pem").read_text()
    second = site.renew()
    assert not site.wait(15 * MINUTE_S)
    assert site.has(second)
    assert not site.wait(HOUR_S, 300)
    assert not site.run(renew=True)
    assert (site.reloads, site.harness.report.serial) == (2, second.serial)


def test_versions_have_no_key_and_old_keys_are_deleted(site):
    for _ in range(6):
        site.renew()
        site.run(renew=True)
    directory = site.harness.directory / "wiki"
    assert not any(b"PRIVATE" in file.read_bytes() for file in directory.glob("v*/*"))
    assert len(list((directory / SOURCE_KEYS_DIR).iterdir())) == 3


def test_half_written_pair_causes_no_fault(site):
    site.renew()
    site.run()
    second = site.renew()
    Path(site.source.key).write_bytes(b"")
    assert not site.wait(15 * MINUTE_S)
    Path(site.source.key).write_bytes(second.encode_key())
    assert not site.wait(MINUTE_S)
    assert site.has(second)


@pytest.mark.parametrize("is_timer_member", [False, True])
def test_lasting_refusal_is_one_fault_until_the_files_are_repaired(site, is_timer_member):
    first = site.renew()
    site.run()
    PublicCA().issue().save(site.home / "letsencrypt")
    for _ in range(5):
        site.clock.advance(5 * MINUTE_S * 1000)
        site.harness.renew_due_and_get_error(new_process=is_timer_member)
    fault = site.harness.report.detail
    assert "untrusted CA" in fault
    assert site.wait(HOUR_S, 300) == {fault}
    assert site.harness.report.has_source_fault
    assert (site.has(first), site.reloads) == (True, 1)
    second = site.renew()
    site.wait(15 * MINUTE_S)
    assert (site.has(second), site.harness.report.detail) == (True, "")


def test_command_learns_of_a_refusal_at_once(site):
    site.renew()
    site.run()
    Path(site.source.key).write_bytes(site.ca.issue().encode_key())
    assert "does not match" in site.run(renew=True)


@pytest.mark.parametrize(
    ("lifetime_h", "quiet_until_h", "reported_by_h"),
    [(90 * 24, 12 * 24, 11 * 24), (45 * 24, 6 * 24, 5 * 24), (160, 38, 36), (8760, 528, 480)],
    ids=["90 days", "45 days", "6 days", "a year"],
)
def test_source_is_overdue_in_proportion_to_its_lifetime(
    site, lifetime_h, quiet_until_h, reported_by_h
):
    site.renew(lifetime_s=lifetime_h * HOUR_S)
    site.run()
    quiet_s, late_s = (
        (lifetime_h - quiet_until_h) * HOUR_S,
        (quiet_until_h - reported_by_h) * HOUR_S,
    )
    assert not site.wait(quiet_s, quiet_s)
    (fault,) = site.wait(late_s, HOUR_S)
    assert site.source.certificate in fault
    site.renew()
    site.wait(15 * MINUTE_S)
    assert not site.harness.report.detail


def test_failed_reload_restores_a_key_that_the_source_no_longer_has(site):
    first = site.renew()
    site.run()
    second = site.renew()
    for file in site.home.glob(f"letsencrypt/archive/*/*{first.serial}.pem"):
        file.unlink()
    (site.home / "broken").touch()
    assert "rolled back" in site.run(renew=True)
    assert site.has(first)
    (site.home / "broken").unlink()
    site.wait(15 * MINUTE_S)
    assert (site.has(second), site.harness.report.detail) == (True, "")


def test_pair_that_expired_after_its_rollback_is_not_deployed_again(site):
    """The store would refuse it, and the service would never be reloaded with the valid one."""
    first = site.renew(age_s=DAY_S)
    site.run()
    site.renew(lifetime_s=6 * DAY_S)
    (site.home / "broken").touch()
    assert site.run(renew=True)
    site.clock.advance(7 * DAY_S * 1000)
    (site.home / "broken").unlink()
    site.run(renew=True)
    assert (site.has(first), site.reloads, site.harness.report.state) == (True, 2, "installed")


def test_new_pair_is_noticed_during_the_backoff_of_a_failed_one(site):
    site.renew()
    site.run()
    site.renew()
    (site.home / "broken").touch()
    site.wait(6 * HOUR_S, 600)
    (site.home / "broken").unlink()
    third = site.renew()
    site.wait(15 * MINUTE_S)
    assert site.has(third)


@pytest.mark.parametrize(
    "lost",
    ["tls/key.pem", "*/_services/wiki/live", "*/_services/wiki/v0001/*", "*/*/*/source-keys/*"],
)
def test_lost_files_are_restored(site, lost):
    issued = site.renew()
    site.run()
    files = list(site.home.glob(lost))
    assert files
    for file in files:
        file.unlink()
    site.wait(15 * MINUTE_S)
    assert not site.run()
    assert site.has(issued)


def test_rollover_delivers_the_new_root_and_keeps_the_certificate(site):
    issued = site.renew()
    site.run()
    root = der_to_pem(create_test_ca().root)
    site.harness.others = (root,)
    (site.harness.trust / "ca.pem").write_text(root)
    assert not site.harness.renew_due_and_get_error(new_process=True)
    assert (site.has(issued), (site.tls / "ca.pem").read_text()) == (True, root)


def test_probe_judges_the_chain_by_the_systems_roots(site):
    issued = site.renew()
    (site.home / "served.pem").write_bytes(issued.encode_key() + issued.fullchain)
    with TLSDevice() as server:
        server.load(site.home / "served.pem")
        assert not site.run(probes=(server.target,))
    assert site.harness.report.state == "served"
    assert "previous root" not in (site.harness.directory / "wiki/delivery.json").read_text()


def test_name_of_another_server_is_not_among_those_to_probe(site):
    issued = site.ca.issue("other.example.org", NAME)
    site.source = issued.save(site.home / "letsencrypt")
    site.run()
    store = KeylessStore(site.harness.directory, "wiki", site.source.names)
    assert store.load_live_certificate().sans == (NAME,)


def test_request_from_a_dashboard_is_answered_with_its_result(site):
    site.renew()
    site.run()
    second, harness = site.renew(), site.harness
    asked = (ServiceRenewal("wiki", "ab"), ServiceRenewal("unknown", "cd"))
    harness.services.maintain(harness.sign_service_csr, lambda: 0.667, take_renewals=lambda: asked)
    assert (harness.report.answered, harness.report.serial) == ("ab", second.serial)


def test_older_pair_is_refused_but_a_shorter_lifetime_is_not(site):
    first = site.renew(age_s=DAY_S)
    site.run()
    second = site.renew()
    site.run(renew=True)
    first.save(site.home / "letsencrypt")
    site.wait(HOUR_S, 300)
    assert (site.has(second), site.harness.report.source.fault.cause) == (True, "older")
    shorter = site.renew(lifetime_s=6 * DAY_S)
    assert not site.run(renew=True)
    assert site.has(shorter)


def test_pair_with_fewer_names_is_deployed_in_the_last_day_and_stays_a_problem(site):
    both = site.ca.issue(NAME, "old.example.org", lifetime_s=30 * DAY_S)
    site.source = replace(both.save(site.home / "letsencrypt"), names=(NAME, "old.example.org"))
    site.run()
    for left_s in (29 * DAY_S - HOUR_S, 2 * HOUR_S):
        assert site.has(both)
        fewer = site.ca.issue()
        fewer.save(site.home / "letsencrypt")
        site.wait(left_s, left_s)
    assert site.has(fewer)
    store = KeylessStore(site.harness.directory, "wiki", site.source.names)
    assert store.load_live_certificate().sans == (NAME,)
    renewed = site.ca.issue()
    renewed.save(site.home / "letsencrypt")
    assert "lacks old.example.org" in site.harness.renew_due_and_get_error(new_process=True)
    assert (site.has(renewed), site.harness.report.source.fault.cause) == (True, "names_missing")


def test_new_chain_is_served_only_once_the_port_has_it(site):
    issued = site.renew()
    longer = issued._replace(chain=[*issued.chain, x509.load_pem_x509_certificate(site.ca.root)])
    served = site.home / "served.pem"
    served.write_bytes(issued.encode_key() + issued.fullchain)
    with TLSDevice() as server:
        server.load(served)
        options = {"probes": (server.target,), "probe_wait_ms": 1}
        assert not site.run(**options)
        longer.save(site.home / "letsencrypt")
        assert "still serves the previous chain" in site.run(renew=True, **options)
        assert (site.has(longer), site.harness.report.state) == (True, "stale")
        served.write_bytes(longer.encode_key() + longer.fullchain)
        server.load(served)
        assert not site.run(renew=True, **options)


@pytest.mark.parametrize("days", [80, 91], ids=["overdue", "expired"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (f"live/{NAME}", f"live/{NAME}-0001"),
        (f"certificates/first/{NAME}", f"certificates/second/{NAME}"),
    ],
    ids=["certbot", "Caddy"],
)
def test_program_that_renews_elsewhere_is_found_and_not_blamed(site, old, new, days):
    def write(directory, issued):
        saved = issued.save(site.home / "letsencrypt")
        shutil.copytree(Path(saved.key).parent, site.home / directory, dirs_exist_ok=True)
        files = (site.home / directory / name for name in ("fullchain.pem", "privkey.pem"))
        return Source(*map(str, files), (NAME,))

    first = site.ca.issue()
    site.source = write(old, first)
    site.run()
    site.wait(days * DAY_S, days * DAY_S)
    write(new, site.ca.issue("other.example.org"))
    site.run(renew=True)
    assert site.harness.report.source.fault.cause in {"overdue", "expired"}
    moved = write(new, site.ca.issue())
    site.run(renew=True)
    fault = site.harness.report.source.fault
    assert (fault.cause, site.has(first)) == ("moved", True)
    assert fault.command.split() == ["certmesh", "cert", "edit", "wiki", *moved.options]


def test_move_that_drops_a_name_is_found_and_names_the_loss(site):
    def write(directory, issued):
        saved = issued.save(site.home / "letsencrypt")
        shutil.copytree(Path(saved.key).parent, site.home / directory)
        files = (site.home / directory / name for name in ("fullchain.pem", "privkey.pem"))
        return Source(*map(str, files), (NAME, "old.example.org"))

    site.source = write(f"live/{NAME}", site.ca.issue(NAME, "old.example.org"))
    site.run()
    site.wait(DAY_S, DAY_S)
    moved = write(f"live/{NAME}-0001", site.ca.issue())
    shutil.rmtree(site.home / "live" / NAME)
    site.run(renew=True)
    fault = site.harness.report.source.fault
    assert (fault.cause, moved.certificate in fault.command) == ("moved", True)
    assert "old.example.org" in fault.reason
