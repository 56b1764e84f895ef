"""CURVE key pairs on disk: one for the broker and one for a machine's remote workers.

The file stores only the secret key. The public key is derived from it, so the two always match.
Messages and the ledger represent a key as 64 hexadecimal digits; ZeroMQ takes 32 raw bytes.

Invariant: an existing file is either used or rejected, never replaced, because a grant may refer to
its public key.
"""

import contextlib
import os
import re
import stat
from pathlib import Path

import msgspec
import zmq
from zmq.utils import z85

from broker.common.errors import KeyRejectedError
from broker.common.runtime.files import (
    create_and_fsync_file,
    ensure_private_directory,
    fsync_directory,
)
from broker.common.runtime.paths import Paths
from broker.wire.base import RedactedRepr

KEY_BYTES = 32
_GROUP_OR_OTHER_BITS = stat.S_IRWXG | stat.S_IRWXO
_SECRET = re.compile(rb"[0-9a-f]{64}\n?")
_FILE_BYTES_MAX = 128


class CurveKeyPair(RedactedRepr, msgspec.Struct, frozen=True):
    """A CURVE key pair. `public` is 64 hexadecimal digits."""

    public: str
    secret: bytes


def get_curve_key_directory(paths: Paths) -> Path:
    return paths.data / "curve"


def load_server_key_pair(paths: Paths) -> CurveKeyPair:
    """Return the broker's key pair, creating it on first use."""
    return _load_or_create_key_pair(get_curve_key_directory(paths) / "server.key")


def load_worker_key_pair(paths: Paths) -> CurveKeyPair:
    """Return the key pair of this machine's remote renewal workers, creating it on first use."""
    return _load_or_create_key_pair(get_curve_key_directory(paths) / "worker.key")


def get_worker_key_path(paths: Paths) -> Path:
    """Return the path of the remote workers' key. Deleting the file rotates the key."""
    return get_curve_key_directory(paths) / "worker.key"


def generate_key_pair() -> CurveKeyPair:
    _, secret = zmq.curve_keypair()
    return _derive_key_pair_from_secret(z85.decode(secret))


def read_key_pair(path: Path) -> CurveKeyPair:
    """Read a key pair from a file.

    Raises:
        KeyRejectedError: The file is unreadable, is not a key, or has an unsafe mode or owner.
        FileNotFoundError: The file does not exist.
    """
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW
    try:
        descriptor = os.open(path, flags)
        try:
            status = os.fstat(descriptor)
            content = os.read(descriptor, _FILE_BYTES_MAX)
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise KeyRejectedError(
            f"cannot read {path}: {error.strerror}",
            hint="fix the file, or remove it to generate a new key",
        ) from None
    if status.st_mode & _GROUP_OR_OTHER_BITS or status.st_uid not in {0, os.geteuid()}:
        raise KeyRejectedError(
            f"refusing to use {path}: it is accessible to other users or owned by another user",
            hint=f"remove {path} to generate a new key, then grant the new key",
        )
    if not _SECRET.fullmatch(content):
        raise KeyRejectedError(
            f"{path} is damaged: it does not contain a CURVE key",
            hint=f"remove {path} to generate a new key, then grant the new key",
        )
    return _derive_key_pair_from_secret(bytes.fromhex(content.decode()))


def decode_hex_curve_key(key: str) -> bytes:
    """Decode a key from 64 lowercase hexadecimal digits, or raise `ValueError`."""
    raw = bytes.fromhex(key)
    if len(raw) != KEY_BYTES or raw.hex() != key:
        raise ValueError("a CURVE key must be 64 hexadecimal digits")
    return raw


def _load_or_create_key_pair(path: Path) -> CurveKeyPair:
    with contextlib.suppress(FileNotFoundError):
        return read_key_pair(path)
    try:
        ensure_private_directory(path.parent)
        _create_key_file(path)
    except OSError as error:
        raise KeyRejectedError(
            f"cannot store a key in {path}: {error.strerror}",
            hint=f"check that {path.parent} is writable",
        ) from None
    return read_key_pair(path)


def _create_key_file(path: Path) -> None:
    """Create a key file atomically and durably, unless another process creates it first.

    Processes that start together must end up with the same key, so this uses link, not rename.
    """
    staged = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        create_and_fsync_file(staged, generate_key_pair().secret.hex().encode() + b"\n", 0o600)
        with contextlib.suppress(FileExistsError):
            os.link(staged, path)
    finally:
        staged.unlink(missing_ok=True)
    fsync_directory(path.parent)


def _derive_key_pair_from_secret(secret: bytes) -> CurveKeyPair:
    return CurveKeyPair(z85.decode(zmq.curve_public(z85.encode(secret))).hex(), secret)
