"""Permissions in directories shared by a node's service users, and in all other directories."""

import stat
from pathlib import Path

import pytest

from broker.common.runtime.files import (
    SHARED_DIRECTORY_MODE,
    create_and_fsync_file,
    ensure_private_directory,
    is_group_shared_directory,
    write_atomic,
    write_atomic_keep_group_read,
)


@pytest.fixture
def shared_directory(tmp_path: Path) -> Path:
    """A shared directory, as `certmesh up` creates it for multiple service users."""
    directory = tmp_path / "shared"
    directory.mkdir()
    directory.chmod(SHARED_DIRECTORY_MODE)
    return directory


def _get_file_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_files_in_shared_directory_are_group_readable(shared_directory: Path) -> None:
    """The gateway must read the key that the renewal worker installs."""
    create_and_fsync_file(shared_directory / "key.pem", b"key")
    write_atomic(shared_directory / "other", b"x")
    inner = ensure_private_directory(shared_directory / "v0001")
    create_and_fsync_file(inner / "key.pem", b"key")
    assert [
        _get_file_mode(shared_directory / name) for name in ("key.pem", "other", "v0001/key.pem")
    ] == [0o640] * 3
    assert _get_file_mode(inner) == SHARED_DIRECTORY_MODE


def test_private_directory_function_leaves_the_mode_of_a_shared_directory_unchanged(
    shared_directory: Path,
) -> None:
    ensure_private_directory(shared_directory)
    assert _get_file_mode(shared_directory) == SHARED_DIRECTORY_MODE


@pytest.mark.parametrize("mode", [0o700, 0o755, 0o2755, 0o1777, 0o2750])
def test_files_in_non_shared_directory_stay_private(tmp_path: Path, mode: int) -> None:
    """An ordinary setgid directory must not make keys group-readable."""
    directory = tmp_path / "place"
    directory.mkdir()
    directory.chmod(mode)
    create_and_fsync_file(directory / "key.pem", b"key")
    inner = ensure_private_directory(directory / "v0001")
    assert not is_group_shared_directory(directory)
    assert _get_file_mode(directory / "key.pem") == 0o600
    assert _get_file_mode(inner) == 0o700
    assert _get_file_mode(ensure_private_directory(directory)) == 0o700


def test_atomic_write_drops_group_access_unless_the_group_readable_variant_is_used(
    tmp_path: Path,
) -> None:
    """Settings and membership files keep group access; other files become private."""
    for write, wanted in ((write_atomic_keep_group_read, 0o640), (write_atomic, 0o600)):
        path = tmp_path / write.__name__
        path.write_bytes(b"before")
        path.chmod(0o646)
        write(path, b"after")
        assert (_get_file_mode(path), path.read_bytes()) == (wanted, b"after")
    write_atomic_keep_group_read(tmp_path / "new", b"x")
    assert _get_file_mode(tmp_path / "new") == 0o600
