"""`CertificateStore`: the live certificate always matches its key, and keys stay private."""

import signal
import stat
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from broker.cli.commands.leave.cleanup import PRIVATE_KEY_FILES
from broker.common.certfiles.x509_fields import compute_sha256_fingerprint
from broker.common.errors import (
    CSRRejectedError,
    MalformedMessageError,
    NameNotAllowedError,
    NotFoundError,
)
from broker.common.units import UnixSeconds
from broker.server.rules.pki.cross_sign import cross_sign_root
from tests.support.pki.factories import create_test_ca
from tests.support.workers.small_ca import (
    DAY,
    DOMAIN,
    SmallCA,
    certificate_der_to_pem,
    key_matches_certificate,
    now,
)
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.store import CertificateStore, InstallResult

REPOSITORY = Path(__file__).parents[3]
CRASH_SCRIPT = REPOSITORY / "tests/support/workers/certstore_victim.py"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """A CA shared by all tests in this module."""
    return SmallCA()


@pytest.fixture
def certificate_store(tmp_path: Path) -> CertificateStore:
    """An empty store for one host."""
    return CertificateStore(tmp_path / "certs", "nas", keep=3)


def install_new_certificate(store: CertificateStore, ca: SmallCA) -> InstallResult:
    """Install a fresh certificate the ordinary way."""
    leaf = ca.sign_csr(store.prepare_csr(), store.host)
    return store.install(leaf, ca.issuing, ca.root)


