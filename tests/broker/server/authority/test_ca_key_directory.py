"""The vault (the CA's key directory) under crashes, corruption and unsafe permissions."""

import itertools
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from broker.common.errors import LedgerDamagedError, MeshExistsError, StorageError
from broker.common.runtime.files import fsync_directory
from broker.server.authority.keys import vault as vault_module
from broker.server.authority.keys.vault import (
    StoredCA,
    create_ca_key_directory,
    install_ca_key_directory,
    load_ca_key_directory,
    read_key_slot_secret,
    remove_ca_key_directory,
    write_key_slot_secret,
)
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.key_transfer import collect_ca_keys_for_transfer
from broker.server.rules.pki.seal import (
    SealedKeys,
    decrypt_root_key,
    encrypt_ca_keys_for_standby_storage,
    unlock_ca_keys_with_credential_file,
    unlock_ca_keys_with_passphrase,
)
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.pki.factories import (
    CREDENTIAL,
    NOW,
    PASSPHRASE,
    authority,
    create_test_ca,
    make_encrypted_ca_keys,
    make_seeded_urandom,
)

FILES = {"root.pem", "issuing.pem", "keys.sealed"}


@pytest.fixture
def ca_key_directory(tmp_path: Path) -> Path:
    """The path for a CA key directory that does not exist yet."""
    return tmp_path / "ca"


def _create_test_ca_keys(directory: Path) -> None:
    create_ca_key_directory(directory, authority(), make_encrypted_ca_keys())


def _load_ca_keys(directory: Path) -> StoredCA:
    vault = load_ca_key_directory(directory)
    assert vault is not None
    return vault


def _load_and_get_error_detail(directory: Path) -> str:
    with pytest.raises(LedgerDamagedError) as damaged:
        load_ca_key_directory(directory)
    return damaged.value.detail


def test_created_vault_loads_and_yields_working_issuer(ca_key_directory: Path) -> None:
    _create_test_ca_keys(ca_key_directory)
    vault = _load_ca_keys(ca_key_directory)
    assert (vault.root, vault.issuing) == (authority().root, authority().issuing)
    assert vault.sealed == make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(vault.sealed, PASSPHRASE)
    Issuer.open(root=vault.root, issuing=vault.issuing, issuing_key=opened.issuing_key)


def test_vault_is_private_regardless_of_umask(ca_key_directory: Path) -> None:
    before = os.umask(0)
    try:
        _create_test_ca_keys(ca_key_directory)
    finally:
        os.umask(before)
    assert {path.name for path in ca_key_directory.iterdir()} == FILES
    assert stat.S_IMODE(ca_key_directory.stat().st_mode) == 0o700
    assert stat.S_IMODE((ca_key_directory / "keys.sealed").stat().st_mode) == 0o600


def test_load_vault_returns_none_for_missing_or_empty_directory(ca_key_directory: Path) -> None:
    assert load_ca_key_directory(ca_key_directory) is None
    ca_key_directory.mkdir()
    assert load_ca_key_directory(ca_key_directory) is None
    _create_test_ca_keys(ca_key_directory)
    assert _load_ca_keys(ca_key_directory).root == authority().root


def test_create_vault_does_not_overwrite_existing_vault(ca_key_directory: Path) -> None:
    _create_test_ca_keys(ca_key_directory)
    before = {path.name: path.read_bytes() for path in ca_key_directory.iterdir()}
    with pytest.raises(MeshExistsError):
        create_ca_key_directory(ca_key_directory, create_test_ca(), make_encrypted_ca_keys())
    assert not ca_key_directory.with_name("ca.new").exists()
    assert {path.name: path.read_bytes() for path in ca_key_directory.iterdir()} == before


