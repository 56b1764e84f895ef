"""`certmesh trust` against trust stores in a temporary directory, never the machine's own.

The real `update-ca-certificates` is used where available, with redirected paths. `certutil` is a
small fake that keeps its database in a directory, except in the tests of nicknames and trust flags.
"""

import hashlib
import os
import pwd
import shutil
import ssl
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.truststore.anchor import compute_pem_fingerprints, get_trust_anchors
from broker.cli.truststore.base import ROOT_VARIABLE
from broker.cli.truststore.nss import find_nss_stores, get_default_xdg_directories
from broker.cli.truststore.system import find_system_trust_store
from broker.cli.user_files import OSUser
from broker.common.errors import PinMismatchError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.node import Membership
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.sample_views import membership
from tests.support.services.third_party_programs import find_program_or_skip_test
from tests.support.workers.tls_server_test_ca import TLSServerTestCA

CERTUTIL = """#!/bin/sh
# certutil VERB -d sql:DIR [-a] [-n NAME] [-t FLAGS]
verb=$1; directory=${3#sql:}; shift 3
while [ $# -gt 0 ]; do
    case $1 in -a) pem=yes;; -n) name=$2; shift;; -t) flags=$2; shift;; esac
    shift
done
test -e "$directory/locked" && { echo "certutil: database is locked" >&2; exit 255; }
case "$verb$name" in
    -L) echo "Certificate Nickname   Trust Attributes"; echo
        for file in "$directory"/*.held; do
            test -e "$file" && echo "$(basename "$file" .held)   C,,"
        done; exit 0;;
    -L*) test "$pem" && exec cat "$directory/$name.held"
        echo "Fingerprint (SHA-256):"
        grep -v ^- "$directory/$name.held" | base64 -d | sha256sum | tr a-f A-F
        echo "SSL Flags: Trusted CA";;
    -A*) cat > "$directory/$name.held"; echo "$flags" > "$directory/$name.flags";;
    -D*) rm "$directory/$name.held";;
esac
"""
REAL_STORES = (Path("/usr/local/share/ca-certificates"), Path("/etc/ssl/certs"))


