"""Tests that parsed certificate versions are cached and that later damage is still detected."""

import os
from pathlib import Path

import pytest

from tests.support.polling import eventually
from tests.support.workers.small_ca import SmallCA
from workers.shared.certificates import versions as pairs
from workers.shared.certificates.store import CertificateStore


@pytest.fixture
def cached_certificate_store(tmp_path: Path) -> CertificateStore:
    """A certificate store with two versions that are already cached."""
    ca, found = SmallCA(), CertificateStore(tmp_path / "certs", "nas")
    for _ in range(2):
        found.install(ca.sign_csr(found.prepare_csr(), found.host), ca.issuing, ca.root)
    assert found.load_live_certificate() is not None
    return found


def test_certificate_version_is_parsed_only_once(
    cached_certificate_store: CertificateStore, monkeypatch: pytest.MonkeyPatch
) -> None:

    def fail_if_called(host: str, directory: Path) -> None:
        raise AssertionError(f"{host}: {directory} was read again")

    monkeypatch.setattr(pairs, "_load_version", fail_if_called)
    live = cached_certificate_store.load_live_certificate()
    assert live is not None
    assert (live.version, cached_certificate_store.get_previous_version_name()) == (
        "v0002",
        "v0001",
    )


@pytest.mark.parametrize("name", ["cert.pem", "key.pem"])
def test_file_corrupted_with_same_size_and_mtime_invalidates_the_cache(
    cached_certificate_store: CertificateStore, name: str
) -> None:
    live = cached_certificate_store.load_live_certificate()
    assert live is not None
    path = live.directory / name
    before = path.stat()

    def corrupt_file_and_check_ctime() -> bool:
        # Timestamps are coarse, so a write in the same tick as the read would go unnoticed.
        path.write_bytes(b"x" * before.st_size)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return path.stat().st_ctime_ns != before.st_ctime_ns

    eventually(corrupt_file_and_check_ctime)
    assert path.stat().st_size == before.st_size
    assert cached_certificate_store.load_live_certificate() is None


def test_version_is_valid_again_after_its_key_is_restored(
    cached_certificate_store: CertificateStore,
) -> None:
    live = cached_certificate_store.load_live_certificate()
    assert live is not None
    right = live.key.read_bytes()
    earlier = (cached_certificate_store.directory / "v0001" / "key.pem").read_bytes()
    live.key.write_bytes(earlier + b"\n")
    assert cached_certificate_store.load_live_certificate() is None
    live.key.write_bytes(right)
    assert cached_certificate_store.load_live_certificate() == live
