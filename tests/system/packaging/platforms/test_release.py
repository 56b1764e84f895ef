"""The checks of `make release`, and its repository as Debian 13's apt gets it from nginx."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from contrib.packages import formats, repository, runtime, targets
from tests.support.packaging.debian_package import build_package, needs_debian_host
from tests.support.polling import eventually
from tests.support.services.doc_examples import DOCS, read_doc_code_blocks
from tests.system.packaging.debian_host import run_json
from tests.system.packaging.platforms import hosts

TOOLS = {"dpkg-deb", "dpkg-scanpackages", "gpg", "gpg-agent", "rpmbuild", "tar"}
pytestmark = [
    *needs_debian_host,
    pytest.mark.skipif(
        not all(map(shutil.which, TOOLS)), reason="a release tool is missing (try .ci/install all)"
    ),
]
INSTALL = ("Install from an apt repository", DOCS / "guides/install.md")
UPGRADE = ("Upgrade with apt", DOCS / "guides/upgrade.md")
VERIFY = ("Check a download", DOCS / "reference/installation.md")
PREPARE = """
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /var/lib/apt/lists/*
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/test
"""


@pytest.fixture(autouse=True)
def keyring(monkeypatch):
    # The path of the agent's socket must be short.
    with tempfile.TemporaryDirectory() as home:
        monkeypatch.setenv("GNUPGHOME", home)
        yield
        subprocess.run(("gpgconf", "--homedir", home, "--kill", "gpg-agent"), check=True)


def gpg(*arguments):
    return subprocess.check_output(("gpg", "--batch", "--yes", *arguments), text=True)


def make_key(*options):
    generate = ("--quick-generate-key", "test releases", "ed25519", "sign", "1y")
    status = gpg("--status-fd=1", "--passphrase", "", *options, *generate)
    return status.partition("KEY_CREATED P ")[2].split()[0]


def write_repository(directory, release, key, *, has_program=False):
    site = directory / release
    (packages := site / repository.PACKAGES).mkdir(parents=True)
    (empty := directory / "empty").mkdir(exist_ok=True)
    for target in targets.TARGETS.values():
        file = formats.pack_deb(empty, target, release, packages, compress=False)
        if has_program and target == targets.find_native():
            file.write_bytes(build_package(release))
    repository.write(site, key)
    runtime.normalize_modes(site)
    return site


def publish(host, site):
    hosts.shell(host, "rm -rf /var/www/html/certmesh")
    shutil.move(site, f"/proc/{host.pid}/root/var/www/html/certmesh")


def follow_manual(host, section):
    lines = read_doc_code_blocks(*section)["sh"].replace("sudo ", "")
    return host.run("env", "URL=http://127.0.0.1/certmesh", "sh", "-ec", lines)


def assert_installed(host, release):
    assert hosts.shell(host, "dpkg-query --show --showformat '${Version}' certmesh") == release


def test_apt_installs_and_upgrades_only_what_the_key_has_signed(tmp_path):
    key = make_key()
    with hosts.boot(tmp_path, "trixie") as host:
        hosts.shell(host, PREPARE)
        publish(host, write_repository(tmp_path, "1.0.0-9", key, has_program=True))
        done = follow_manual(host, INSTALL)
        assert done.returncode == 0, done
        assert "Warning:" not in done.stderr
        assert_installed(host, "1.0.0-9")
        hosts.start_primary(host)
        pin = run_json(host, "certmesh", "ca", "show")["pin"]
        show_process = "systemctl show certmesh --property=MainPID"
        process = hosts.shell(host, show_process)

        other_key = make_key()
        publish(host, write_repository(tmp_path, "1.0.0-11", other_key))
        done = follow_manual(host, UPGRADE)
        assert_installed(host, "1.0.0-9")
        assert other_key in done.stderr
        hosts.shell(host, "rm -r /var/lib/apt/lists/*")  # as on a new host
        assert "is not signed" in follow_manual(host, UPGRADE).stderr

        publish(host, write_repository(tmp_path, "1.0.0-10", key, has_program=True))
        assert hosts.shell(host, show_process) == process
        done = follow_manual(host, UPGRADE)
        assert done.returncode == 0, done
        assert_installed(host, "1.0.0-10")
        eventually(
            lambda: run_json(host, "certmesh", "ca", "show").get("state") == "unlocked",
            hosts.WAIT_S,
        )
        assert hosts.shell(host, show_process) != process
        assert run_json(host, "certmesh", "ca", "show")["pin"] == pin


def test_each_architecture_lists_only_its_own_package(tmp_path):
    site = write_repository(tmp_path, "1.0.0-1", make_key())
    for name in ("amd64", "arm64"):
        lines = (site / f"dists/stable/main/binary-{name}/Packages").read_text().splitlines()
        files = [line for line in lines if line.startswith("Filename:")]
        assert files == [f"Filename: packages/certmesh_1.0.0-1_{name}.deb"]


def test_only_the_public_half_of_the_chosen_key_is_published(tmp_path):
    make_key()
    key = make_key()
    site = write_repository(tmp_path, "1.0.0-1", key)
    records = gpg("--with-colons", "--show-keys", site / "certmesh.asc").splitlines()
    assert [record[:3] for record in records] == ["pub", "fpr", "uid"]
    assert key in records[1]


@pytest.mark.parametrize("changed", ["", "SHA256SUMS", "certmesh_1.0.0-1_arm64.deb"])
def test_documented_check_accepts_only_unchanged_downloads(tmp_path, changed):
    site = write_repository(tmp_path, "1.0.0-1", make_key())
    downloads = site / "packages"
    shutil.copy(site / "certmesh.asc", downloads)
    if changed:
        (downloads / changed).write_bytes((downloads / changed).read_bytes() * 2)
    lines = read_doc_code_blocks(*VERIFY)["sh"]
    done = subprocess.run(("sh", "-c", lines), cwd=downloads, check=False)
    assert (done.returncode != 0) == bool(changed)


def refuse_release(out, key, **variables):
    """Return the error of a release that must fail before it builds anything."""
    done = subprocess.run(
        (sys.executable, "-m", "contrib.packages.release", "--out", out),
        cwd=targets.CHECKOUT,
        env={**os.environ, "SIGNING_KEY": key, **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "building" not in done.stderr
    assert done.stderr.splitlines()[-1].startswith("cannot build the release")
    return done.stderr


def test_release_refuses_keys_that_cannot_sign(tmp_path):
    expired = make_key("--faked-system-time=20200101T000000")
    public_only = make_key()
    gpg("--delete-secret-keys", public_only)
    make_key()  # gpg's default, which must not be used instead
    for key in ("", expired, public_only):
        assert "--list-secret-keys" in refuse_release(tmp_path / "out", key)
    assert not (tmp_path / "out").exists()


def test_release_does_not_print_a_private_key_given_as_the_fingerprint(tmp_path):
    private = gpg("--armor", "--export-secret-keys", make_key())
    assert max(private.splitlines(), key=len) not in refuse_release(tmp_path / "out", private)


def test_release_keeps_an_existing_directory(tmp_path):
    (tmp_path / "index.html").write_text("mine")
    assert str(tmp_path) in refuse_release(tmp_path, make_key())
    assert (tmp_path / "index.html").read_text() == "mine"


@pytest.mark.parametrize("missing", ["rpmbuild", "dpkg-scanpackages"])
def test_release_names_a_missing_tool(tmp_path, missing):
    for tool in TOOLS - {missing}:
        Path(tmp_path, tool).symlink_to(shutil.which(tool))
    assert missing in refuse_release(tmp_path / "out", make_key(), PATH=str(tmp_path))
