"""Tests for deploying a certificate: installation, hooks, probes and rollback."""

import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from broker.common.errors import CSRRejectedError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.processes.work import InstallResult
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.workers.small_ca import DAY, DOMAIN, SmallCA
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.deployment.probe_policy import CHECK_INTERVAL_MS
from workers.renewal.hook import BlockingHookWaiter
from workers.renewal.hookset import HookSet
from workers.renewal.outcomes import EXITED, STILL_SERVES
from workers.renewal.probe import ServedCertificate, TLSPortProber
from workers.shared.certificates.store import CertificateStore

ProbeFunction = Callable[[str, str], ServedCertificate]
APP = "tcp://127.0.0.1:18743"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def hook_output_file(tmp_path: Path) -> Path:
    """The path of a file that hooks write to."""
    return tmp_path / "trace"


def make_certificate_deployer(
    paths: Paths, settings: Settings, probe_function: ProbeFunction | None = None, **policy: object
) -> CertificateDeployer:
    """Return a `CertificateDeployer` for `nas`.

    If a probe function is given, it probes one port with it.
    """
    if probe_function is not None:
        policy.setdefault("probe", (APP,))
    return CertificateDeployer(
        store=CertificateStore(paths.certificates, "nas"),
        hooks=HookSet(paths, settings, BlockingHookWaiter()),
        prober=TLSPortProber(BlockingHookWaiter(), wait_ms=600, probe_function=probe_function),
        policy=msgspec.structs.replace(settings.renewal, **policy),
        server_name=f"nas.{DOMAIN}",
    )


def deploy_new_certificate(deployer: CertificateDeployer, ca: SmallCA) -> InstallResult:
    """Sign a new certificate and deploy it."""
    leaf = ca.sign_csr(deployer.store.prepare_csr(), "nas")
    return deployer.install_and_deploy(leaf, ca.issuing, ca.root)


def add_shell_hook(paths: Paths, name: str, text: str, **more: object) -> None:
    """Add a `[[hook]]` that runs a shell command."""
    entry = {"name": name, "command": ["/bin/sh", "-c", text], **more}
    with paths.settings.open("a") as file:
        file.write("[[hook]]\n")
        file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in entry.items())


def read_live_certificate_serial(deployer: CertificateDeployer) -> str:
    """Return the serial of the live certificate."""
    certificate = deployer.store.load_live_certificate()
    assert certificate is not None
    return certificate.serial


