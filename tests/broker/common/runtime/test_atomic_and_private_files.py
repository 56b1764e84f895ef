"""Atomic file writes and private file permissions."""

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from broker.common.display.wordlist import generate_passphrase, load_wordlist
from broker.common.runtime.files import (
    create_and_fsync_file,
    create_and_fsync_files,
    ensure_private_directory,
    remove_stale_temp_files,
    replace_file_without_fsync,
    write_atomic,
)


def test_write_atomic_replaces_file_without_modifying_old_one(home: Path) -> None:
    """A reader that has the old file open keeps seeing the old content."""
    path = home / "membership.json"
    write_atomic(path, b"old")
    with path.open("rb") as reader:
        write_atomic(path, b"new and longer")
        assert reader.read() == b"old"
    assert path.read_bytes() == b"new and longer"
    assert [entry.name for entry in home.iterdir()] == ["membership.json"]


def test_failed_write_atomic_leaves_no_temp_file(home: Path) -> None:
    path = home / "target"
    path.mkdir()

    with pytest.raises(OSError, match="directory"):
        write_atomic(path, b"new")

    assert [entry.name for entry in home.iterdir()] == ["target"]


def test_temp_file_of_dead_process_is_removed_on_next_write(home: Path) -> None:
    """Without cleanup, every kill during a write would leave a file behind."""
    with subprocess.Popen([sys.executable, "-c", ""]) as dead:
        dead.wait()
    left, under_way = home / f".crl.pem.{dead.pid:x}.0011aaff", home / f".crl.pem.{1:x}.0011aaff"
    for path in (left, under_way, home / ".crl.pem.orig"):
        path.touch()
    write_atomic(home / "ca.pem", b"new")
    names = sorted(path.name for path in home.iterdir())
    assert names == [".crl.pem.1.0011aaff", ".crl.pem.orig", "ca.pem"]
    left.touch()
    remove_stale_temp_files(home)
    assert not left.exists()


def test_write_all_new_fsyncs_each_file_and_the_directory(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda number: flushed.append(file_name_of_descriptor(number)))
    create_and_fsync_files(home, (("key.pem", b"key"), ("cert.pem", b"certificate")))
    assert flushed == ["key.pem", "cert.pem", home.name]
    assert (home / "cert.pem").read_bytes() == b"certificate"
    with pytest.raises(FileExistsError):
        create_and_fsync_files(home, (("chain.pem", b""), ("key.pem", b"another")))
    assert (home / "key.pem").read_bytes() == b"key"


def test_replace_file_does_not_fsync(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: pytest.fail("flushed"))
    replace_file_without_fsync(home / "delivery.json", b"old")
    replace_file_without_fsync(home / "delivery.json", b"new")
    assert [(entry.name, entry.read_bytes()) for entry in home.iterdir()] == [
        ("delivery.json", b"new")
    ]


def file_name_of_descriptor(descriptor: int) -> str:
    return Path(f"/proc/self/fd/{descriptor}").readlink().name


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_file_mode_does_not_depend_on_umask(home: Path, mode: int) -> None:
    for umask in (0o000, 0o077):
        previous = os.umask(umask)
        try:
            write_atomic(home / "file", b"x", mode)
        finally:
            os.umask(previous)
        assert stat.S_IMODE((home / "file").stat().st_mode) == mode


def test_writes_never_follow_existing_symlink(home: Path) -> None:
    victim = home / "victim"
    victim.write_bytes(b"precious")
    (home / "file").symlink_to(victim)

    with pytest.raises(FileExistsError):
        create_and_fsync_file(home / "file", b"x", 0o600)

    write_atomic(home / "file", b"x")
    assert victim.read_bytes() == b"precious"
    assert not (home / "file").is_symlink()


def test_private_directory_sets_mode_0700(home: Path) -> None:
    wide = home / "run"
    wide.mkdir()
    wide.chmod(0o777)

    assert ensure_private_directory(wide) == wide
    assert stat.S_IMODE(wide.stat().st_mode) == 0o700
    assert stat.S_IMODE(ensure_private_directory(home / "a" / "b").stat().st_mode) == 0o700


def test_passphrase_is_six_words_from_eff_long_list() -> None:
    assert len(load_wordlist()) == len(set(load_wordlist())) == 7776
    words = generate_passphrase().split(" ")
    assert len(words) == 6
    assert set(words) <= set(load_wordlist())
    assert generate_passphrase() != generate_passphrase()


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_write_atomic_fsyncs_file_then_renames_then_fsyncs_directory(home: Path) -> None:
    """Without the directory fsync, a power failure can lose the file."""
    program = (
        "from pathlib import Path; from broker.common.runtime.files import write_atomic;"
        f" write_atomic(Path({str(home / 'f')!r}), b'x')"
    )
    trace = home / "trace"
    watched = "trace=fsync,rename,renameat,renameat2"
    subprocess.run(
        ["strace", "-y", "-e", watched, "-o", str(trace), sys.executable, "-c", program],
        check=True,
        timeout=30,
    )
    calls = [line for line in trace.read_text().splitlines() if str(home) in line]
    assert [line.partition("(")[0][:6] for line in calls] == ["fsync", "rename", "fsync"]
    assert ".f." in calls[0]
    assert f"<{home}>" in calls[2]
