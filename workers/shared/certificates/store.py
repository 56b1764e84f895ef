"""Stores a host's certificates as numbered versions, with a symlink to the live one.

    certs/HOST/v0001/{cert,key,privkey,chain,fullchain,combined}.pem, and optionally door.pem
    certs/HOST/live -> v0001        certs/HOST/previous -> v0001
    certs/HOST/pending/{key.pem,csr.der}

These invariants hold even if the process is killed at any point:

- `live` points to a certificate and its matching key.
- A key file is never readable by other users, not even while it is being written.
- A version directory is complete before it gets its name, and the name is durable before `live`
  changes. The pending key is removed only after that.

A lock on the host's directory serializes changes, so a suspended worker cannot interleave with the
one that replaced it.
"""

import contextlib
import filecmp
import os
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common import path_checks
from broker.common.certfiles.key_types import get_key_type
from broker.common.certfiles.x509_fields import format_serial, get_sans
from broker.common.clock import wall_clock_s
from broker.common.errors import CSRRejectedError, NameNotAllowedError, NotFoundError
from broker.common.runtime import locks, symlink_copies
from broker.common.runtime.files import (
    create_and_fsync_files,
    ensure_private_directory,
    fsync_directory,
    replace_file_without_fsync,
    write_atomic,
)
from broker.common.units import UnixSeconds
from broker.wire.certificates.guests import KeyType
from broker.wire.hostname import consists_of_dns_labels
from workers.shared.certificates import leaf_validation, versions
from workers.shared.certificates.files import build_certificate_pem_files
from workers.shared.certificates.integrity import (
    CertificateFileDamage,
    find_damaged_certificate_files,
)
from workers.shared.certificates.key import build_csr_subject_and_sans, make_key_and_csr

VERSIONS_MIN = 2
"""At least two certificate versions are kept: the live one and the one to roll back to."""

_VERSION = re.compile(r"v([0-9]{4,})")

StepCallback = Callable[[str], None]
"""Called with the name of each durable step before it runs. Tests use it to inject crashes."""


class InstallResult(msgspec.Struct, frozen=True):
    """The result of an installation. `previous` is the version to roll back to, if any."""

    version: str
    serial: str
    previous: str
    changed: bool


class RepairResult(msgspec.Struct, frozen=True):
    """The result of a repair. `version` is the live version, or "" if none is intact."""

    detail: str
    version: str


