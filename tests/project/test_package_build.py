"""The parts of the package build that need no download."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from contrib.packages import elf, formats, licenses, runtime, targets, timestamp, tools, tree
from tests.support.services.third_party_programs import find_program_or_skip_test


def test_both_architectures_lock_the_same_components_by_hash():
    amd64, arm64, notices = map(targets.read_pins, (*targets.TARGETS, "notices"))
    assert {pin.name for pin in amd64} == {pin.name for pin in arm64} > {"python", "libsqlite"}
    assert {pin.name for pin in notices} == licenses.NOTICES.keys()
    assert all(re.fullmatch("[0-9a-f]{64}", pin.sha256) for pin in amd64 + arm64 + notices)


def test_relocation_keeps_the_offsets_in_a_binary():
    old = b"/build" * 10
    moved = runtime.relocate(b"%s/ssl:%s\0next" % (old, old), old, is_binary=True)
    assert moved == b"/usr/lib/certmesh/ssl:/usr/lib/certmesh".ljust(126, b"\0") + b"next"


def test_stripped_program_runs(tmp_path):
    original, program = Path("/bin/echo").read_bytes(), tmp_path / "echo"
    assert program.write_bytes(elf.strip(original)) < len(original)
    program.chmod(0o755)
    assert subprocess.check_output((program, "hello")) == b"hello\n"


@pytest.mark.parametrize(("old", "new"), [("libc.so", "libq.so"), ("GLIBC_2.", "GLIBC_3.")])
def test_binary_that_old_hosts_cannot_load_fails_the_build(tmp_path, old, new):
    (tmp_path / "bin").mkdir()
    binary = Path("/bin/echo").read_bytes().replace(old.encode(), new.encode())
    (tmp_path / "bin/python3").write_bytes(binary)
    with pytest.raises(targets.BuildError, match=new):
        runtime.check_binaries(tmp_path)


def test_cache_keeps_only_complete_entries_and_never_replaces_one(tmp_path, monkeypatch):
    def fail(directory):
        directory.mkdir()
        raise targets.BuildError

    monkeypatch.setenv("TEST_CACHE", str(tmp_path))
    with pytest.raises(targets.BuildError):
        tools.make_cached("part", "one", fail)
    assert not any(map(Path.is_dir, tmp_path.iterdir()))
    first = tools.make_cached("part", "one", Path.mkdir)
    assert tools.make_cached("part", "two", Path.mkdir) != first
    assert tools.make_cached("part", "one", fail) == first


@pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="dpkg-deb is not installed")
def test_debian_package_does_not_depend_on_when_its_files_were_written(tmp_path, monkeypatch):
    monkeypatch.delenv(timestamp.VARIABLE, raising=False)
    source_time, packages = timestamp.find_source_time(), set()
    for offset_s in (-1000, 1000):
        out = tmp_path / str(offset_s)
        tree.put(file := out / "tree/usr/bin/certmesh", b"content")
        os.utime(file, (source_time + offset_s,) * 2)
        deb = formats.pack_deb(out / "tree", targets.TARGETS["amd64"], "1-1", out, compress=True)
        packages.add(deb.read_bytes())
    (package,) = packages
    assert package.split()[2] == b"%d" % source_time  # in the header of the first member


@pytest.mark.parametrize(
    ("pack", "lister", "share", "zsh_dir"),
    [
        (formats.pack_deb, ("dpkg-deb", "-c"), "/usr/share", "vendor-completions"),
        (formats.pack_tar, ("tar", "-tvf"), "certmesh/share", "site-functions"),
    ],
)
def test_package_has_completion_for_each_shell(tmp_path, pack, lister, share, zsh_dir):
    program = find_program_or_skip_test(lister[0])
    tree.put(tmp_path / "tree/usr/bin/certmesh", b"content")
    file = pack(tmp_path / "tree", targets.TARGETS["amd64"], "1-1", tmp_path, compress=False)
    listed = subprocess.check_output([program, *lister[1:], file], text=True)
    assert f"{share}/bash-completion/completions/certmesh\n" in listed
    assert f"{share}/fish/vendor_completions.d/certmesh.fish\n" in listed
    assert f"{share}/zsh/{zsh_dir}/_certmesh\n" in listed


def test_source_date_epoch_replaces_the_time_of_the_commit(monkeypatch):
    monkeypatch.setenv(timestamp.VARIABLE, "1700000000")
    assert timestamp.find_source_time() == 1_700_000_000
    monkeypatch.setenv(timestamp.VARIABLE, "yesterday")
    with pytest.raises(targets.BuildError, match="yesterday"):
        timestamp.find_source_time()