def test_fullchain_includes_cross_certificate_but_listener_chain_does_not(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    """A node that missed a rollover must notice that its pinned root no longer matches."""
    old = create_test_ca()
    cross = cross_sign_root(ca.root, old.root, old.root_key, 5)
    leaf = ca.sign_csr(certificate_store.prepare_csr(), certificate_store.host)
    certificate_store.install(leaf, ca.issuing, ca.root, old.root, cross=cross)
    live, link = certificate_store.load_live_certificate(), certificate_store.live_symlink_path
    assert live is not None
    shown = (link / "fullchain.pem").read_text()
    assert shown.endswith(certificate_der_to_pem(cross).decode())
    assert (link / "combined.pem").read_text() == (link / "key.pem").read_text() + shown
    assert (
        live.tls_listener_chain_path.read_text() + certificate_der_to_pem(cross).decode() == shown
    )
    assert live.trusted_root_fingerprints() == (
        compute_sha256_fingerprint(ca.root),
        compute_sha256_fingerprint(old.root),
    )


def test_invalid_cross_certificate_is_left_out_of_chain(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    for cross in (b"no certificate", SmallCA().root):
        leaf = ca.sign_csr(certificate_store.prepare_csr(), certificate_store.host)
        certificate_store.install(leaf, ca.issuing, ca.root, cross=cross)
        live = certificate_store.load_live_certificate()
        assert live is not None
        assert live.tls_listener_chain_path.name == "fullchain.pem"
        assert live.tls_listener_chain_path.read_text().count("BEGIN") == 2


def live_key_matches_certificate(store: CertificateStore) -> bool:
    """Return whether the live key and certificate match, reading the files directly."""
    link = store.live_symlink_path
    return key_matches_certificate(
        (link / "key.pem").read_bytes(), (link / "cert.pem").read_bytes()
    )


def test_installed_certificate_is_live_and_matches_its_key(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    done = install_new_certificate(certificate_store, ca)
    live = certificate_store.load_live_certificate()
    assert live is not None
    assert (live.version, live.serial) == ("v0001", done.serial)
    assert live.sans == (f"nas.{DOMAIN}", "127.0.0.1")
    assert str(certificate_store.live_symlink_path.readlink()) == "v0001"
    assert live_key_matches_certificate(certificate_store)
    assert not certificate_store.pending.exists()


def test_install_writes_chain_fullchain_and_combined_files(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    parts = {
        name: (certificate_store.live_symlink_path / f"{name}.pem").read_text()
        for name in ("cert", "key", "privkey", "chain", "fullchain", "combined")
    }
    assert parts["chain"].endswith(ca.root_pem)
    assert parts["fullchain"].startswith(parts["cert"])
    assert parts["combined"] == parts["key"] + parts["fullchain"]
    assert parts["privkey"] == parts["key"]
    assert parts["fullchain"].count("BEGIN") == 2


def test_cleanup_on_leaving_the_mesh_lists_every_file_with_a_private_key(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    files = certificate_store.live_symlink_path.resolve().iterdir()
    assert {file.name for file in files if b"PRIVATE KEY" in file.read_bytes()} == PRIVATE_KEY_FILES


def test_all_store_files_are_owner_only(certificate_store: CertificateStore, ca: SmallCA) -> None:
    install_new_certificate(certificate_store, ca)
    certificate_store.prepare_csr()
    for path in [
        certificate_store.directory.parent,
        *certificate_store.directory.parent.rglob("*"),
    ]:
        if not path.is_symlink():
            wanted = 0o700 if path.is_dir() else 0o600
            assert stat.S_IMODE(path.stat().st_mode) == wanted, path


def test_installing_same_certificate_again_changes_nothing(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "nas")
    first = certificate_store.install(leaf, ca.issuing, ca.root)
    again = certificate_store.install(leaf, ca.issuing, ca.root)
    assert first.changed
    assert not again.changed
    assert again.version == first.version == "v0001"


def test_repeated_install_still_returns_the_previously_live_version(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "nas")
    assert certificate_store.install(leaf, ca.issuing, ca.root).previous == "v0001"
    assert certificate_store.install(leaf, ca.issuing, ca.root).previous == "v0001"


def test_rollback_makes_previous_version_live(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    first = install_new_certificate(certificate_store, ca)
    second = install_new_certificate(certificate_store, ca)
    assert certificate_store.rollback(second.previous).serial == first.serial
    assert str(certificate_store.live_symlink_path.readlink()) == "v0001"
    assert live_key_matches_certificate(certificate_store)


def test_rolled_back_version_is_never_the_next_rollback_target(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    second = install_new_certificate(certificate_store, ca)
    certificate_store.rollback(second.previous)
    third = install_new_certificate(certificate_store, ca)
    assert (third.version, third.previous) == ("v0003", "v0001")


def test_rollback_to_expired_certificate_is_rejected(tmp_path: Path, ca: SmallCA) -> None:
    clock = [UnixSeconds(int(now().timestamp()))]
    store = CertificateStore(tmp_path, "nas", now=lambda: clock[0])
    leaf = ca.sign_csr(store.prepare_csr(), "nas", lasts=2 * DAY)
    store.install(leaf, ca.issuing, ca.root)
    second = install_new_certificate(store, ca)
    clock[0] = UnixSeconds(clock[0] + int((3 * DAY).total_seconds()))
    with pytest.raises(CSRRejectedError, match="outside its validity period"):
        store.rollback(second.previous)
    assert str(store.live_symlink_path.readlink()) == "v0002"


@pytest.mark.parametrize("version", ["v0009", "", "../../etc", "pending"])
def test_rollback_to_unknown_version_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA, version: str
) -> None:
    install_new_certificate(certificate_store, ca)
    with pytest.raises(NotFoundError):
        certificate_store.rollback(version)


def test_prune_removes_old_versions_but_keeps_live_one(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    install_new_certificate(certificate_store, ca)
    certificate_store.rollback("v0001")
    for _ in range(5):
        install_new_certificate(certificate_store, ca)
        certificate_store.rollback("v0001")
        certificate_store.prune_old_versions()
    names = {
        entry.name for entry in certificate_store.directory.iterdir() if entry.name.startswith("v")
    }
    assert "v0001" in names
    assert len(names) == 4


def test_certificate_for_another_key_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    first = install_new_certificate(certificate_store, ca)
    _, foreign = make_key_and_csr("nas")
    certificate_store.prepare_csr()
    with pytest.raises(CSRRejectedError, match="does not match the pending private key"):
        certificate_store.install(ca.sign_csr(foreign, "nas"), ca.issuing, ca.root)
    live = certificate_store.load_live_certificate()
    assert live is not None
    assert live.serial == first.serial
    assert certificate_store.pending.exists()


def test_certificate_from_another_ca_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    other = SmallCA("evil")
    leaf = other.sign_csr(certificate_store.prepare_csr(), "nas")
    with pytest.raises(CSRRejectedError, match="pinned root"):
        certificate_store.install(leaf, other.issuing, ca.root)
    assert certificate_store.load_live_certificate() is None


def test_issuing_certificate_that_did_not_sign_leaf_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "nas")
    with pytest.raises(CSRRejectedError, match="pinned root"):
        certificate_store.install(leaf, SmallCA().issuing, ca.root)


def test_certificate_for_another_host_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "pi")
    with pytest.raises(CSRRejectedError, match=r"pi, pi\.test\.internal"):
        certificate_store.install(leaf, ca.issuing, ca.root)


@pytest.mark.parametrize(
    ("starts", "lasts", "words"),
    [(-3 * DAY, DAY, "expired"), (timedelta(hours=1), DAY, "not valid for another")],
)
def test_expired_or_not_yet_valid_certificate_is_rejected(
    certificate_store: CertificateStore,
    ca: SmallCA,
    starts: timedelta,
    lasts: timedelta,
    words: str,
) -> None:
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "nas", starts=now() + starts, lasts=lasts)
    with pytest.raises(CSRRejectedError, match=words):
        certificate_store.install(leaf, ca.issuing, ca.root)
    assert certificate_store.load_live_certificate() is None


@pytest.mark.parametrize("raw", [b"", b"\x30\x03\x02\x01\x01", b"-----BEGIN"])
def test_invalid_der_raises_malformed_message_error(
    certificate_store: CertificateStore, ca: SmallCA, raw: bytes
) -> None:
    certificate_store.prepare_csr()
    with pytest.raises(MalformedMessageError):
        certificate_store.install(raw, ca.issuing, ca.root)


def test_install_without_pending_key_is_rejected(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    _, csr = make_key_and_csr("nas")
    with pytest.raises(NotFoundError, match="no pending key"):
        certificate_store.install(ca.sign_csr(csr, "nas"), ca.issuing, ca.root)


def test_prepare_csr_reuses_pending_key_only_within_reuse_period(tmp_path: Path) -> None:
    clock = [UnixSeconds(int(now().timestamp()))]
    store = CertificateStore(tmp_path, "nas", now=lambda: clock[0])
    first = store.prepare_csr(reuse_s=600)
    assert store.prepare_csr(reuse_s=600) == first
    assert store.prepare_csr(("nas.local",), reuse_s=600) != first
    assert store.prepare_csr() != first
    second = store.prepare_csr(reuse_s=600)
    clock[0] = UnixSeconds(clock[0] + 900)  # with slack, since the key file has the real time
    third = store.prepare_csr(reuse_s=600)
    assert third != second
    clock[0] = UnixSeconds(clock[0] - 7200)  # the clock was ahead and is now corrected
    assert store.prepare_csr(reuse_s=600) != third


def test_reinstalling_old_certificate_keeps_newer_pending_key(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    leaf = ca.sign_csr(certificate_store.prepare_csr(), "nas")
    certificate_store.install(leaf, ca.issuing, ca.root)
    newer = certificate_store.prepare_csr()
    certificate_store.install(leaf, ca.issuing, ca.root)
    assert certificate_store.prepare_csr(reuse_s=600) == newer


@pytest.mark.parametrize("length", [8, 70])
def test_pending_csr_for_former_hostname_is_not_reused(tmp_path: Path, length: int) -> None:
    """A renamed host uses one directory under both names."""
    old, new = (f"{letter * (length // 2)}.{letter * (length // 2)}" for letter in "ab")
    waiting = CertificateStore(tmp_path, old).prepare_csr(reuse_s=600)
    (tmp_path / new).symlink_to(old)
    renamed = CertificateStore(tmp_path, new)
    asked = renamed.prepare_csr(reuse_s=600)
    assert asked != waiting
    assert renamed.prepare_csr(reuse_s=600) == asked
    assert CertificateStore(tmp_path, old).prepare_csr(reuse_s=600) not in {asked, waiting}


@pytest.mark.parametrize("host", ["", "a/b", "..", "a\nb", "*.x", "A", "x" * 64, "a." * 127 + "a"])
def test_invalid_hostname_is_rejected(tmp_path: Path, host: str) -> None:
    """A name with a slash could escape the certificate directory."""
    with pytest.raises(NameNotAllowedError):
        CertificateStore(tmp_path, host)


def test_live_returns_none_when_key_and_certificate_do_not_match(
    certificate_store: CertificateStore, ca: SmallCA
) -> None:
    install_new_certificate(certificate_store, ca)
    key, _ = make_key_and_csr("nas")
    (certificate_store.live_symlink_path / "key.pem").write_bytes(key)
    assert certificate_store.load_live_certificate() is None


@pytest.mark.faults
@pytest.mark.parametrize("renewal", [False, True], ids=["first", "renewal"])
def test_kill_at_any_install_step_leaves_matching_key_and_certificate(
    tmp_path: Path, ca: SmallCA, *, renewal: bool
) -> None:
    """Keys must also stay private at every step."""
    deaths: list[str] = []
    while True:
        store = CertificateStore(tmp_path / str(len(deaths)), "nas")
        old = install_new_certificate(store, ca).serial if renewal else None
        leaf = ca.sign_csr(store.prepare_csr(), "nas")
        name = install_with_crash(store, (leaf, ca.issuing, ca.root), len(deaths))
        check_store_after_crash(store, old, leaf, ca)
        if not name:
            break
        deaths.append(name)
    assert {"version named", "live staged", "live swapped", "pending removed"} <= set(deaths)
    assert len(deaths) == (12 if renewal else 10)


def install_with_crash(store: CertificateStore, ders: tuple[bytes, ...], crash_at: int) -> str:
    """Install in a subprocess that dies at step `crash_at`. Return the step name, or ""."""
    result = subprocess.run(
        [sys.executable, CRASH_SCRIPT, store.directory.parent, str(crash_at)],
        input="\n".join(der.hex() for der in ders),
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


def check_store_after_crash(
    store: CertificateStore, old: str | None, leaf: bytes, ca: SmallCA
) -> None:
    """Check the store after a crash, then check that repeating the install succeeds."""
    live = store.load_live_certificate()
    assert (live.serial if live else None) in {old, format(parse_certificate_serial(leaf), "x")}
    if live is not None:
        assert live_key_matches_certificate(store)
    if (live.serial if live else None) == old:
        assert store.pending.exists(), (
            "the pending key was removed before its certificate went live"
        )
    for path in store.directory.rglob("*.pem"):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    store.install(leaf, ca.issuing, ca.root)
    found = store.load_live_certificate()
    assert found is not None
    assert found.serial == format(parse_certificate_serial(leaf), "x")
    assert live_key_matches_certificate(store)
    assert not store.pending.exists()


def parse_certificate_serial(leaf: bytes) -> int:
    """Return the serial number of a DER certificate."""
    return x509.load_der_x509_certificate(leaf).serial_number
