"""Tests that a certificate whose deployment failed is redeployed instead of replaced."""

from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from tests.support.workers.small_ca import DAY, SmallCA, now
from tests.workers.renewal.deployment_helpers import (
    deploy_new_certificate,
    deploy_with_failing_hook,
    make_certificate_criteria,
    make_certificate_deployer,
    read_live_version_name,
    replace_hooks_with_shell_command,
)
from workers.renewal import reusable_certificate
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.probe import ServedCertificate, TLSPortProber
from workers.shared.certificates.store import CertificateStore


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def deployer(paths: Paths, settings: Settings) -> CertificateDeployer:
    """A `CertificateDeployer` for the host `nas`."""
    return make_certificate_deployer(paths, settings)


def test_rolled_back_certificate_stays_on_disk_as_undeployed(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    failed = deploy_with_failing_hook(deployer, paths, ca)
    assert read_live_version_name(deployer) == "v0001"
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    assert (waiting.version, waiting.serial) == ("v0002", failed.serial)


@pytest.mark.long
def test_repeated_hook_failures_redeploy_the_same_certificate(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    failed = deploy_with_failing_hook(deployer, paths, ca)
    details = set()
    for _ in range(4):
        waiting = deployer.find_undeployed_certificate(
            make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        assert waiting is not None
        again = deployer.redeploy(waiting)
        assert (again.serial, again.state) == (failed.serial, "failed")
        details.add(again.detail)
        report = deployer.build_deployment_report()
        assert (report.state, report.detail) == ("failed", again.detail)
        assert read_live_version_name(deployer) == "v0001"
    assert details == {failed.detail}
    assert deployer.store.list_version_names() == ["v0001", "v0002"]


def test_redeploy_by_a_new_process_succeeds_once_the_hook_is_fixed(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, settings: Settings
) -> None:
    failed = deploy_with_failing_hook(deployer, paths, ca)
    (paths.home / "mended").touch()
    other = make_certificate_deployer(paths, settings)
    waiting = other.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    done = other.redeploy(waiting)
    assert (done.serial, done.state, done.detail) == (failed.serial, "installed", "")
    assert read_live_version_name(deployer) == "v0002"
    assert (
        deployer.build_deployment_report().state,
        deployer.build_deployment_report().serial,
    ) == (
        "installed",
        failed.serial,
    )
    assert (
        other.find_undeployed_certificate(make_certificate_criteria(paths, ca.root), wall_clock_s())
        is None
    )


def test_redeploy_runs_pre_deploy_and_post_hooks_as_a_renewal(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    trace = paths.home / "trace"
    for stage in ("pre", "deploy", "post"):
        script = paths.home / "hooks.d" / stage / "note"
        script.parent.mkdir(parents=True)
        script.write_text(
            f"#!/bin/sh\necho {stage} $CERTMESH_EVENT $(readlink $CERTMESH_LIVE_DIR) >> {trace}\n"
        )
        script.chmod(0o700)
    (paths.home / "mended").touch()
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    deployer.redeploy(waiting)
    assert trace.read_text() == "pre renewed v0001\ndeploy renewed v0002\npost renewed v0002\n"


def test_first_certificate_stays_live_and_its_failed_hook_is_retried(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    replace_hooks_with_shell_command(paths, "test -e mended && echo $CERTMESH_EVENT > told")
    first = deploy_new_certificate(deployer, ca)
    assert first.state == "failed"
    for _ in range(2):
        waiting = deployer.find_undeployed_certificate(
            make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        assert waiting is not None
        assert deployer.redeploy(waiting).state == "failed"
    (paths.home / "mended").touch()
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    assert deployer.redeploy(waiting).state == "installed"
    assert (paths.home / "told").read_text() == "issued\n"
    assert (
        deployer.find_undeployed_certificate(
            make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )


def test_certificate_that_the_service_never_loaded_is_redeployed_if_rollback_is_off(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(
        paths, settings, rollback=False, probe=("tcp://127.0.0.1:1",)
    )
    served = ["old"]
    deployer.prober = TLSPortProber(
        BlockingHookWaiter(), wait_ms=0, probe_function=lambda *_: ServedCertificate(served[0])
    )
    deploy_new_certificate(deployer, ca)
    second = deploy_new_certificate(deployer, ca)
    assert second.state == "stale"
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    assert waiting.version == "v0002"
    served[0] = second.serial
    assert deployer.redeploy(waiting).state == "served"


def test_successfully_deployed_certificate_is_not_redeployed(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_new_certificate(deployer, ca)
    deploy_new_certificate(deployer, ca)
    assert (
        deployer.find_undeployed_certificate(
            make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )


def test_forced_renewal_reuses_the_pending_certificate_only_if_recent(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    """Repeating the command with a broken hook must not issue a certificate each time."""
    deploy_with_failing_hook(deployer, paths, ca, starts=now() - timedelta(seconds=100))
    fresh = replace(make_certificate_criteria(paths, ca.root), max_age_s=600)
    assert deployer.find_undeployed_certificate(fresh, wall_clock_s()) is not None
    assert (
        deployer.find_undeployed_certificate(replace(fresh, max_age_s=30), wall_clock_s()) is None
    )


def test_forced_renewal_does_not_reuse_the_live_certificate(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    """`certmesh cert renew` waits for the live serial to change, which reuse would prevent."""
    replace_hooks_with_shell_command(paths, "exit 1")
    deploy_new_certificate(deployer, ca, starts=now() - timedelta(seconds=100))
    assert (
        deployer.find_undeployed_certificate(
            make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is not None
    )
    assert (
        deployer.find_undeployed_certificate(
            replace(make_certificate_criteria(paths, ca.root), max_age_s=600), wall_clock_s()
        )
        is None
    )


def test_pending_certificate_that_is_due_for_renewal_is_not_reused(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca, starts=now(), lasts=3 * DAY)
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is not None
    )
    later = UnixSeconds(wall_clock_s() + int(timedelta(days=2, minutes=10).total_seconds()))
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), later
        )
        is None
    )


def test_pending_certificate_is_not_reused_after_the_trusted_roots_change(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    """During a CA rollover, services need the new chain file."""
    deploy_with_failing_hook(deployer, paths, ca)
    other = SmallCA("next")
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is not None
    )
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root, other.root), wall_clock_s()
        )
        is None
    )
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, other.root, ca.root), wall_clock_s()
        )
        is None
    )


def test_pending_certificate_without_the_required_sans_is_not_reused(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    renamed = replace(make_certificate_criteria(paths, ca.root), sans=("nas2.test.internal",))
    assert (
        reusable_certificate.find_newer_undeployed(deployer.store, renamed, wall_clock_s()) is None
    )


def test_pending_certificate_with_an_invalid_chain_is_not_reused(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    chain = deployer.store.directory / "v0002" / "chain.pem"
    chain.write_text(chain.read_text().split("-----END", 1)[0] + "-----END CERTIFICATE-----\n")
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )
    impostor = SmallCA("test")
    issuing = x509.load_der_x509_certificate(impostor.issuing).public_bytes(Encoding.PEM)
    chain.write_bytes(issuing + ca.root_pem.encode())
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )


def test_pending_certificate_with_a_mismatched_key_is_not_reused(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    version = deployer.store.directory / "v0002"
    version.joinpath("key.pem").write_bytes((version.parent / "v0001" / "key.pem").read_bytes())
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )


def test_revoked_pending_certificate_is_not_reused_and_bad_crls_are_ignored(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    failed = deploy_with_failing_hook(deployer, paths, ca)
    paths.trust.mkdir()
    lists = paths.trust / "crl.pem"
    lists.write_bytes(b"-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n")
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is not None
    )
    lists.write_bytes(
        lists.read_bytes()
        + ca.make_crl_revoking_serial(7)
        + ca.make_crl_revoking_serial(int(failed.serial, 16))
    )
    assert (
        reusable_certificate.find_newer_undeployed(
            deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
        )
        is None
    )


@pytest.mark.long
def test_find_pending_version_returns_newest_certificate_whose_deployment_failed(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    third = deploy_new_certificate(deployer, ca)
    held = reusable_certificate.find_newer_undeployed(
        deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert held is not None
    assert (held.version, held.serial) == ("v0003", third.serial)


@pytest.mark.long
def test_pruning_old_versions_keeps_the_certificate_that_awaits_redeployment(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deployer.store = CertificateStore(paths.certificates, "nas", keep=2)
    deploy_with_failing_hook(deployer, paths, ca)
    latest = [deploy_new_certificate(deployer, ca).serial for _ in range(4)][-1]
    deployer.store.prune_old_versions()
    held = reusable_certificate.find_newer_undeployed(
        deployer.store, make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert held is not None
    assert held.serial == latest
    assert read_live_version_name(deployer) == "v0001"
