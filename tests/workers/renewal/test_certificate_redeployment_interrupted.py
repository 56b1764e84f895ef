"""Tests for redeployment by a worker that is killed, or suspended and resumed."""

import json
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from broker.common.clock import wall_clock_s
from broker.common.errors import NotFoundError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from tests.support.polling import PATIENCE_S, eventually
from tests.support.workers.small_ca import (
    DAY,
    SmallCA,
    certificate_der_to_pem,
    key_matches_certificate,
    now,
)
from tests.workers.renewal.deployment_helpers import (
    deploy_new_certificate,
    deploy_with_failing_hook,
    make_certificate_criteria,
    make_certificate_deployer,
    read_live_version_name,
    replace_hooks_with_shell_command,
)
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.shared.certificates.store import CertificateStore

REPOSITORY = Path(__file__).parents[3]
VICTIM = REPOSITORY / "tests/support/workers/certstore_victim.py"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def deployer(paths: Paths, settings: Settings) -> CertificateDeployer:
    """A `CertificateDeployer` for the host `nas`."""
    return make_certificate_deployer(paths, settings)


def test_worker_resumed_after_suspension_cannot_activate_a_superseded_certificate(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    (paths.home / "mended").touch()
    third = deploy_new_certificate(deployer, ca)
    with pytest.raises(NotFoundError, match="already replaced"):
        deployer.redeploy(waiting)
    with pytest.raises(NotFoundError, match="already replaced"):
        deployer.store.rollback("v0001", instead_of="v0002")
    assert read_live_version_name(deployer) == "v0003"
    assert (
        deployer.build_deployment_report().serial,
        deployer.build_deployment_report().state,
    ) == (
        third.serial,
        "installed",
    )


def test_late_failure_of_a_resumed_worker_does_not_overwrite_a_newer_deployment(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, settings: Settings
) -> None:
    deploy_new_certificate(deployer, ca)
    other = make_certificate_deployer(paths, settings)
    replace_hooks_with_shell_command(paths, "exit 1")
    original = deployer.hooks.run

    def run_hooks_then_deploy_newer(stage: str, *rest: object, **more: object) -> object:
        runs = original(stage, *rest, **more)  # type: ignore[arg-type]  # passed through
        if stage == "deploy" and read_live_version_name(deployer) == "v0002":
            replace_hooks_with_shell_command(paths, "exit 0")
            deploy_new_certificate(other, ca)
        return runs

    deployer.hooks.run = run_hooks_then_deploy_newer  # type: ignore[method-assign,assignment]  # simulates the pause
    assert deploy_new_certificate(deployer, ca).state == "failed"
    assert read_live_version_name(deployer) == "v0003"
    assert other.build_deployment_report().state == "installed"


@pytest.mark.faults
def test_sigkill_while_reactivating_a_certificate_version_leaves_a_matching_key_pair(
    tmp_path: Path, ca: SmallCA
) -> None:
    """The previous version also stays available for rollback."""
    deaths: list[str] = []
    while True:
        store = CertificateStore(tmp_path / str(len(deaths)), "nas")
        for _ in range(2):
            store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
        store.rollback("v0001")
        name = kill_during_roll_forward(store, "v0002", len(deaths))
        found = store.load_live_certificate()
        assert found is not None
        assert found.version == ("v0001" if name else "v0002")
        link = store.live_symlink_path
        assert key_matches_certificate(
            (link / "key.pem").read_bytes(), (link / "cert.pem").read_bytes()
        )
        store.reactivate_rolled_back_version("v0002")
        assert store.get_previous_version_name() == "v0001"
        if not name:
            break
        deaths.append(name)
    assert deaths == ["previous staged", "previous swapped", "live staged", "live swapped"]


def kill_during_roll_forward(store: CertificateStore, version: str, deadly: int) -> str:
    """Run `reactivate_rolled_back_version` in a subprocess that is killed at the given step.

    Return the name of that step, or an empty string if the process finished.
    """
    result = subprocess.run(
        [sys.executable, VICTIM, store.directory.parent, str(deadly), version],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        cwd=REPOSITORY,
        env={"PYTHONPATH": str(REPOSITORY)},
    )
    if result.returncode == 0:
        return ""
    assert result.returncode == -signal.SIGKILL, result.stderr
    return result.stdout.strip()


def test_redeploy_interrupted_before_its_hooks_is_resumed_on_restart(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, settings: Settings
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    (paths.home / "mended").touch()
    deployer.store.reactivate_rolled_back_version("v0002")
    fresh = make_certificate_deployer(paths, settings)
    fresh.resume_interrupted_deployment()
    assert (fresh.build_deployment_report().state, read_live_version_name(fresh)) == (
        "installed",
        "v0002",
    )
    (paths.home / "mended").unlink()
    deployer.store.rollback("v0001")
    deployer.store.reactivate_rolled_back_version("v0002")
    (deployer.store.directory / "delivery.json").unlink()
    make_certificate_deployer(paths, settings).resume_interrupted_deployment()
    assert read_live_version_name(fresh) == "v0001"


@pytest.mark.long
@pytest.mark.parametrize("again", [False, True], ids=["install", "redeploy"])
def test_new_worker_does_not_resume_a_deployment_still_running_in_another_worker(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, settings: Settings, *, again: bool
) -> None:
    deploy_with_failing_hook(deployer, paths, ca)
    replace_hooks_with_shell_command(
        paths, "echo ran >> runs; while ! test -e go; do sleep 0.02; done"
    )
    waiting = deployer.find_undeployed_certificate(
        make_certificate_criteria(paths, ca.root), wall_clock_s()
    )
    assert waiting is not None
    leaf = ca.sign_csr(deployer.store.prepare_csr(), "nas")

    def install_or_redeploy_certificate() -> None:
        if again:
            deployer.redeploy(waiting)
        else:
            deployer.install_and_deploy(leaf, ca.issuing, ca.root)

    worker = threading.Thread(target=install_or_redeploy_certificate)
    worker.start()
    try:
        eventually((paths.home / "runs").exists)
        (late := threading.Timer(0.5, (paths.home / "go").touch)).start()
        make_certificate_deployer(paths, settings).resume_interrupted_deployment()
        late.join()
    finally:
        (paths.home / "go").touch()
        worker.join(PATIENCE_S)
    assert (paths.home / "runs").read_text().split() == ["ran"]
    assert deployer.build_deployment_report().state == "installed"


def test_report_shows_the_previous_certificate_until_hooks_finish(
    deployer: CertificateDeployer, paths: Paths, ca: SmallCA, settings: Settings
) -> None:
    """Otherwise each attempt would record a recovery followed by another failure."""
    deploy_with_failing_hook(deployer, paths, ca)
    failed = deployer.build_deployment_report()
    other = make_certificate_deployer(paths, settings)
    deployer.store.reactivate_rolled_back_version("v0002")
    assert other.build_deployment_report() == failed
    deployer.store.rollback("v0001")
    assert other.build_deployment_report() == failed


def test_report_shows_the_new_certificate_if_the_previous_one_has_expired(
    paths: Paths, ca: SmallCA, settings: Settings
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    clock = now() - 2 * DAY
    deploy_new_certificate(deployer, ca, starts=clock, lasts=3 * DAY)
    second = deployer.store.install(
        ca.sign_csr(deployer.store.prepare_csr(), "nas"), ca.issuing, ca.root
    )
    assert deployer.build_deployment_report().serial != second.serial
    version = deployer.store.directory / "v0001"
    leaf = ca.sign_csr(make_csr_from_key_file(version / "key.pem"), "nas", starts=clock, lasts=DAY)
    record = json.loads((deployer.store.directory / "delivery.json").read_bytes())
    record["serial"] = format(x509.load_der_x509_certificate(leaf).serial_number, "x")
    (deployer.store.directory / "delivery.json").write_text(json.dumps(record))
    (version / "cert.pem").write_bytes(certificate_der_to_pem(leaf))
    assert (
        deployer.build_deployment_report().serial,
        deployer.build_deployment_report().state,
    ) == (
        second.serial,
        "installed",
    )


def make_csr_from_key_file(key: Path) -> bytes:
    """Return a CSR signed with the private key in the given file."""
    private = load_pem_private_key(key.read_bytes(), password=None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(private, hashes.SHA256()).public_bytes(Encoding.DER)
