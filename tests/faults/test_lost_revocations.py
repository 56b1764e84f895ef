"""Real nodes keep their revocations when the primary is rolled back or restored.

Each test runs with a member of this release, and with one of the last release as the only witness.
That release is taken from the Git history.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from broker.pki.crl import list_crl_serials, parse_pem_crls
from tests.documented_commands import DocumentedCommand
from tests.faults.skew.patched_releases import ROOT
from tests.faults.test_recovery_runbook import RunbookRunner
from tests.support import eventually

pytestmark = [pytest.mark.long, pytest.mark.faults, pytest.mark.mesh, pytest.mark.timeout(300)]
LAST_RELEASE = "ebe1fb4"


def export_release(commit: str, directory: Path) -> Path:
    """Write the source of a released version to `directory`, or skip the test."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    command = ["git", "-C", str(ROOT), "archive", commit, "broker", "workers", "supervisord.conf"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the Git history does not contain release {commit}")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


@pytest.fixture(params=["current", LAST_RELEASE])
def runner(request: pytest.FixtureRequest) -> Iterator[RunbookRunner]:
    """A primary without a standby, the running member cedar, a stopped member and a guest."""
    found = RunbookRunner(Path(tempfile.mkdtemp(prefix="cmr-", dir="/tmp")), first_port=19652)
    try:
        for name in ("usb", "safe"):
            (found.directory / name).mkdir(mode=0o700)
        if request.param != "current":
            found.sources["cedar"] = export_release(request.param, found.directory / "release")
        found.create_mesh("cedar")
        has_sync = (
            found.run_command_unchecked("cedar", "certmesh", "sync", "--help").returncode == 0
        )
        assert has_sync == (request.param == "current"), "cedar runs the wrong release"
        found.run_step(DocumentedCommand("atlas", "certmesh invite create birch", ()))
        found.run("birch", "certmesh", "join", "INVITE")
        make_guest(found, "phone")
        yield found
    finally:
        found.close()


def make_guest(runner: RunbookRunner, label: str) -> None:
    runner.run(
        "atlas", "certmesh", "guest", "make", label, "--use", "client", "-o", f"usb/{label}.pem"
    )


def read_serial(path: Path) -> str:
    """Return the serial of the first certificate in a PEM file."""
    (pem, *_) = re.findall(rb"-----BEGIN CERT.*?END CERTIFICATE-----", path.read_bytes(), re.DOTALL)
    return f"{x509.load_pem_x509_certificate(pem).serial_number:x}"


def read_crl(runner: RunbookRunner, machine: str) -> tuple[int, set[str]]:
    """Return the number and the serials of the CRL that a machine's services use."""
    path = runner.home(machine) / "trust" / "crl.pem"
    if not path.exists():
        return 0, set()
    der = parse_pem_crls(path.read_bytes())[0]
    number = x509.load_der_x509_crl(der).extensions.get_extension_for_class(x509.CRLNumber)
    return number.value.crl_number, list_crl_serials(der)


def revoke_member_and_guest(runner: RunbookRunner) -> tuple[int, set[str]]:
    """Revoke birch and phone; return cedar's CRL number once it lists them, and their serials."""
    serials = {
        read_serial(runner.home("birch") / "certs" / "birch" / "live" / "cert.pem"),
        read_serial(runner.directory / "usb" / "phone.pem"),
    }
    runner.run("atlas", "certmesh", "guest", "revoke", "phone", "--yes")
    runner.run("atlas", "certmesh", "member", "revoke", "birch", "--yes", "--wait", "30s")
    eventually(lambda: serials <= read_crl(runner, "cedar")[1], within_s=60)
    return read_crl(runner, "cedar")[0], serials


def assert_recovered(runner: RunbookRunner, primary: str, number: int, serials: set[str]) -> str:
    """Wait for a newer CRL on both nodes, check that it lists `serials`, and return the reviews."""

    def has_newer_crl() -> bool:
        current, listed = read_crl(runner, "cedar")
        assert serials <= listed, "the member's CRL lost a serial"
        return current > number and read_crl(runner, primary)[0] > number

    eventually(has_newer_crl, within_s=120)
    assert serials <= read_crl(runner, primary)[1]
    assert "revoked" in runner.run(primary, "certmesh", "member", "show", "birch")
    assert "phone" not in runner.run(primary, "certmesh", "guest", "list")
    assert "review list" in runner.run_command_unchecked(primary, "certmesh", "status").stdout
    reviews = runner.run(primary, "certmesh", "review", "list")
    assert "member birch, guest phone" in reviews
    return reviews


def test_snapshot_rollback_of_a_lone_primary_undoes_no_revocation(runner: RunbookRunner) -> None:
    """The primary recovers by itself.

    (covers fault 53, guarantee P5, guarantee P16)
    """
    home, snapshot = runner.home("atlas"), runner.directory / "snapshot"
    runner.run("atlas", "certmesh", "down")
    subprocess.run(["cp", "-a", str(home), str(snapshot)], check=True)
    runner.run("atlas", "certmesh", "up")
    number, serials = revoke_member_and_guest(runner)
    runner.destroy_machine("atlas")
    snapshot.rename(runner.home("atlas"))
    runner.run_command_unchecked("atlas", "certmesh", "up")
    assert "atlas was rolled back" in assert_recovered(runner, "atlas", number, serials)


def test_restore_undoes_no_revocation_and_can_revoke_a_lost_certificate(
    runner: RunbookRunner,
) -> None:
    """A guest that is newer than the backup is unknown, but its certificate can be revoked.

    (covers fault 53, guarantee P5, guarantee P16)
    """
    runner.run("atlas", "certmesh", "backup", "create", "-o", "usb/home.cmbackup")
    make_guest(runner, "tablet")
    number, serials = revoke_member_and_guest(runner)
    runner.destroy_machine("atlas")
    restore = ("backup", "restore", "usb/home.cmbackup", "--kit-file", "safe/kit.txt", "--yes")
    runner.run("new", "certmesh", *restore)
    runner.run_command_unchecked("new", "certmesh", "up")
    assert_recovered(runner, "new", number, serials)

    refused = runner.run_command_unchecked("new", "certmesh", "guest", "revoke", "tablet", "--yes")
    assert "certmesh cert revoke FILE" in refused.stderr
    runner.run("new", "certmesh", "cert", "revoke", "usb/tablet.pem", "--yes")
    tablet = read_serial(runner.directory / "usb" / "tablet.pem")
    eventually(lambda: tablet in read_crl(runner, "cedar")[1], within_s=60)