class CertificateStore:
    """The certificate versions of one host.

    Args:
        root: The parent directory of all host directories.
        host: The host name, used as the directory name.
        keep: The number of versions to keep, at least two.
        key_type: The kind of key to generate.
        is_service: `host` is a service's label, which its certificate need not contain.

    Raises:
        NameNotAllowedError: `host` is not safe to use as a directory name.
    """

    def __init__(
        self,
        root: Path,
        host: str,
        keep: int = 5,
        *,
        key_type: KeyType = "p256",
        is_service: bool = False,
        now: Callable[[], UnixSeconds] = wall_clock_s,
        step: StepCallback = lambda _name: None,
    ) -> None:
        if not consists_of_dns_labels(host):
            raise NameNotAllowedError(f"{host[:64]!r} is not a valid host name")
        self.host = host
        self.directory = root / host
        self.live_symlink_path = self.directory / "live"  # what services are configured with
        self._is_service = is_service
        self._key_type = key_type
        self._root = root
        self._keep = max(keep, VERSIONS_MIN)
        self._now = now
        self._step = step
        self._cache = versions.CertificateVersionCache(host)
        self._intact_stats: tuple[object, ...] = ()

    @property
    def pending(self) -> Path:
        """The directory of the key and CSR that are waiting for a certificate."""
        return self.directory / "pending"

    def load_live_certificate(self) -> versions.LiveCertificate | None:
        """Return the live certificate, or None if there is no usable certificate and key."""
        return self.version(_read_symlink(self.live_symlink_path))

    def version(self, name: str) -> versions.LiveCertificate | None:
        """Load a stored certificate version, such as `v0007`.

        Return None if it is missing or unreadable or its key does not match.
        """
        if _VERSION.fullmatch(name) is None:
            return None
        return self._cache.read(self.directory / name)

    def prepare_csr(self, sans: tuple[str, ...] = (), *, reuse_s: int = 0) -> bytes:
        """Generate a key in the pending directory and return its CSR in DER.

        Args:
            sans: The SANs to request.
            reuse_s: Reuse the pending key and CSR if they are younger than this and have the same
                subject and SANs. A retry can then receive the same certificate.
        """
        with self._lock_directory():
            # Check reuse_s explicitly: the clock has whole-second resolution, so a new key can have
            # a negative age.
            reusable = self._find_reusable_csr(sans, reuse_s) if reuse_s > 0 else None
            return reusable or self._create_pending_key_and_csr(sans)

    def install(
        self, leaf_der: bytes, issuing_der: bytes, *root_ders: bytes, cross: bytes = b""
    ) -> InstallResult:
        """Verify a certificate for the pending key and make it live.

        Installing the same certificate again changes nothing. The chain file gets all roots,
        starting with the certificate's own, because services must trust two during a CA rollover.
        `cross` holds cross-signed certificates that let clients chain to the previous root. It is
        ignored if it does not extend the chain.

        Raises:
            CSRRejectedError: The certificate does not match the pending key or this host, is not
                currently valid, or does not chain to one of the roots. Nothing was changed.
            MalformedMessageError: A certificate cannot be parsed.
            NotFoundError: There is no pending key.
        """
        leaf = leaf_validation.parse_certificate(leaf_der, "new certificate")
        issuing = leaf_validation.parse_certificate(issuing_der, "issuing certificate")
        roots = [leaf_validation.parse_certificate(der, "root certificate") for der in root_ders]
        roots.sort(key=lambda root: not leaf_validation.is_signed_by(issuing, root))
        with self._lock_directory():
            leaf_validation.check_leaf_is_valid_for_host(
                leaf, (issuing, roots[0]), self.host, self._now(), any_name=self._is_service
            )
            live = self.load_live_certificate()
            if live is not None and _has_same_leaf(live, leaf):
                self._remove_pending_key(leaf)
                return self._make_install_result(live.version, leaf, changed=False)
            version = self._find_partly_installed_version(
                leaf
            ) or self._write_new_version_directory(
                leaf, [issuing, *leaf_validation.parse_cross_signed_chain(issuing, cross)], roots
            )
            self._point_live_symlink_at_version(version, live)
            self._remove_pending_key(leaf)
            return self._make_install_result(version, leaf, changed=True)

    def rollback(self, version: str, instead_of: str = "") -> versions.LiveCertificate:
        """Make an earlier version live again and return it.

        Raises:
            NotFoundError: The version is missing, or `instead_of` is no longer the live version.
            CSRRejectedError: The version has expired, so the current one is the better choice.
        """
        with self._lock_directory():
            certificate = self._require_usable_version(version)
            if instead_of and _read_symlink(self.live_symlink_path) != instead_of:
                raise NotFoundError(
                    "a concurrent installation has already replaced this certificate"
                )
            self._point_live_symlink_at_version(version, None)
            return certificate

    def reactivate_rolled_back_version(self, version: str) -> versions.LiveCertificate:
        """Make a rolled-back version live again. Raises the same errors as `rollback`."""
        with self._lock_directory():
            certificate = self._require_usable_version(version)
            live = self.load_live_certificate()
            if live is not None and parse_version_number(live.version) > parse_version_number(
                version
            ):
                raise NotFoundError(
                    "a concurrent installation has already replaced this certificate"
                )
            self._point_live_symlink_at_version(
                version, live if live is not None and live.version != version else None
            )
            return certificate

    def _require_usable_version(self, version: str) -> versions.LiveCertificate:
        certificate = self.version(version)
        if certificate is None:
            raise NotFoundError(f"there is no usable version {version!r} on disk")
        if not certificate.not_before <= self._now() <= certificate.not_after:
            raise CSRRejectedError(
                f"cannot activate version {version}: it is outside its validity period"
            )
        return certificate

    def repair_live_version(self, roots: Sequence[x509.Certificate]) -> RepairResult | None:
        """Repair the live version if it is damaged. Return None if it is intact.

        Damaged files are rebuilt from the others, using `roots` for the chain file. If that is not
        possible, the newest intact version becomes live. A valid version is preferred, but an
        expired one is accepted because its key can still authenticate a renewal. The check is cheap
        if no file has changed.

        Raises:
            OSError: Writing failed, and the damage remains.
        """
        if self._intact_stats == self._stat_live_version_files():
            return None
        if not (os.path.lexists(self.live_symlink_path) or self.list_version_names()):
            return None  # no certificate has been installed yet
        with self._lock_directory():
            was_copied = self._restore_copied_symlinks()
            name = _read_symlink(self.live_symlink_path)
            damage = (
                self._find_damaged_files_in_version(name, roots)
                if name
                else CertificateFileDamage("the live symlink is missing", {})
            )
            if damage is None:
                self._intact_stats = self._stat_live_version_files()
                return RepairResult("the live symlink was a copy", name) if was_copied else None
            intact = (
                name
                if self._rebuild_damaged_files(name, damage)
                else self._find_newest_intact_version(roots)
            )
            if intact and intact != name:
                self._point_live_symlink_at_version(intact, None)
            return RepairResult(damage.detail, intact)

    def _restore_copied_symlinks(self) -> bool:
        """Replace the directories that a copy has made of symlinks. Return whether `live` was one.

        A directory with a certificate that no version has becomes the newest version.
        """
        was_copied = symlink_copies.is_real_directory(self.live_symlink_path)
        for link in (self.directory / "previous", self.live_symlink_path):
            if not symlink_copies.is_real_directory(link):
                continue
            if not (version := self._find_original_version(link)):
                version = self._get_next_version_name()
                link.rename(self.directory / version)
            self._swap_symlink(link, version)
            fsync_directory(self.directory)
        return was_copied

    def _find_original_version(self, copy: Path) -> str:
        """Return the version that has the same certificate as the directory `copy`, or ""."""
        for name in reversed(self.list_version_names()):
            with contextlib.suppress(OSError):
                if filecmp.cmp(
                    copy / "cert.pem", self.directory / name / "cert.pem", shallow=False
                ):
                    return name
        return ""

    def describe_newest_version_damage(self) -> str:
        """Describe any damage to the newest version, or return "" if it is intact."""
        newest = "".join(self.list_version_names()[-1:])
        if not newest or (
            self._intact_stats
            and self._intact_stats
            == (newest, versions.stat_certificate_version_files(f"{self.directory}/{newest}"))
        ):
            return ""
        damage = self._find_damaged_files_in_version(newest, ())
        return damage.detail if damage is not None else ""

    def _find_damaged_files_in_version(
        self, name: str, roots: Sequence[x509.Certificate]
    ) -> CertificateFileDamage | None:
        return find_damaged_certificate_files(self.directory / name, roots)

    def _stat_live_version_files(self) -> tuple[object, ...]:
        name = _read_symlink(self.live_symlink_path)
        return name, versions.stat_certificate_version_files(f"{self.directory}/{name}")

    def _rebuild_damaged_files(self, name: str, damage: CertificateFileDamage) -> bool:
        """Rewrite the damaged files if possible. Return whether the version is now intact."""
        for file, content in damage.replacements.items():
            write_atomic(self.directory / name / file, content)
        return bool(damage.replacements)

    def _find_newest_intact_version(self, roots: Sequence[x509.Certificate]) -> str:
        """Return the newest intact version, preferring one that is currently valid."""
        fallback = ""
        for name in reversed(self.list_version_names()):
            damage = self._find_damaged_files_in_version(name, roots)
            if damage is not None and not self._rebuild_damaged_files(name, damage):
                continue
            certificate = self.version(name)
            if (
                certificate is not None
                and certificate.not_before <= self._now() <= certificate.not_after
            ):
                return name
            fallback = fallback or name
        return fallback

    def get_previous_version_name(self) -> str:
        """Return the previously live version, or "" if there is none to roll back to."""
        version = _read_symlink(self.directory / "previous")
        usable = (
            version != _read_symlink(self.live_symlink_path) and self.version(version) is not None
        )
        return version if usable else ""

    def _make_install_result(
        self, version: str, leaf: x509.Certificate, *, changed: bool
    ) -> InstallResult:
        return InstallResult(
            version,
            format_serial(leaf),
            self.get_previous_version_name(),
            changed,
        )

    def _find_reusable_csr(self, sans: tuple[str, ...], reuse_s: int) -> bytes | None:
        path = self.pending / "csr.der"
        try:
            age_s = self._now() - path.stat().st_mtime
            csr = path.read_bytes()
            parsed = x509.load_der_x509_csr(csr)
            key_matches = (
                leaf_validation.get_spki_der_from_private_key(
                    (self.pending / "key.pem").read_bytes()
                )
                == leaf_validation.get_spki_der(parsed)
                and get_key_type(parsed.public_key()) == self._key_type
            )
        except versions.READ_ERRORS:
            return None
        # The host may have been renamed.
        subject, names = build_csr_subject_and_sans(self.host, sans)
        names_match = parsed.subject == subject and sorted(get_sans(parsed)) == sorted(names)
        # A negative age means that the key was generated while the clock was ahead.
        return csr if key_matches and names_match and abs(age_s) < reuse_s else None

    def _create_pending_key_and_csr(self, sans: tuple[str, ...]) -> bytes:
        key, csr = make_key_and_csr(self.host, sans, self._key_type)
        staged = self._make_staging_dir(".pending")
        # No fsync: if a power failure loses the key, the next attempt generates a new one.
        for name, content in (("key.pem", key), ("csr.der", csr)):
            replace_file_without_fsync(staged / name, content)
        self._remove_directory(self.pending)
        self._step("pending named")
        staged.rename(self.pending)
        return csr

    def _write_new_version_directory(
        self, leaf: x509.Certificate, chain: list[x509.Certificate], roots: list[x509.Certificate]
    ) -> str:
        try:
            key = (self.pending / "key.pem").read_bytes()
        except FileNotFoundError:
            raise NotFoundError(f"{self.host} has no pending key for this certificate") from None
        leaf_validation.check_leaf_matches_private_key(leaf, key)
        return self._write_version(build_certificate_pem_files(key, leaf, chain, roots))

    def _write_version(self, files: dict[str, bytes]) -> str:
        staged = self._make_staging_dir(".version")
        create_and_fsync_files(staged, self._iter_files_and_report_install_steps(files))
        version = self._get_next_version_name()
        self._step("version named")
        staged.rename(self.directory / version)
        fsync_directory(self.directory)
        return version

    def _find_partly_installed_version(self, leaf: x509.Certificate) -> str:
        """Return the version left by an interrupted installation of this certificate, or ""."""
        newest = self.list_version_names()[-1:]
        certificate = self.version(newest[0]) if newest else None
        return (
            certificate.version
            if certificate is not None and _has_same_leaf(certificate, leaf)
            else ""
        )

    def _make_staging_dir(self, name: str) -> Path:
        """Create an empty staging directory, to be renamed once it is complete."""
        staged = self.directory / name
        self._remove_directory(staged)
        return ensure_private_directory(staged)

    def _iter_files_and_report_install_steps(
        self, files: dict[str, bytes]
    ) -> Iterator[tuple[str, bytes]]:
        """Yield each file's name and content, first reporting the step to the `_step` callback."""
        for name, content in files.items():
            self._step(f"version/{name}")
            yield name, content

    def _point_live_symlink_at_version(
        self, version: str, live: versions.LiveCertificate | None
    ) -> None:
        if live is not None:
            self._swap_symlink(self.directory / "previous", live.version)
        self._swap_symlink(self.live_symlink_path, version)
        fsync_directory(self.directory)

    def _swap_symlink(self, link: Path, version: str) -> None:
        staged = self.directory / f".{link.name}"
        for copy in filter(symlink_copies.is_real_directory, (staged, link)):
            original = self.directory / (self._find_original_version(copy) or version)
            symlink_copies.set_aside(copy, original, self.directory)
        staged.unlink(missing_ok=True)
        self._step(f"{link.name} staged")
        staged.symlink_to(version)
        self._step(f"{link.name} swapped")
        staged.replace(link)

    def _remove_pending_key(self, leaf: x509.Certificate) -> None:
        """Remove the pending key if it belongs to `leaf`. Any other pending key is kept."""
        with contextlib.suppress(OSError, ValueError):
            if leaf_validation.get_spki_der_from_private_key(
                (self.pending / "key.pem").read_bytes()
            ) == leaf_validation.get_spki_der(leaf):
                self._step("pending removed")
                self._remove_directory(self.pending)

    def _remove_directory(self, path: Path) -> None:
        if path_checks.exists(path):
            trash = self.directory / ".doomed"
            shutil.rmtree(trash, ignore_errors=True)
            path.rename(trash)
            shutil.rmtree(trash)

    def list_version_names(self) -> list[str]:
        """Return the names of all versions on disk, oldest first, usable or not."""
        try:
            names = os.listdir(self.directory)  # noqa: PTH208 (runs often, and Path is slow)
        except FileNotFoundError, NotADirectoryError:
            return []
        return sorted(filter(_VERSION.fullmatch, names), key=parse_version_number)

    def _get_next_version_name(self) -> str:
        newest = self.list_version_names()[-1:]
        return f"v{parse_version_number(newest[0]) + 1 if newest else 1:04d}"

    def prune_old_versions(self) -> None:
        """Remove the oldest versions, but never the live or the previous one.

        This is separate from `install` because on some disks it takes as long as the fsync.
        """
        with self._lock_directory():
            needed = {
                _read_symlink(self.live_symlink_path),
                _read_symlink(self.directory / "previous"),
            }
            for version in self.list_version_names()[: -self._keep]:
                if version not in needed:
                    self._cache.evict_version(version)
                    self._remove_directory(self.directory / version)

    @contextlib.contextmanager
    def _lock_directory(self) -> Iterator[None]:
        ensure_private_directory(self._root)
        ensure_private_directory(self.directory)
        with locks.lock_directory(self.directory):
            yield


def _has_same_leaf(certificate: versions.LiveCertificate, leaf: x509.Certificate) -> bool:
    pem = certificate.cert.read_bytes()
    return pem == leaf.public_bytes(Encoding.PEM)


def parse_version_number(version: str) -> int:
    """Return the number in a version name, for example 7 for `v0007`."""
    return int(version[1:])


def _read_symlink(link: Path) -> str:
    try:
        return os.readlink(link)  # noqa: PTH115 (building a Path costs more than the call)
    except OSError:
        return ""
