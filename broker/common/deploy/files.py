"""Write, compare and remove the files in a service's directory.

The service's user may control the directory and its parents. Its symlinks are therefore never
followed, and existing files are replaced instead of being written to.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from broker.common.deploy import lineage
from broker.common.deploy.messages import Destination
from broker.common.host import service_files
from broker.common.runtime import unsafe_dirs

KEYSTORE = "keystore.p12"
KEYSTORE_PASSWORD = "keystore.password"
TRUSTSTORE = "truststore.p12"
PARENT_MODE = 0o755


def list_names(destination: Destination) -> tuple[str, ...]:
    """Return the names of the files that each deployment replaces."""
    return (
        *service_files.CERTIFICATE_FILES,
        *service_files.TRUST_FILES,
        *((KEYSTORE,) if destination.pkcs12 else ()),
        *((TRUSTSTORE,) if destination.truststore else ()),
    )


def create_directory(destination: Destination) -> None:
    """Create the missing directories from `destination.created` down. The last gets the owner."""
    if not destination.created:
        return
    directory = Path(destination.directory)
    for path in (*reversed(directory.parents), directory):
        if not path.is_relative_to(destination.created):
            continue
        with _open(path.parent) as parent_fd:
            try:
                os.mkdir(path.name, 0o700, dir_fd=parent_fd)
            except FileExistsError:
                continue
            flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
            descriptor = os.open(path.name, flags, dir_fd=parent_fd)
            try:
                if os.geteuid() == 0:
                    os.fchown(descriptor, 0, 0)  # the command runs with the node's group
                if path == directory:
                    _set_owner_and_mode(descriptor, destination, _get_directory_mode(destination))
                else:
                    os.fchmod(descriptor, PARENT_MODE)
            finally:
                os.close(descriptor)
            os.fsync(parent_fd)


def set_directory_owner(destination: Destination) -> None:
    """Give the existing directory the owner and mode with which it would be created now."""
    with _open(Path(destination.directory)) as descriptor:
        os.fchown(descriptor, os.geteuid(), 0 if os.geteuid() == 0 else os.getegid())
        _set_owner_and_mode(descriptor, destination, _get_directory_mode(destination))


def _get_directory_mode(destination: Destination) -> int:
    return 0o750 if destination.group_readable else 0o700


def write(destination: Destination, files: Mapping[str, bytes]) -> None:
    """Replace the service's files. None is replaced until all new ones are on disk.

    Raises:
        OSError: The directory cannot be written, or this process may not change file ownership.
        LookupError: The owner does not exist.
    """
    create_directory(destination)
    files = {**lineage.build_files(destination, files), **files}
    private_mode = 0o640 if destination.group_readable else 0o600
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    staged = {name: f".{name}.new" for name in files}
    with _open(Path(destination.directory)) as directory_fd:
        try:
            for name, temp_name in staged.items():
                _unlink(temp_name, directory_fd)
                with os.fdopen(os.open(temp_name, flags, 0o600, dir_fd=directory_fd), "wb") as file:
                    mode = 0o644 if name in service_files.TRUST_FILES else private_mode
                    _set_owner_and_mode(file.fileno(), destination, mode)
                    file.write(files[name])
                    file.flush()
                    os.fsync(file.fileno())
            for name, temp_name in staged.items():
                os.rename(temp_name, name, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
        except OSError:
            for temp_name in staged.values():
                with contextlib.suppress(OSError):
                    _unlink(temp_name, directory_fd)
            raise
        os.fsync(directory_fd)


def find_changed(destination: Destination, files: Mapping[str, bytes]) -> list[str]:
    """Return the names of the service's files that are missing or differ from `files`."""
    directory = Path(destination.directory)
    return [
        name
        for name, content in files.items()
        if unsafe_dirs.read_file_in_untrusted_directory(directory, name)
        != content[: unsafe_dirs.UNTRUSTED_BYTES_MAX]
    ]


def has_foreign_ca(destination: Destination, ca_pem: bytes) -> bool:
    """Return whether the directory has a `ca.pem` with none of the certificates in `ca_pem`."""
    try:
        existing = unsafe_dirs.read_file_in_untrusted_directory(
            Path(destination.directory), "ca.pem"
        )
    except FileNotFoundError:
        return False
    return bool(existing) and _split_certificates(ca_pem).isdisjoint(_split_certificates(existing))


def remove(destination: Destination) -> None:
    """Delete the service's files, and the empty directories that were created for it."""
    directory = Path(destination.directory)
    # An earlier `cert add --pkcs12` may have left a keystore in a directory that it created.
    keystore = (KEYSTORE, KEYSTORE_PASSWORD) if destination.pkcs12 or destination.created else ()
    with contextlib.suppress(FileNotFoundError), _open(directory) as directory_fd:
        for name in (*list_names(destination), *keystore, *lineage.list_managed(directory)):
            _unlink(name, directory_fd)
    for path in (directory, *directory.parents):
        if destination.created and path.is_relative_to(destination.created):
            with contextlib.suppress(OSError), _open(path.parent) as parent_fd:
                os.rmdir(path.name, dir_fd=parent_fd)


def _split_certificates(pem: bytes) -> set[bytes]:
    blocks = pem.split(b"-----END CERTIFICATE-----")[:-1]
    return {b"".join(block.rpartition(b"-----")[2].split()) for block in blocks}


def _set_owner_and_mode(descriptor: int, destination: Destination, mode: int) -> None:
    # Group, mode, owner: the wrong group never has access, and a process that has given a file away
    # may lack the capability to change its mode.
    uid, gid = service_files.resolve_user_and_group(destination.user)
    os.fchown(descriptor, -1, gid)
    os.fchmod(descriptor, mode)
    os.fchown(descriptor, uid, gid)


def _unlink(name: str, directory_fd: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name, dir_fd=directory_fd)


@contextlib.contextmanager
def _open(directory: Path) -> Iterator[int]:
    descriptor = unsafe_dirs.open_directory_safely(directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