def test_deployment_without_hooks_or_probes_has_state_installed(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    result = deploy_new_certificate(deployer, ca)
    assert (result.state, result.detail) == ("installed", "")
    assert read_live_certificate_serial(deployer) == result.serial
    assert deployer.build_deployment_report().state == "installed"


def test_hook_environment_has_certmesh_and_certbot_variables(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    add_shell_hook(paths, "web", f"env | sort > {hook_output_file}")
    deployer = make_certificate_deployer(paths, settings)
    result = deploy_new_certificate(deployer, ca)
    seen = dict(line.partition("=")[::2] for line in hook_output_file.read_text().splitlines())
    link = str(paths.certificates / "nas" / "live")
    assert seen["CERTMESH_EVENT"] == "issued"
    assert seen["CERTMESH_HOST"] == "nas"
    assert seen["CERTMESH_SERIAL"] == result.serial
    assert seen["CERTMESH_LIVE_DIR"] == seen["RENEWED_LINEAGE"] == link
    assert seen["CERTMESH_CERT"] == f"{link}/cert.pem"
    assert seen["CERTMESH_KEY"] == f"{link}/key.pem"
    assert seen["CERTMESH_CHAIN"] == f"{link}/chain.pem"
    assert seen["CERTMESH_FULLCHAIN"] == f"{link}/fullchain.pem"
    assert seen["RENEWED_DOMAINS"] == f"nas.{DOMAIN}"
    assert seen["CERTMESH_NOT_AFTER"].endswith("Z")
    assert seen["CERTMESH_DRY_RUN"] == ""


def test_hook_event_is_issued_first_and_renewed_afterwards(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    add_shell_hook(paths, "web", f"echo $CERTMESH_EVENT >> {hook_output_file}")
    deployer = make_certificate_deployer(paths, settings)
    deploy_new_certificate(deployer, ca)
    deploy_new_certificate(deployer, ca)
    assert hook_output_file.read_text() == "issued\nrenewed\n"


@pytest.mark.long
def test_pre_hook_runs_before_the_symlink_swap_and_other_stages_after(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    for stage in ("pre", "deploy", "post"):
        script = paths.home / "hooks.d" / stage / "note"
        script.parent.mkdir(parents=True)
        script.write_text(
            f"#!/bin/sh\necho {stage} $(readlink $CERTMESH_LIVE_DIR) >> {hook_output_file}\n"
        )
        script.chmod(0o700)
    deployer = make_certificate_deployer(paths, settings)
    deploy_new_certificate(deployer, ca)
    hook_output_file.unlink()
    deploy_new_certificate(deployer, ca)
    assert hook_output_file.read_text() == "pre v0001\ndeploy v0002\npost v0002\n"


def test_failed_pre_hook_aborts_the_installation(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    first = deploy_new_certificate(deployer, ca)
    script = paths.home / "hooks.d" / "pre" / "check"
    script.parent.mkdir(parents=True)
    script.write_text("#!/bin/sh\nexit 1\n")
    script.chmod(0o700)
    with pytest.raises(CSRRejectedError, match=f"pre/check {EXITED} 1"):
        deploy_new_certificate(deployer, ca)
    assert read_live_certificate_serial(deployer) == first.serial


@pytest.mark.long
def test_failed_deploy_hook_rolls_back_and_reruns_hooks_for_the_old_certificate(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    first = deploy_new_certificate(deployer, ca)
    add_shell_hook(
        paths,
        "web",
        f"echo $CERTMESH_SERIAL >> {hook_output_file}; echo no key >&2; exit 1",
        retries=1,
    )
    second = deploy_new_certificate(deployer, ca)
    assert second.state == "failed"
    assert f'hook web {EXITED} 1: "no key"' in second.detail
    assert f"rolled back to serial {first.serial[:16]}; the hook also fails" in second.detail
    assert second.detail.count("no key") == 1
    assert read_live_certificate_serial(deployer) == first.serial
    assert hook_output_file.read_text().split() == [second.serial, second.serial, first.serial]


def test_failed_hook_does_not_roll_back_to_a_certificate_about_to_expire(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    remaining = timedelta(seconds=100)  # the next attempt could finish after the expiry
    deployer.install_and_deploy(
        ca.sign_csr(deployer.store.prepare_csr(), "nas", lasts=DAY + remaining), ca.issuing, ca.root
    )
    add_shell_hook(paths, "web", "exit 1")
    result = deploy_new_certificate(deployer, ca)
    assert result.state == "failed"
    assert "rolled back" not in result.detail
    assert read_live_certificate_serial(deployer) == result.serial


def test_failed_hook_for_the_first_certificate_keeps_it_live(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    add_shell_hook(paths, "web", "exit 1")
    deployer = make_certificate_deployer(paths, settings)
    result = deploy_new_certificate(deployer, ca)
    assert result.state == "failed"
    assert read_live_certificate_serial(deployer) == result.serial


def test_failed_hook_with_rollback_disabled_keeps_the_new_certificate(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(paths, settings, rollback=False)
    deploy_new_certificate(deployer, ca)
    add_shell_hook(paths, "web", "exit 1")
    result = deploy_new_certificate(deployer, ca)
    assert result.state == "failed"
    assert read_live_certificate_serial(deployer) == result.serial


def test_failed_state_persists_across_restarts_until_a_deployment_succeeds(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    add_shell_hook(paths, "web", f"test -e {paths.home}/mended")
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    report = make_certificate_deployer(paths, settings).build_deployment_report()
    assert (report.present, report.state) == (True, "failed")
    assert f"hook web {EXITED} 1" in report.detail
    (paths.home / "mended").touch()
    deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    assert make_certificate_deployer(paths, settings).build_deployment_report().state == "installed"


def test_timed_out_hook_causes_a_rollback(paths: Paths, settings: Settings, ca: SmallCA) -> None:
    deployer = make_certificate_deployer(paths, settings)
    first = deploy_new_certificate(deployer, ca)
    add_shell_hook(
        paths,
        "web",
        f"readlink {deployer.store.live_symlink_path} | grep -q v0001 || sleep 60",
        timeout="300ms",
    )
    result = deploy_new_certificate(deployer, ca)
    assert "hook web timed out" in result.detail
    assert read_live_certificate_serial(deployer) == first.serial


def test_failed_post_hook_is_reported_without_rollback(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    deployer = make_certificate_deployer(paths, settings)
    deploy_new_certificate(deployer, ca)
    script = paths.home / "hooks.d" / "post" / "mail"
    script.parent.mkdir(parents=True)
    script.write_text("#!/bin/sh\nexit 5\n")
    script.chmod(0o700)
    result = deploy_new_certificate(deployer, ca)
    assert (result.state, result.detail) == ("installed", f"hook post/mail {EXITED} 5")
    assert read_live_certificate_serial(deployer) == result.serial


@pytest.mark.long
def test_state_is_served_once_the_probe_sees_the_new_certificate(
    paths: Paths, settings: Settings, ca: SmallCA, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.renewal.probe.boottime_ms", lambda: 0)
    monkeypatch.setattr("workers.renewal.probe.RETRY_DELAY_MS", 1)
    answers: list[str] = []
    deployer = make_certificate_deployer(
        paths, settings, lambda _target, _name: ServedCertificate(answers.pop(0))
    )
    leaf = ca.sign_csr(deployer.store.prepare_csr(), "nas")
    serial = format(x509.load_der_x509_certificate(leaf).serial_number, "x")
    answers += ["", "0abc", serial]
    result = deployer.install_and_deploy(leaf, ca.issuing, ca.root)
    assert result.state == "served"
    assert answers == []


@pytest.mark.long
def test_port_that_keeps_serving_the_old_certificate_causes_a_rollback(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    first = deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    add_shell_hook(paths, "web", "true")
    deployer = make_certificate_deployer(
        paths, settings, lambda _target, _name: ServedCertificate(first.serial)
    )
    result = deploy_new_certificate(deployer, ca)
    assert result.state == "failed"
    assert f"{STILL_SERVES} {first.serial[:16]}" in result.detail
    assert read_live_certificate_serial(deployer) == first.serial


@pytest.mark.long
def test_host_certificate_without_a_hook_stays_for_a_restart(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    first = deploy_new_certificate(make_certificate_deployer(paths, settings), ca)
    deployer = make_certificate_deployer(
        paths, settings, lambda _target, _name: ServedCertificate(first.serial)
    )
    for _ in range(2):
        result = deploy_new_certificate(deployer, ca)
        assert (result.state, "restart" in result.detail) == ("stale", True)
        assert read_live_certificate_serial(deployer) == result.serial != first.serial


@pytest.mark.long
def test_deployment_goes_from_stale_to_served_once_the_port_serves_new_certificate(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    served = ["old"]
    deployer = make_certificate_deployer(
        paths, settings, lambda _target, _name: ServedCertificate(served[0]), rollback=False
    )
    result = deploy_new_certificate(deployer, ca)
    assert (result.state, deployer.build_deployment_report().state) == ("stale", "stale")
    with install_fake_clock() as clock:
        deployer.check_ports()
        assert deployer.build_deployment_report().state == "stale"
        served[0] = result.serial
        clock.advance(CHECK_INTERVAL_MS)  # a check before it is due probes nothing
        deployer.check_ports()
        assert deployer.build_deployment_report().state == "served"


def test_deployment_interrupted_before_its_hooks_is_resumed_once(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    """Otherwise the service would keep using the old certificate."""
    add_shell_hook(paths, "web", f"echo $CERTMESH_EVENT $CERTMESH_SERIAL >> {hook_output_file}")
    deployer = make_certificate_deployer(paths, settings)
    deploy_new_certificate(deployer, ca)
    hook_output_file.unlink()
    store = deployer.store
    done = store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    make_certificate_deployer(paths, settings).resume_interrupted_deployment()
    make_certificate_deployer(paths, settings).resume_interrupted_deployment()
    assert hook_output_file.read_text().splitlines() == [f"renewed {done.serial}"]


def test_resuming_deployment_runs_hooks_for_the_certificate_installed_during_join(
    paths: Paths, settings: Settings, ca: SmallCA, hook_output_file: Path
) -> None:
    add_shell_hook(paths, "web", f"echo $CERTMESH_EVENT >> {hook_output_file}")
    deployer = make_certificate_deployer(paths, settings)
    deployer.store.install(ca.sign_csr(deployer.store.prepare_csr(), "nas"), ca.issuing, ca.root)
    deployer.resume_interrupted_deployment()
    assert hook_output_file.read_text() == "issued\n"


def test_deployment_report_says_that_no_certificate_is_present_if_there_is_none(
    paths: Paths, settings: Settings
) -> None:
    report = make_certificate_deployer(paths, settings).build_deployment_report()
    assert (report.present, report.serial, report.state) == (False, "", "unknown")