def compute_pem_fingerprint(pem: str) -> str:
    """Return the SHA-256 of a certificate."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest()


class FakeTrustStoreFileSystem:
    """A fake root file system with a system trust store and two NSS databases."""

    def __init__(self, root: Path, paths: Paths) -> None:
        self.root, self.paths = root, paths
        self.lab = TLSServerTestCA()
        self.pin = compute_pem_fingerprint(self.lab.root_pem)
        self.name = f"certmesh-home-{self.pin[:8]}"
        self.local = root / "usr/local/share/ca-certificates"
        self.file = self.local / f"{self.name}.crt"
        self.bundle = root / "etc/ssl/certs/ca-certificates.crt"
        self.shared = root / "home/.pki/nssdb"
        self.firefox = root / "home/.mozilla/firefox/ab12.default"
        self.write_membership(replace(membership(), pin=self.pin, root_pem=self.lab.root_pem))

    def write_membership(self, member: Membership) -> None:
        """Write this membership file for the node."""
        self.paths.membership.write_bytes(msgspec.json.encode(member))

    def install_browsers(self, bin_directory: Path | None) -> None:
        """Create the NSS databases and, if a directory is given, a fake `certutil` in it."""
        for database in (self.shared, self.firefox):
            database.mkdir(parents=True)
            (database / "cert9.db").touch()
        if bin_directory is not None:
            bin_directory.mkdir()
            tool = bin_directory / "certutil"
            tool.write_text(CERTUTIL)
            tool.chmod(0o755)

    def add_public_root(self) -> str:
        """Add a distribution-provided root to the system store and return its fingerprint."""
        pem = TLSServerTestCA("public").root_pem
        share = self.root / "usr/share/ca-certificates"
        share.mkdir(parents=True)
        (share / "public.crt").write_text(pem)
        (self.root / "etc").mkdir()
        (self.root / "etc/ca-certificates.conf").write_text("public.crt\n")
        return compute_pem_fingerprint(pem)

    @property
    def bundle_fingerprints(self) -> frozenset[str]:
        """The fingerprints in the system CA bundle."""
        return (
            compute_pem_fingerprints(self.bundle.read_text())
            if self.bundle.exists()
            else frozenset()
        )


@pytest.fixture
def fake_trust_stores(
    home: Path, paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> Iterator[FakeTrustStoreFileSystem]:
    """A fake machine without browsers. Asserts afterward that the real stores are unchanged."""
    before = [read_directory_mtimes(directory) for directory in REAL_STORES]
    monkeypatch.setenv(ROOT_VARIABLE, str(home / "machine"))
    monkeypatch.setenv("PATH", f"{home / 'bin'}:/usr/sbin:/usr/bin:/bin")
    yield FakeTrustStoreFileSystem(home / "machine", paths)
    assert [read_directory_mtimes(directory) for directory in REAL_STORES] == before


def read_directory_mtimes(directory: Path) -> list[tuple[str, int]]:
    """Return the name and modification time of each entry in a directory."""
    if not directory.exists():
        return []
    return sorted((entry.name, entry.lstat().st_mtime_ns) for entry in directory.iterdir())


needs_tool = pytest.mark.skipif(
    shutil.which("update-ca-certificates", path="/usr/sbin:/usr/bin") is None,
    reason="update-ca-certificates is not installed",
)


@needs_tool
def test_install_and_uninstall_update_system_store_and_bundle(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    public = fake_trust_stores.add_public_root()
    result = certmesh("trust", "status", "--store", "system", "--json")
    assert (result.status, result.body["stores"][0]["state"]) == (Exit.ATTENTION, "missing")
    result = certmesh("trust", "install", "--store", "system", "--yes", "--json")
    assert (result.status, result.body["stores"][0]["state"]) == (Exit.OK, "installed")
    assert (result.body["pin"], result.body["dry_run"]) == (fake_trust_stores.pin, False)
    assert fake_trust_stores.bundle_fingerprints == {fake_trust_stores.pin, public}
    assert stat.S_IMODE(fake_trust_stores.file.stat().st_mode) == 0o644
    assert certmesh("trust", "status", "--store", "system").status == Exit.OK
    result = certmesh("trust", "uninstall", "--store", "system", "--yes")
    assert result.status == Exit.OK
    assert not fake_trust_stores.file.exists()
    assert fake_trust_stores.bundle_fingerprints == {public}


@needs_tool
def test_uninstall_keeps_other_certificates(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    other = TLSServerTestCA("company").root_pem
    fake_trust_stores.local.mkdir(parents=True)
    (fake_trust_stores.local / "company.crt").write_text(other)
    assert certmesh("trust", "install", "--store", "system", "--yes").status == Exit.OK
    assert fake_trust_stores.bundle_fingerprints == {
        fake_trust_stores.pin,
        compute_pem_fingerprint(other),
    }
    assert certmesh("trust", "uninstall", "--store", "system", "--yes").status == Exit.OK
    assert fake_trust_stores.bundle_fingerprints == {compute_pem_fingerprint(other)}
    assert (fake_trust_stores.local / "company.crt").read_text() == other


@needs_tool
def test_foreign_certificate_with_same_file_name_is_left_unchanged(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    other = TLSServerTestCA("other").root_pem
    fake_trust_stores.local.mkdir(parents=True)
    fake_trust_stores.file.write_text(other)
    for verb in ("install", "uninstall"):
        result = certmesh("trust", verb, "--store", "system", "--yes", "--json")
        assert (result.status, result.body["stores"][0]["state"]) == (Exit.ATTENTION, "foreign")
        assert fake_trust_stores.file.read_text() == other


@needs_tool
def test_install_adds_root_file_that_is_missing_from_bundle(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    fake_trust_stores.local.mkdir(parents=True)
    fake_trust_stores.file.write_text(fake_trust_stores.lab.root_pem)
    result = certmesh("trust", "status", "--store", "system", "--json")
    assert result.body["stores"][0]["state"] == "stale"
    assert certmesh("trust", "install", "--store", "system", "--yes").status == Exit.OK
    assert fake_trust_stores.bundle_fingerprints == {fake_trust_stores.pin}


def test_root_that_does_not_match_pin_is_rejected(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    fake_trust_stores.write_membership(
        replace(membership(), pin=fake_trust_stores.pin, root_pem=TLSServerTestCA("evil").root_pem)
    )
    for verb in ("install", "status", "uninstall"):
        result = certmesh("trust", verb, "--yes", "--json")
        assert (result.status, result.body["code"]) == (Exit.REFUSED, "pin_mismatch")
    assert not fake_trust_stores.root.exists()


def test_root_pem_with_second_certificate_is_rejected(
    fake_trust_stores: FakeTrustStoreFileSystem,
) -> None:
    both = fake_trust_stores.lab.root_pem + TLSServerTestCA("evil").root_pem
    with pytest.raises(PinMismatchError):
        get_trust_anchors(replace(membership(), pin=fake_trust_stores.pin, root_pem=both))


def test_trust_anchors_include_next_root_during_rollover(
    fake_trust_stores: FakeTrustStoreFileSystem,
) -> None:
    following = TLSServerTestCA("next").root_pem
    member = replace(
        membership(),
        pin=fake_trust_stores.pin,
        root_pem=fake_trust_stores.lab.root_pem,
        other_roots=(following,),
    )
    assert [anchor.pin for anchor in get_trust_anchors(member)] == [
        fake_trust_stores.pin,
        compute_pem_fingerprint(following),
    ]


def test_install_without_terminal_requires_yes(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    result = certmesh("trust", "install", "--store", "system", "--no-input")
    assert result.status == Exit.USAGE
    assert "--yes" in result.err
    assert not fake_trust_stores.root.exists()


@needs_tool
def test_install_dry_run_writes_nothing(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    result = certmesh("trust", "install", "--store", "system", "--dry-run")
    assert result.status == Exit.OK
    assert f"would install: {fake_trust_stores.file}" in result.err
    assert not fake_trust_stores.root.exists()


def test_unknown_store_name_is_usage_error(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    assert certmesh("trust", "install", "--store", "system,java", "--yes").status == Exit.USAGE
    assert not fake_trust_stores.root.exists()


def test_root_is_installed_in_every_nss_database_for_tls_only(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path, certmesh: Certmesh
) -> None:
    fake_trust_stores.install_browsers(home / "bin")
    result = certmesh("trust", "install", "--store", "nss", "--yes", "--json")
    assert [line["state"] for line in result.body["stores"]] == ["installed"] * 2
    for database in (fake_trust_stores.shared, fake_trust_stores.firefox):
        assert compute_pem_fingerprints(
            (database / f"{fake_trust_stores.name}.held").read_text()
        ) == {fake_trust_stores.pin}
        assert (database / f"{fake_trust_stores.name}.flags").read_text().strip() == "C,,"
    assert certmesh("trust", "status", "--store", "nss").status == Exit.OK
    assert certmesh("trust", "uninstall", "--store", "nss", "--yes").status == Exit.OK
    assert not list(fake_trust_stores.root.rglob("*.held"))


@pytest.mark.parametrize(
    "directory",
    [
        ".local/share/pki/nssdb",
        ".config/mozilla/firefox/ab12.default",
        "snap/chromium/current/.pki/nssdb",
        "snap/firefox/common/.mozilla/firefox/ab12.default",
        ".var/app/com.google.Chrome/.pki/nssdb",
        ".thunderbird/ab12.default",
    ],
)
def test_nss_databases_in_xdg_snap_and_flatpak_paths_are_found(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path, certmesh: Certmesh, directory: str
) -> None:
    fake_trust_stores.install_browsers(home / "bin")
    shutil.rmtree(fake_trust_stores.root / "home")
    database = fake_trust_stores.root / "home" / directory
    database.mkdir(parents=True)
    (database / "cert9.db").touch()
    result = certmesh("trust", "install", "--store", "nss", "--yes", "--json")
    assert [line["state"] for line in result.body["stores"]] == ["installed"]
    assert (database / f"{fake_trust_stores.name}.held").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_install_under_sudo_uses_invoking_users_nss_databases(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path
) -> None:
    fake_trust_stores.install_browsers(home / "bin")
    entry = pwd.getpwnam("nobody")
    ann = OSUser(entry.pw_uid, entry.pw_gid, (), str(fake_trust_stores.root / "home"))
    home.chmod(0o755)
    for path in (fake_trust_stores.root / "home").rglob("*"):
        os.chown(path, ann.uid, ann.gid)
    (anchor,) = get_trust_anchors(
        replace(membership(), pin=fake_trust_stores.pin, root_pem=fake_trust_stores.lab.root_pem)
    )
    stores = find_nss_stores(get_default_xdg_directories(Path(ann.home), sudo_user=ann))
    assert len(stores) == 2
    for store in stores:
        store.install(anchor)
        assert store.get_anchor_install_status(anchor).state == "installed"
    assert (fake_trust_stores.shared / f"{fake_trust_stores.name}.held").stat().st_uid == ann.uid
    (refused, _) = find_nss_stores(get_default_xdg_directories(Path(ann.home)))
    assert refused.get_anchor_install_status(anchor).detail == "belongs to another user"


def test_trust_install_warns_if_a_browser_has_not_created_its_nss_database_yet(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    """The browser creates its database, without our root, when it first starts."""
    program = fake_trust_stores.root / "usr/bin/chromium"
    program.parent.mkdir(parents=True)
    program.touch()
    result = certmesh("trust", "install", "--store", "nss", "--yes")
    assert result.status == Exit.ATTENTION
    assert "start chromium once" in result.err


FAMILIES = {
    "fedora": (
        "etc/pki/ca-trust/source/anchors",
        "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    ),
    "arch": (
        "etc/ca-certificates/trust-source/anchors",
        "etc/ca-certificates/extracted/tls-ca-bundle.pem",
    ),
    "opensuse-leap": ("etc/pki/trust/anchors", "var/lib/ca-certificates/ca-bundle.pem"),
    "alpine": ("usr/local/share/ca-certificates", "etc/ssl/certs/ca-certificates.crt"),
}
"""For each distribution, the directory for local roots and the generated CA bundle."""
TOOLS = {"fedora": "update-ca-trust", "arch": "update-ca-trust"}
CHROOT = """#!/bin/sh
# chroot ROOT TOOL...: what the tool of the system below ROOT does, by its manual
test -x "$1/usr/bin/$2" && mkdir -p "$(dirname "$1/@BUNDLE@")" && cat "$1/@LOCAL@"/* > "$1/@BUNDLE@"
exit 0
"""


@pytest.mark.parametrize("family", FAMILIES)
def test_system_store_uses_distribution_specific_paths_and_tool(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path, certmesh: Certmesh, family: str
) -> None:
    local, bundle = FAMILIES[family]
    (fake_trust_stores.root / local).mkdir(parents=True)
    (fake_trust_stores.root / "etc/apk").mkdir(parents=True) if family == "alpine" else None
    (fake_trust_stores.root / "etc").mkdir(exist_ok=True)
    like = 'ID_LIKE="suse opensuse"\n' if "suse" in family else ""
    (fake_trust_stores.root / "etc/os-release").write_text(f"NAME=x\nID={family}\n{like}")
    result = certmesh("trust", "install", "--store", "system", "--yes")
    assert result.status == Exit.ATTENTION
    assert "apt" not in result.err
    assert "install ca-certificates" in result.err.replace("apk add", "install").replace(
        "-S", "install"
    )
    tool = fake_trust_stores.root / "usr/bin" / TOOLS.get(family, "update-ca-certificates")
    for program, text in (
        (tool, "#!/bin/sh\n"),
        (home / "bin/chroot", CHROOT.replace("@LOCAL@", local).replace("@BUNDLE@", bundle)),
    ):
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(text)
        program.chmod(0o755)
    result = certmesh("trust", "install", "--store", "system", "--yes", "--json")
    assert (result.status, result.body["stores"][0]["state"]) == (Exit.OK, "installed")
    assert compute_pem_fingerprints((fake_trust_stores.root / bundle).read_text()) == {
        fake_trust_stores.pin
    }
    assert [path.parent for path in (fake_trust_stores.root / local).iterdir()] == [
        fake_trust_stores.root / local
    ]
    assert certmesh("trust", "uninstall", "--store", "system", "--yes").status == Exit.OK


def test_foreign_certificate_with_same_nss_nickname_is_left_unchanged(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path, certmesh: Certmesh
) -> None:
    fake_trust_stores.install_browsers(home / "bin")
    other = TLSServerTestCA("other").root_pem
    (fake_trust_stores.shared / f"{fake_trust_stores.name}.held").write_text(other)
    result = certmesh("trust", "install", "--store", "nss", "--yes", "--json")
    assert result.status == Exit.ATTENTION
    assert [line["state"] for line in result.body["stores"]] == ["foreign", "installed"]
    certmesh("trust", "uninstall", "--store", "nss", "--yes")
    assert (fake_trust_stores.shared / f"{fake_trust_stores.name}.held").read_text() == other


def test_locked_nss_database_is_reported_with_hint(
    fake_trust_stores: FakeTrustStoreFileSystem, home: Path, certmesh: Certmesh
) -> None:
    fake_trust_stores.install_browsers(home / "bin")
    (fake_trust_stores.firefox / "locked").touch()
    result = certmesh("trust", "status", "--store", "nss")
    assert result.status != Exit.OK
    assert "database is locked" in result.err
    assert "close the browser" in result.err


def test_missing_certutil_is_reported_with_package_name(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_trust_stores.install_browsers(None)
    monkeypatch.setattr(
        "broker.cli.truststore.nss.build_executable_search_path", lambda: "/nonexistent"
    )
    monkeypatch.setattr("broker.common.host.distro.get_family", lambda _root: "debian")
    result = certmesh("trust", "status", "--store", "nss")
    assert result.status == Exit.ATTENTION
    assert "apt install libnss3-tools" in result.err
    assert certmesh("trust", "install", "--store", "nss", "--no-input").status == Exit.ATTENTION


def test_nss_status_is_ok_without_browsers(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    result = certmesh("trust", "status", "--store", "nss", "--json")
    assert (result.status, result.body["stores"][0]["state"]) == (Exit.OK, "none")
    assert result.body["pin"] == fake_trust_stores.pin


def test_trust_status_without_mesh_exits_6(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    fake_trust_stores.paths.membership.unlink()
    assert certmesh("trust", "status").status == Exit.NO_MESH


def test_anchor_name_is_sanitized_against_path_traversal(
    fake_trust_stores: FakeTrustStoreFileSystem,
) -> None:
    member = replace(
        membership(),
        mesh_name="../../Éx y",
        pin=fake_trust_stores.pin,
        root_pem=fake_trust_stores.lab.root_pem,
    )
    (anchor,) = get_trust_anchors(member)
    assert "/" not in anchor.name
    assert anchor.name.startswith("certmesh-..-..-")


def test_conftest_redirects_trust_stores_away_from_real_system() -> None:
    root = Path(os.environ[ROOT_VARIABLE])
    assert not root.exists()
    (anchor,) = get_trust_anchors(
        replace(
            membership(),
            pin=compute_pem_fingerprint(pem := TLSServerTestCA().root_pem),
            root_pem=pem,
        )
    )
    finding = find_system_trust_store(root).get_anchor_install_status(anchor)
    assert finding.state in ("missing", "unavailable")
    assert str(root) in finding.place or finding.state == "unavailable"
    assert [
        store.get_anchor_install_status(anchor).state
        for store in find_nss_stores(get_default_xdg_directories(root / "home", root))
    ] == ["none"]


@needs_tool
def test_uninstall_warns_if_root_remains_in_bundle(
    fake_trust_stores: FakeTrustStoreFileSystem, certmesh: Certmesh
) -> None:
    """With no certificates left, `update-ca-certificates` keeps the old bundle."""
    assert certmesh("trust", "install", "--store", "system", "--yes").status == Exit.OK
    result = certmesh("trust", "uninstall", "--store", "system", "--yes")
    assert result.status == Exit.ATTENTION
    assert "update-ca-certificates --fresh" in result.err
    assert not fake_trust_stores.file.exists()


@pytest.mark.long
@pytest.mark.parametrize("store", [pytest.param("system", marks=needs_tool), "nss"])
@pytest.mark.parametrize("url", [(), ("--url", "http://127.0.0.1:9")])
def test_root_is_removed_without_the_ca_or_a_node(fake_trust_stores, home, certmesh, store, url):
    machine = fake_trust_stores
    options = ("--store", store, "--yes", "--json")
    machine.add_public_root()
    machine.install_browsers(home / "bin")
    assert certmesh("trust", "install", *options).status == Exit.OK
    machine.paths.membership.unlink()
    assert f"--pin {machine.pin}" in certmesh("trust", "uninstall", *options).body["hint"]
    similar = machine.pin[:8].ljust(64, "0")
    assert certmesh("trust", "uninstall", "--pin", similar, *options).body["code"] == "not_found"

    result = certmesh("trust", "uninstall", *url, "--pin", machine.pin.upper(), *options)

    assert (result.status, result.body["changed"]) == (Exit.OK, True)
    assert machine.pin not in machine.bundle_fingerprints
    assert not list(machine.root.rglob("*.held"))


@pytest.fixture
def certutil(fake_trust_stores, home):
    """The real tool, on a new Firefox profile."""
    tool = find_program_or_skip_test("certutil")
    (home / "bin").mkdir()
    (home / "bin/certutil").symlink_to(tool)

    def run(*args, pem=""):
        command = [tool, *args, "-d", f"sql:{fake_trust_stores.firefox}"]
        return subprocess.check_output(command, input=pem, text=True)

    fake_trust_stores.firefox.mkdir(parents=True)
    run("-N", "--empty-password")
    return run


@pytest.mark.long
@pytest.mark.parametrize("nickname", ["", "home root - certmesh", "CA: café"])
@pytest.mark.parametrize("other_name", [(), ("company",)], ids=["same subject", "other subject"])
@pytest.mark.parametrize("by_pin", [False, True])
def test_uninstall_ends_trust_in_only_this_root_under_any_nickname(
    fake_trust_stores, certutil, certmesh, nickname, other_name, by_pin
):
    options = ("--store", "nss", "--yes")
    certutil("-A", "-a", "-n", "other", "-t", "C,C,", pem=TLSServerTestCA(*other_name).root_pem)
    if nickname:
        certutil("-A", "-a", "-n", nickname, "-t", ",,", pem=fake_trust_stores.lab.root_pem)
    assert certmesh("trust", "status", *options).status == Exit.ATTENTION
    assert certmesh("trust", "install", *options).status == Exit.OK
    assert "C,," in certutil("-L").split()

    pin = ("--pin", fake_trust_stores.pin) if by_pin else ()
    assert certmesh("trust", "uninstall", *pin, *options).status == Exit.OK

    listing = certutil("-L")
    assert [word for word in listing.split() if word.startswith("C,")] == ["C,C,"]
    assert nickname in listing


@needs_tool
def test_uninstall_with_unused_browser_succeeds_without_advice(fake_trust_stores, certmesh):
    fake_trust_stores.add_public_root()
    (fake_trust_stores.root / "usr/bin").mkdir()
    (fake_trust_stores.root / "usr/bin/chromium").touch()
    certmesh("trust", "install", "--yes")
    result = certmesh("trust", "uninstall", "--yes", "--json")
    assert (result.status, result.body["changed"]) == (Exit.OK, True)
    assert [store["hint"] for store in result.body["stores"]] == ["", ""]


@needs_tool
def test_uninstall_names_the_users_own_copy_of_the_root(fake_trust_stores, certmesh):
    fake_trust_stores.local.mkdir(parents=True)
    (copy := fake_trust_stores.local / "mine.crt").write_text(fake_trust_stores.lab.root_pem)
    certmesh("trust", "install", "--yes")
    result = certmesh("trust", "uninstall", "--yes", "--json")
    assert (result.status, copy.exists()) == (Exit.ATTENTION, True)
    assert str(copy) in result.body["stores"][0]["hint"]
