"""Tests for detecting and repairing damaged certificate files, such as after a power cut."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from tests.support.workers.small_ca import DAY, SmallCA, now
from tests.support.workers.worker_loop_helpers import get_logged_event_fields
from tests.workers.renewal.deployment_helpers import (
    deploy_new_certificate,
    make_certificate_deployer,
    read_live_version_name,
    replace_hooks_with_shell_command,
)
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.shared.certificates.files import VERSION_FILES
from workers.shared.certificates.store import CertificateStore


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def deployer(paths: Paths, settings: Settings, ca: SmallCA) -> CertificateDeployer:
    """A `CertificateDeployer` for host `nas` with two certificate versions installed."""
    deployer = make_certificate_deployer(paths, settings)
    deploy_new_certificate(deployer, ca)
    deploy_new_certificate(deployer, ca)
    assert deployer.repair_live_certificate([ca.root]) is False
    return deployer


def read_file_contents_by_name(directory: Path) -> dict[str, bytes]:
    """Return the contents of each file in a version directory, by file name."""
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def truncate_all_files_to_empty(directory: Path) -> None:
    """Truncate every file in `directory` to zero bytes, as a power cut can."""
    for path in directory.iterdir():
        path.write_bytes(b"")


def test_repair_logs_no_damage_before_the_first_certificate(
    paths: Paths, settings: Settings, ca: SmallCA, caplog: pytest.LogCaptureFixture
) -> None:
    fresh = make_certificate_deployer(paths, settings)
    assert not fresh.repair_live_certificate([ca.root])
    assert not get_logged_event_fields(caplog, EventName.CERTIFICATE_DAMAGED)


@pytest.mark.parametrize("name", VERSION_FILES)
@pytest.mark.parametrize(
    "damage", [lambda _: b"", lambda text: text[:-40]], ids=["empty", "truncated"]
)
def test_repair_rebuilds_a_damaged_file_from_the_other_files(
    deployer: CertificateDeployer, ca: SmallCA, name: str, damage: Callable[[bytes], bytes]
) -> None:
    directory = deployer.store.directory / "v0002"
    before = read_file_contents_by_name(directory)
    (directory / name).write_bytes(damage(before[name]))
    assert deployer.repair_live_certificate([ca.root])
    assert read_file_contents_by_name(directory) == before
    assert (read_live_version_name(deployer), deployer.build_deployment_report().damage) == (
        "v0002",
        "",
    )
    assert not deployer.repair_live_certificate([ca.root])


def test_repair_replaces_a_key_that_does_not_match_the_certificate(
    deployer: CertificateDeployer, ca: SmallCA
) -> None:
    directory = deployer.store.directory / "v0002"
    before = read_file_contents_by_name(directory)
    (directory / "key.pem").write_bytes((directory.parent / "v0001" / "key.pem").read_bytes())
    assert deployer.repair_live_certificate([ca.root])
    assert read_file_contents_by_name(directory) == before


def test_repair_keeps_valid_files_that_a_hook_modified(
    deployer: CertificateDeployer, ca: SmallCA
) -> None:
    """HAProxy needs DH parameters in the same file, and some programs need a traditional key."""
    directory = deployer.store.directory / "v0002"
    key = load_pem_private_key((directory / "key.pem").read_bytes(), password=None)
    older = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (directory / "key.pem").write_bytes(older)
    with (directory / "combined.pem").open("ab") as file:
        file.write(b"-----BEGIN DH PARAMETERS-----\nMAYCAQsCAQI=\n-----END DH PARAMETERS-----\n")
    before = read_file_contents_by_name(directory)
    assert not deployer.repair_live_certificate([ca.root])
    assert read_file_contents_by_name(directory) == before


def test_repair_falls_back_to_previous_version_and_reports_the_damage(
    deployer: CertificateDeployer, ca: SmallCA, paths: Paths, caplog: pytest.LogCaptureFixture
) -> None:
    replace_hooks_with_shell_command(paths, "echo $CERTMESH_SERIAL >> told")
    truncate_all_files_to_empty(deployer.store.directory / "v0002")
    with caplog.at_level("INFO", "certmesh"):
        assert deployer.repair_live_certificate([ca.root])
        assert not deployer.repair_live_certificate([ca.root])
    deployer.resume_interrupted_deployment()
    report = deployer.build_deployment_report()
    assert (read_live_version_name(deployer), report.present, report.state) == (
        "v0001",
        True,
        "installed",
    )
    assert report.damage.startswith("v0002/cert.pem is empty")
    assert (paths.home / "told").read_text().split() == [report.serial]
    [entry] = get_logged_event_fields(caplog, EventName.CERTIFICATE_DAMAGED)
    assert entry["version"] == "v0001"
    deploy_new_certificate(deployer, ca)
    assert (read_live_version_name(deployer), deployer.build_deployment_report().damage) == (
        "v0003",
        "",
    )


def test_repair_falls_back_to_an_expired_version_if_no_other_is_intact(
    paths: Paths, settings: Settings, ca: SmallCA
) -> None:
    """The key of an expired certificate can still authorize a renewal.

    This requires the `expired_grace` policy setting.
    """
    clock = [now() - 2 * DAY]
    store = CertificateStore(paths.certificates, "nas", now=lambda: int(clock[0].timestamp()))  # type: ignore[arg-type,return-value]  # seconds
    for lasts in (DAY, 9 * DAY):
        leaf = ca.sign_csr(store.prepare_csr(), "nas", starts=clock[0], lasts=lasts)
        store.install(leaf, ca.issuing, ca.root)
    truncate_all_files_to_empty(store.directory / "v0002")
    found = make_certificate_deployer(paths, settings)
    assert found.repair_live_certificate([ca.root])
    assert read_live_version_name(found) == "v0001"


def test_damage_is_reported_and_logged_once_if_no_version_is_intact(
    deployer: CertificateDeployer, ca: SmallCA, caplog: pytest.LogCaptureFixture
) -> None:
    for version in ("v0001", "v0002"):
        truncate_all_files_to_empty(deployer.store.directory / version)
    with caplog.at_level("INFO", "certmesh"):
        assert not deployer.repair_live_certificate([ca.root])
        assert not deployer.repair_live_certificate([ca.root])
    report = deployer.build_deployment_report()
    assert not report.present
    assert report.damage.startswith("v0002/cert.pem is empty")
    assert len(get_logged_event_fields(caplog, EventName.CERTIFICATE_DAMAGED)) == 1


def test_repair_recreates_a_missing_live_symlink(
    deployer: CertificateDeployer, ca: SmallCA
) -> None:
    deployer.store.live_symlink_path.unlink()
    assert deployer.repair_live_certificate([ca.root])
    assert read_live_version_name(deployer) == "v0002"


def test_repair_does_not_reread_an_intact_version(
    deployer: CertificateDeployer, ca: SmallCA, monkeypatch: pytest.MonkeyPatch
) -> None:

    def fail_if_called(directory: Path, _roots: object) -> None:
        raise AssertionError(f"{directory} was read again")

    monkeypatch.setattr(
        "workers.shared.certificates.store.find_damaged_certificate_files", fail_if_called
    )
    assert not deployer.repair_live_certificate([ca.root])


def replace_symlinks_with_copies(directory: Path) -> None:
    copy = shutil.copytree(directory, directory.with_name("copy"))
    shutil.rmtree(directory)
    copy.rename(directory)


@pytest.mark.parametrize("live", ["v0001", "v0002"])
def test_repair_restores_symlinks_that_a_copy_has_followed(
    deployer: CertificateDeployer, ca: SmallCA, live: str
) -> None:
    store = deployer.store
    store.rollback(live)
    replace_symlinks_with_copies(store.directory)
    assert deployer.repair_live_certificate([ca.root])
    assert read_live_version_name(deployer) == live
    assert (store.directory / "previous").readlink().name == "v0001"
    assert not list(store.directory.glob("*aside*"))
    deploy_new_certificate(deployer, ca)
    assert read_live_version_name(deployer) == "v0003"


def test_repair_keeps_what_only_the_copy_of_a_symlink_has(
    deployer: CertificateDeployer, ca: SmallCA
) -> None:
    store = deployer.store
    replace_symlinks_with_copies(store.directory)
    before = read_file_contents_by_name(store.directory / "v0002")
    shutil.rmtree(store.directory / "v0002")
    (store.directory / "previous" / "notes").write_text("mine")
    assert deployer.repair_live_certificate([ca.root])
    assert read_file_contents_by_name(store.live_symlink_path) == before
    assert [file.read_text() for file in store.directory.glob(".previous.aside-*/notes")] == [
        "mine"
    ]


def test_installation_replaces_the_copy_of_a_symlink(
    deployer: CertificateDeployer, ca: SmallCA
) -> None:
    replace_symlinks_with_copies(deployer.store.directory)
    deploy_new_certificate(deployer, ca)
    assert read_live_version_name(deployer) == "v0003"
