"""Creating, reading and protecting ZeroMQ CURVE key files."""

import os
import threading
from pathlib import Path

import pytest
import zmq
from zmq.utils import z85

from broker.common.errors import KeyRejectedError
from broker.common.runtime.paths import Paths
from broker.common.runtime.zmq_curve_keys import (
    decode_hex_curve_key,
    generate_key_pair,
    get_curve_key_directory,
    get_worker_key_path,
    load_server_key_pair,
    load_worker_key_pair,
    read_key_pair,
)


def test_key_is_created_once_with_owner_only_permissions(paths: Paths) -> None:
    first = load_worker_key_pair(paths)
    assert load_worker_key_pair(paths) == first
    file = get_worker_key_path(paths)
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.parent.stat().st_mode & 0o777 == 0o700
    assert [path.name for path in get_curve_key_directory(paths).iterdir()] == ["worker.key"]
    assert load_server_key_pair(paths) != first


def test_public_key_matches_secret_in_hex_and_binary_form() -> None:
    pair = generate_key_pair()
    assert len(pair.secret) == 32
    public = zmq.curve_public(z85.encode(pair.secret))
    assert z85.decode(public).hex() == pair.public
    assert decode_hex_curve_key(pair.public) == z85.decode(public)


@pytest.mark.parametrize("text", ["", "ab", "AB" * 32, "0x" + "a" * 62, "a" * 63, " " * 64])
def test_decode_key_accepts_only_64_lowercase_hex_digits(text: str) -> None:
    """Remote worker grants compare keys as text, so each key must have one encoding."""
    with pytest.raises(ValueError, match=r"."):
        decode_hex_curve_key(text)


def test_key_pair_repr_hides_secret(paths: Paths) -> None:
    pair = load_worker_key_pair(paths)
    assert pair.secret.hex() not in repr(pair)
    assert repr(pair.secret) not in repr(pair)


def test_concurrent_first_loads_get_the_same_key(paths: Paths) -> None:
    public_keys: list[str] = []
    barrier = threading.Barrier(8)

    def load_key_after_barrier() -> None:
        barrier.wait()
        public_keys.append(load_worker_key_pair(paths).public)

    threads = [threading.Thread(target=load_key_after_barrier) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(public_keys) == 8
    assert len(set(public_keys)) == 1
    assert [path.name for path in get_curve_key_directory(paths).iterdir()] == ["worker.key"]


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o660])
def test_key_file_readable_by_others_is_rejected_and_kept(paths: Paths, mode: int) -> None:
    load_worker_key_pair(paths)
    file = get_worker_key_path(paths)
    before = file.read_bytes()
    file.chmod(mode)
    with pytest.raises(KeyRejectedError) as raised:
        load_worker_key_pair(paths)
    assert f"remove {file}" in raised.value.hint
    assert file.read_bytes() == before


@pytest.mark.parametrize("content", [b"", b"x" * 64, b"ab" * 31, b"ab" * 33, b"ab" * 32 + b"\n\n"])
def test_damaged_key_file_is_rejected_and_not_replaced(paths: Paths, content: bytes) -> None:
    """The CA would reject a silently generated new key, with no clue to the cause."""
    load_worker_key_pair(paths)
    file = get_worker_key_path(paths)
    file.write_bytes(content)
    with pytest.raises(KeyRejectedError, match="damaged") as raised:
        load_worker_key_pair(paths)
    assert content.decode() not in raised.value.detail or not content
    assert file.read_bytes() == content


def test_symlink_or_directory_at_key_path_is_rejected(paths: Paths, home: Path) -> None:
    elsewhere = home / "elsewhere"
    elsewhere.write_bytes(generate_key_pair().secret.hex().encode())
    elsewhere.chmod(0o600)
    directory = get_curve_key_directory(paths)
    directory.mkdir(mode=0o700)
    get_worker_key_path(paths).symlink_to(elsewhere)
    with pytest.raises(KeyRejectedError):
        load_worker_key_pair(paths)
    (directory / "server.key").mkdir(mode=0o700)
    with pytest.raises(KeyRejectedError):
        load_server_key_pair(paths)


def test_removing_key_file_generates_new_key(paths: Paths) -> None:
    first = load_worker_key_pair(paths)
    get_worker_key_path(paths).unlink()
    assert load_worker_key_pair(paths).public != first.public


def test_read_key_pair_does_not_create_missing_file(paths: Paths) -> None:
    with pytest.raises(FileNotFoundError):
        read_key_pair(get_worker_key_path(paths))


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_key_file_owned_by_another_user_is_rejected(paths: Paths) -> None:
    load_worker_key_pair(paths)
    os.chown(get_worker_key_path(paths), 12345, 12345)
    with pytest.raises(KeyRejectedError):
        load_worker_key_pair(paths)


def test_rejected_key_file_leaks_no_descriptor(home: Path) -> None:
    """The broker retries every second, and libzmq aborts when descriptors run out."""
    path = home / "server.key"
    path.mkdir(mode=0o700)
    before = set(Path("/proc/self/fd").iterdir())
    for _ in range(3):
        with pytest.raises(KeyRejectedError):
            read_key_pair(path)
    assert set(Path("/proc/self/fd").iterdir()) == before