def test_second_of_two_concurrent_key_directory_creations_fails(
    ca_key_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    def fsync_then_create_competing_directory(path: Path) -> None:
        fsync_directory(path)
        if path.name == "ca.new":
            ca_key_directory.mkdir()
            (ca_key_directory / "root.pem").write_bytes(b"theirs")

    monkeypatch.setattr(vault_module, "fsync_directory", fsync_then_create_competing_directory)
    with pytest.raises(MeshExistsError):
        _create_test_ca_keys(ca_key_directory)
    assert (ca_key_directory / "root.pem").read_bytes() == b"theirs"


def test_create_vault_does_not_overwrite_damaged_vault(ca_key_directory: Path) -> None:
    """An unreadable CA key directory must never be treated as uninitialized."""
    ca_key_directory.mkdir()
    (ca_key_directory / "keys.sealed").write_bytes(b"half")
    with pytest.raises(MeshExistsError):
        _create_test_ca_keys(ca_key_directory)
    assert (ca_key_directory / "keys.sealed").read_bytes() == b"half"


class SimulatedCrash(BaseException):
    """Simulates the process dying at this point."""


STEPS = ["create_and_fsync_file", "fsync_directory", "ensure_private_directory"]


@pytest.mark.parametrize("step", range(6))
def test_crash_during_create_leaves_no_vault_or_complete_vault(
    ca_key_directory: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    with monkeypatch.context() as patch:
        _crash_before_creation_step(patch, step)
        with pytest.raises(SimulatedCrash):
            _create_test_ca_keys(ca_key_directory)
    vault = load_ca_key_directory(ca_key_directory)
    if vault is not None:
        assert vault.sealed == make_encrypted_ca_keys()
        return
    _create_test_ca_keys(ca_key_directory)
    assert _load_ca_keys(ca_key_directory).sealed == make_encrypted_ca_keys()
    assert not ca_key_directory.with_name("ca.new").exists()


def _crash_before_creation_step(patch: pytest.MonkeyPatch, step: int) -> None:
    """Raise `SimulatedCrash` before file operation number `step` of the six in the creation."""
    taken = 0

    def patch_to_crash(name: str) -> None:
        original = getattr(vault_module, name)

        def crash_or_call_original(*args: object) -> object:
            nonlocal taken
            if taken == step:
                raise SimulatedCrash
            taken += 1
            return original(*args)

        patch.setattr(vault_module, name, crash_or_call_original)

    for name in STEPS:
        patch_to_crash(name)


def test_create_vault_fsyncs_files_before_rename_and_parent_after(
    ca_key_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power failure is safe only with this order of fsync and rename calls."""
    order: list[str] = []
    fsync, rename = os.fsync, Path.rename

    def recording_fsync(descriptor: int) -> None:
        order.append("fsync")
        fsync(descriptor)

    def recording_fsync_directory(path: Path) -> None:
        order.append(f"directory {path.name}")
        fsync_directory(path)

    def recording_rename(path: Path, target: Path) -> Path:
        order.append("rename")
        return rename(path, target)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    monkeypatch.setattr(vault_module, "fsync_directory", recording_fsync_directory)
    monkeypatch.setattr(Path, "rename", recording_rename)
    _create_test_ca_keys(ca_key_directory)
    parent = f"directory {ca_key_directory.parent.name}"
    assert [step for step in order if step != "fsync"] == ["directory ca.new", "rename", parent]
    assert order[:3] == ["fsync"] * 3
    assert order.index("directory ca.new") == 3


def test_create_vault_clears_leftover_staging_directory(ca_key_directory: Path) -> None:
    staged = ca_key_directory.with_name("ca.new")
    (staged / "deep").mkdir(parents=True)
    (staged / "root.pem").write_text("half", encoding="ascii")
    _create_test_ca_keys(ca_key_directory)
    assert {path.name for path in ca_key_directory.iterdir()} == FILES
    assert not staged.exists()


def test_full_disk_raises_storage_error_and_leaves_no_vault(
    ca_key_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    def raise_disk_full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(vault_module, "create_and_fsync_file", raise_disk_full)
        with pytest.raises(StorageError, match="No space left"):
            _create_test_ca_keys(ca_key_directory)
    assert load_ca_key_directory(ca_key_directory) is None
    _create_test_ca_keys(ca_key_directory)


@pytest.mark.parametrize("name", sorted(FILES))
def test_missing_vault_file_is_reported_by_path(ca_key_directory: Path, name: str) -> None:
    _create_test_ca_keys(ca_key_directory)
    (ca_key_directory / name).unlink()
    assert str(ca_key_directory / name) in _load_and_get_error_detail(ca_key_directory)


@pytest.mark.parametrize("name", sorted(FILES))
@pytest.mark.parametrize("content", [b"", b"rubbish", b"\xff\xfe", b"\x00" * 200_000])
def test_corrupt_vault_file_is_reported_by_path(
    ca_key_directory: Path, name: str, content: bytes
) -> None:
    _create_test_ca_keys(ca_key_directory)
    (ca_key_directory / name).write_bytes(content)
    assert str(ca_key_directory / name) in _load_and_get_error_detail(ca_key_directory)


@pytest.mark.parametrize("name", ["issuing.pem", "root.pem"])
def test_certificate_from_another_mesh_is_reported_as_damage(
    ca_key_directory: Path, name: str
) -> None:
    _create_test_ca_keys(ca_key_directory)
    other = create_test_ca()
    foreign = other.issuing if name == "issuing.pem" else other.root
    (ca_key_directory / name).write_text(der_to_pem(foreign), encoding="ascii")
    assert "issuing.pem" in _load_and_get_error_detail(ca_key_directory)


@pytest.mark.long
def test_bit_flip_in_sealed_keys_is_detected(ca_key_directory: Path) -> None:
    """Corruption must not look like a wrong passphrase."""
    _create_test_ca_keys(ca_key_directory)
    path = ca_key_directory / "keys.sealed"
    content = path.read_bytes()
    for index in range(len(content)):
        flipped = bytearray(content)
        flipped[index] ^= 1 << (index % 8)
        path.write_bytes(bytes(flipped))
        assert str(path) in _load_and_get_error_detail(ca_key_directory)


@pytest.mark.long
@pytest.mark.parametrize("name", ["root.pem", "issuing.pem"])
def test_bit_flip_in_certificate_is_detected_or_harmless(ca_key_directory: Path, name: str) -> None:
    _create_test_ca_keys(ca_key_directory)
    path, good = ca_key_directory / name, _load_ca_keys(ca_key_directory)
    content = path.read_bytes()
    for index in range(0, len(content), 3):
        flipped = bytearray(content)
        flipped[index] ^= 1 << (index % 8)
        path.write_bytes(bytes(flipped))
        try:
            vault = load_ca_key_directory(ca_key_directory)
        except LedgerDamagedError:
            continue
        assert vault == good


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o660, 0o601])
def test_sealed_keys_accessible_to_others_are_rejected_with_chmod_hint(
    ca_key_directory: Path, mode: int
) -> None:
    _create_test_ca_keys(ca_key_directory)
    path = ca_key_directory / "keys.sealed"
    path.chmod(mode)
    with pytest.raises(LedgerDamagedError, check=has_reason(Reason.FILE_EXPOSED)) as refused:
        load_ca_key_directory(ca_key_directory)
    assert refused.value.hint == f"chmod 600 {path}"
    path.chmod(0o600)
    assert _load_ca_keys(ca_key_directory).root == authority().root


def test_unsupported_sealed_keys_version_is_reported(ca_key_directory: Path) -> None:
    newer = msgspec.structs.replace(make_encrypted_ca_keys(), version=2)
    create_ca_key_directory(ca_key_directory, authority(), newer)
    assert "version 2" in _load_and_get_error_detail(ca_key_directory)


def test_private_keys_are_not_in_vault_files_or_repr(ca_key_directory: Path) -> None:
    """Private keys are stored only in encrypted form."""
    _create_test_ca_keys(ca_key_directory)
    written = b"".join(path.read_bytes() for path in ca_key_directory.iterdir())
    for key in (authority().root_key, authority().issuing_key):
        assert key not in written
        assert repr(key)[2:-1] not in repr(_load_ca_keys(ca_key_directory))
    assert b"PRIVATE KEY" not in written


def test_credential_file_is_private_and_unlocks_vault(
    tmp_path: Path, ca_key_directory: Path
) -> None:
    path = tmp_path / "credentials" / "ca-unlock"
    assert read_key_slot_secret(path) is None
    write_key_slot_secret(path, CREDENTIAL)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    secret = read_key_slot_secret(path)
    assert secret == CREDENTIAL
    _create_test_ca_keys(ca_key_directory)
    opened = unlock_ca_keys_with_credential_file(_load_ca_keys(ca_key_directory).sealed, CREDENTIAL)
    assert opened.issuing_key == authority().issuing_key


def test_credential_accessible_to_others_is_rejected_with_chmod_hint(tmp_path: Path) -> None:
    path = tmp_path / "ca-unlock"
    write_key_slot_secret(path, CREDENTIAL)
    path.chmod(0o640)
    with pytest.raises(LedgerDamagedError, check=has_reason(Reason.FILE_EXPOSED)) as refused:
        read_key_slot_secret(path)
    assert refused.value.hint == f"chmod 600 {path}"


def test_truncated_credential_is_reported_as_damage(tmp_path: Path) -> None:
    path = tmp_path / "ca-unlock"
    write_key_slot_secret(path, CREDENTIAL[:-1])
    with pytest.raises(LedgerDamagedError, match="31 bytes instead of 32"):
        read_key_slot_secret(path)


def _make_sealed_standby_keys(seed: bytes = b"first") -> SealedKeys:
    """Return the test CA's keys, sealed for a standby."""
    opened = unlock_ca_keys_with_passphrase(make_encrypted_ca_keys(), PASSPHRASE)
    root, issuing = authority().root, authority().issuing
    material = collect_ca_keys_for_transfer(
        make_encrypted_ca_keys(), opened, root=root, issuing=issuing
    )
    return encrypt_ca_keys_for_standby_storage(
        material, credential=None, entropy=make_seeded_urandom(seed), now=NOW
    )


OLDER, NEWER = _make_sealed_standby_keys(b"older"), _make_sealed_standby_keys(b"newer")


def _install_standby_keys(directory: Path, sealed: SealedKeys, *, replace: bool = False) -> None:
    install_ca_key_directory(
        directory, authority().root, authority().issuing, sealed, replace=replace
    )


def _list_sibling_file_names(directory: Path) -> set[str]:
    return {path.name for path in directory.parent.iterdir()}


def test_install_vault_stores_usable_standby_keys(ca_key_directory: Path) -> None:
    _install_standby_keys(ca_key_directory, OLDER)
    vault = _load_ca_keys(ca_key_directory)
    assert vault == StoredCA(authority().root, authority().issuing, OLDER)
    opened = unlock_ca_keys_with_passphrase(vault.sealed, PASSPHRASE)
    Issuer.open(root=vault.root, issuing=vault.issuing, issuing_key=opened.issuing_key)
    assert stat.S_IMODE((ca_key_directory / "keys.sealed").stat().st_mode) == 0o600


def test_install_vault_does_not_overwrite_by_default(ca_key_directory: Path) -> None:
    _install_standby_keys(ca_key_directory, OLDER)
    with pytest.raises(MeshExistsError):
        _install_standby_keys(ca_key_directory, NEWER)
    assert _load_ca_keys(ca_key_directory).sealed == OLDER
    assert _list_sibling_file_names(ca_key_directory) == {"ca"}


def test_install_vault_with_replace_overwrites_older_keys(ca_key_directory: Path) -> None:
    _install_standby_keys(ca_key_directory, OLDER, replace=True)
    _install_standby_keys(ca_key_directory, NEWER, replace=True)
    assert _load_ca_keys(ca_key_directory).sealed == NEWER
    assert _list_sibling_file_names(ca_key_directory) == {"ca"}


def test_install_vault_with_replace_keeps_root_key(ca_key_directory: Path) -> None:
    _create_test_ca_keys(ca_key_directory)
    _install_standby_keys(ca_key_directory, NEWER, replace=True)
    vault = _load_ca_keys(ca_key_directory)
    assert (vault.sealed.slots, vault.sealed.issuing_key) == (NEWER.slots, NEWER.issuing_key)
    assert decrypt_root_key(vault.sealed, PASSPHRASE) == authority().root_key


def test_install_vault_never_replaces_root_key_of_different_ca(ca_key_directory: Path) -> None:
    other = create_test_ca()
    create_ca_key_directory(ca_key_directory, other, make_encrypted_ca_keys())
    with pytest.raises(MeshExistsError, match="root key of a different CA"):
        _install_standby_keys(ca_key_directory, NEWER, replace=True)
    assert _load_ca_keys(ca_key_directory).root == other.root


def test_install_vault_does_not_replace_damaged_vault(ca_key_directory: Path) -> None:
    """A damaged CA key directory may contain the only copy of the root key."""
    _create_test_ca_keys(ca_key_directory)
    (ca_key_directory / "keys.sealed").write_bytes(b"half")
    with pytest.raises(LedgerDamagedError):
        _install_standby_keys(ca_key_directory, NEWER, replace=True)
    assert (ca_key_directory / "keys.sealed").read_bytes() == b"half"


def test_remove_vault_also_deletes_leftover_copies(ca_key_directory: Path) -> None:
    _install_standby_keys(ca_key_directory, OLDER)
    for suffix in ("new", "old", "removed"):
        shutil.copytree(ca_key_directory, ca_key_directory.with_name(f"ca.{suffix}"))
    assert remove_ca_key_directory(ca_key_directory) is None
    assert load_ca_key_directory(ca_key_directory) is None
    assert _list_sibling_file_names(ca_key_directory) == set()


def test_remove_vault_does_nothing_if_there_are_no_ca_keys(ca_key_directory: Path) -> None:
    assert remove_ca_key_directory(ca_key_directory) is None
    ca_key_directory.mkdir()
    assert remove_ca_key_directory(ca_key_directory) is None
    assert _list_sibling_file_names(ca_key_directory) == {"ca"}


def test_remove_vault_archives_vault_that_has_root_key(ca_key_directory: Path) -> None:
    _create_test_ca_keys(ca_key_directory)
    archived = remove_ca_key_directory(ca_key_directory)
    assert load_ca_key_directory(ca_key_directory) is None
    assert archived == ca_key_directory.with_name("ca.kept")
    assert decrypt_root_key(_load_ca_keys(archived).sealed, PASSPHRASE) == authority().root_key
    _create_test_ca_keys(ca_key_directory)
    with pytest.raises(StorageError):
        remove_ca_key_directory(ca_key_directory)
    assert _load_ca_keys(archived) == _load_ca_keys(ca_key_directory)


def test_remove_vault_archives_damaged_vault(ca_key_directory: Path) -> None:
    """A damaged CA key directory may contain the only copy of the root key."""
    _install_standby_keys(ca_key_directory, OLDER)
    (ca_key_directory / "keys.sealed").write_bytes(b"half")
    assert remove_ca_key_directory(ca_key_directory) == ca_key_directory.with_name("ca.kept")
    assert load_ca_key_directory(ca_key_directory) is None
    assert (ca_key_directory.with_name("ca.kept") / "keys.sealed").read_bytes() == b"half"


@pytest.mark.parametrize("suffix", ["new", "old", "removed", "kept"])
@pytest.mark.parametrize("content", [b"", b"rubbish"])
def test_leftover_directories_do_not_affect_vault(
    ca_key_directory: Path, suffix: str, content: bytes
) -> None:
    leftover = ca_key_directory.with_name(f"ca.{suffix}")
    leftover.mkdir()
    (leftover / "keys.sealed").write_bytes(content)
    if suffix != "old":
        assert load_ca_key_directory(ca_key_directory) is None
        _install_standby_keys(ca_key_directory, OLDER)
    else:
        leftover.rename(ca_key_directory.with_name("elsewhere"))
        _install_standby_keys(ca_key_directory, OLDER)
        ca_key_directory.with_name("elsewhere").rename(leftover)
    assert _load_ca_keys(ca_key_directory).sealed == OLDER
    _install_standby_keys(ca_key_directory, NEWER, replace=True)
    assert _load_ca_keys(ca_key_directory).sealed == NEWER


def _crash_at_each_step(
    tmp_path: Path, prepare: Callable[[Path], object], act: Callable[[Path], object]
) -> Iterator[Path]:
    """Crash `act` before each of its file operations in turn and yield the resulting directory."""
    for step in itertools.count():
        directory = tmp_path / str(step) / "ca"
        directory.parent.mkdir()
        prepare(directory)
        with pytest.MonkeyPatch.context() as patch:
            _crash_before_operation(patch, step)
            try:
                act(directory)
            except SimulatedCrash:
                pass
            else:
                return
        yield directory


def _crash_before_operation(patch: pytest.MonkeyPatch, step: int) -> None:
    """Raise `SimulatedCrash` before file operation number `step`, or during an `rmtree`."""
    taken = itertools.count()

    def wrap_to_crash(original: Callable[..., object]) -> Callable[..., object]:
        def crash_or_call_original(*args: object) -> object:
            if next(taken) == step:
                raise SimulatedCrash
            return original(*args)

        return crash_or_call_original

    def rmtree_or_crash_partway(path: Path) -> None:
        if path.exists() and next(taken) == step:
            next(path.iterdir()).unlink()
            raise SimulatedCrash
        rmtree(path)

    rmtree = shutil.rmtree
    for name in STEPS:
        patch.setattr(vault_module, name, wrap_to_crash(getattr(vault_module, name)))
    patch.setattr(Path, "rename", wrap_to_crash(Path.rename))
    patch.setattr(shutil, "rmtree", wrap_to_crash(rmtree_or_crash_partway))


def _simulate_interrupted_replacement(directory: Path) -> None:
    """Create the state left by a crash between the two renames that replace the CA keys."""
    _install_standby_keys(directory, NEWER)
    directory.rename(directory.with_name("ca.new"))
    _install_standby_keys(directory.with_name("ca.old"), OLDER)


def _create_keys_with_leftover_directories(directory: Path) -> None:
    """Create a CA key directory with several incomplete leftover directories next to it."""
    _install_standby_keys(directory, OLDER)
    for suffix in ("new", "old", "removed"):
        leftover = directory.with_name(f"ca.{suffix}")
        leftover.mkdir()
        (leftover / "root.pem").write_text("half", encoding="ascii")


PREPARED = pytest.mark.parametrize(
    "prepare",
    [
        lambda path: _install_standby_keys(path, OLDER),
        _simulate_interrupted_replacement,
        _create_keys_with_leftover_directories,
    ],
)


@pytest.mark.long
@PREPARED
def test_crash_during_replacement_leaves_old_or_new_vault(
    tmp_path: Path, prepare: Callable[[Path], object]
) -> None:
    seen = []
    for directory in _crash_at_each_step(
        tmp_path, prepare, lambda path: _install_standby_keys(path, NEWER, replace=True)
    ):
        seen.append(_load_ca_keys(directory).sealed)
        _install_standby_keys(directory, NEWER, replace=True)
        assert _load_ca_keys(directory).sealed == NEWER
        assert _list_sibling_file_names(directory) <= {"ca", "ca.removed"}
    changed = seen.index(NEWER)
    assert set(map(OLDER.__eq__, seen[:changed])) == {True}
    assert set(map(NEWER.__eq__, seen[changed:])) == {True}
    assert len(seen) >= 10


@PREPARED
def test_crash_during_removal_leaves_complete_vault_or_none(
    tmp_path: Path, prepare: Callable[[Path], object]
) -> None:
    gone = []
    for directory in _crash_at_each_step(tmp_path, prepare, remove_ca_key_directory):
        vault = load_ca_key_directory(directory)
        assert vault is None or vault.sealed == OLDER
        gone.append(vault is None)
        remove_ca_key_directory(directory)
        assert load_ca_key_directory(directory) is None
        assert _list_sibling_file_names(directory) == set()
    assert gone == sorted(gone)
    assert any(gone)
    assert not all(gone)


def test_crash_during_replacement_never_loses_root_key(tmp_path: Path) -> None:
    for directory in _crash_at_each_step(
        tmp_path,
        _create_test_ca_keys,
        lambda path: _install_standby_keys(path, NEWER, replace=True),
    ):
        assert decrypt_root_key(_load_ca_keys(directory).sealed, PASSPHRASE) == authority().root_key


def test_create_vault_does_not_overwrite_interrupted_replacement(
    ca_key_directory: Path,
) -> None:
    _simulate_interrupted_replacement(ca_key_directory)
    with pytest.raises(MeshExistsError):
        _create_test_ca_keys(ca_key_directory)
    assert _load_ca_keys(ca_key_directory).sealed == OLDER


def test_leftovers_are_durably_deleted_before_vault_is_renamed(
    ca_key_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure, a stale leftover could be mistaken for the CA key directory."""
    _create_keys_with_leftover_directories(ca_key_directory)
    order: list[str] = []
    rmtree, rename = shutil.rmtree, Path.rename

    def recording_fsync_directory(path: Path) -> None:
        order.append(f"fsync {path.name}")
        fsync_directory(path)

    def recording_rename(path: Path, target: Path) -> Path:
        order.append(f"rename {path.name} {target.name}")
        return rename(path, target)

    def recording_rmtree(path: Path) -> None:
        order.append(f"rmtree {path.name}")
        rmtree(path)

    monkeypatch.setattr(vault_module, "fsync_directory", recording_fsync_directory)
    monkeypatch.setattr(Path, "rename", recording_rename)
    monkeypatch.setattr(shutil, "rmtree", recording_rmtree)
    parent = f"fsync {ca_key_directory.parent.name}"
    _install_standby_keys(ca_key_directory, NEWER, replace=True)
    exchange = ["rmtree ca.old", parent, "rename ca ca.old", "rename ca.new ca", parent]
    assert order == ["rmtree ca.new", "fsync ca.new", *exchange, "rmtree ca.old", parent]
    order.clear()
    remove_ca_key_directory(ca_key_directory)
    removal = ["rename ca ca.removed", parent, "rmtree ca.removed", parent]
    assert order == ["rmtree ca.removed", parent, *removal]
