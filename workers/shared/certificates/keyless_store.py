"""Stores the versions of a certificate that another program renews, without their keys."""

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import override

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.deploy.source_certificate import list_covered
from workers.shared.certificates import versions
from workers.shared.certificates.store import VERSIONS_MIN, CertificateStore, InstallResult


def compute_chain_id(certificates: Iterable[bytes]) -> str:
    """Identify a chain by its DER certificates."""
    return hashlib.sha256(b"".join(certificates)).hexdigest()[:16]


def read_chain_id(version: versions.LiveCertificate) -> str:
    chain = x509.load_pem_x509_certificates(version.fullchain.read_bytes())
    return compute_chain_id(one.public_bytes(Encoding.DER) for one in chain)


class KeylessStore(CertificateStore):
    """Root keeps a key for each version, so there are no more than a rollback needs."""

    def __init__(self, root: Path, label: str, names: tuple[str, ...]) -> None:
        super().__init__(root, label, VERSIONS_MIN, is_service=True)
        self._cache = versions.CertificateVersionCache(label, has_keys=False)
        self._names = names

    @override
    def version(self, name: str) -> versions.LiveCertificate | None:
        """Load a version with the service's names that it covers. Others may be other servers'."""
        found = super().version(name)
        return found and replace(found, sans=list_covered(self._names, found.sans))

    def install_chain(self, fullchain: bytes) -> InstallResult:
        """Make a chain live that has already been checked against its key and the roots."""
        leaf = x509.load_pem_x509_certificate(fullchain)
        files = {"cert.pem": leaf.public_bytes(Encoding.PEM), "fullchain.pem": fullchain}
        with self._lock_directory():
            live = self.load_live_certificate()
            version = self._write_version(files)
            self._point_live_symlink_at_version(version, live)
            return self._make_install_result(version, leaf, changed=True)

    def list_versions(self) -> list[versions.LiveCertificate]:
        """Return the usable versions, oldest first."""
        usable = filter(None, map(self.version, self.list_version_names()))
        return [version for version in usable if path_checks.is_file(version.fullchain)]

    def list_replaced_chains(self) -> set[str]:
        """Return the `compute_chain_id` of each other stored chain of the live certificate."""
        if (live := self.load_live_certificate()) is None:
            return set()
        same = [one for one in self.list_versions() if one.serial == live.serial]
        return set(map(read_chain_id, same)) - {read_chain_id(live)} if same[1:] else set()

    @override
    def repair_live_version(self, roots: Sequence[x509.Certificate]) -> None:
        """Repair nothing. A damaged version differs from the source, which is then installed."""
