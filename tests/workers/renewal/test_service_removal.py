"""`cert remove` does not wait for the renewal worker, so it can come in the middle of a turn."""

import shutil

from tests.support.workers.service_cert_harness import ServiceCertHarness
from workers.renewal.certificate_deployer import CertificateDeployer


def test_service_removed_while_its_ports_are_checked_gets_no_new_key(paths, settings, monkeypatch):
    harness = ServiceCertHarness(paths, settings)
    harness.configure()
    assert harness.renew_due_and_get_error() == ""

    def remove(_deployer: CertificateDeployer) -> None:
        (harness.directory / "wiki.json").unlink()
        shutil.rmtree(harness.directory / "wiki")

    monkeypatch.setattr(CertificateDeployer, "check_ports", remove)
    harness.renew_due_and_get_error(new_process=True)
    assert (harness.sign_count, list(harness.directory.glob("wiki*"))) == (1, [])
