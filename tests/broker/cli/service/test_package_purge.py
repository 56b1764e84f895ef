"""What a purge keeps of the CA. The package's script runs with its paths under a temporary root."""

import os
import re
import stat
import subprocess
from pathlib import Path

import pytest

from broker.wire.cluster.backup import FILE_MAGIC

POSTRM = Path(__file__).parents[4] / "contrib/debian/postrm"
OLD = "backup/certmesh-home-atlas-20270101T080000Z.cmbackup"
NEW = "backup/certmesh-home-atlas-20270102T093000Z.cmbackup"
COPY = "kept-backups/certmesh-20270103T100000Z-81a7da8dce46.cmbackup"
SAVED_NAME = "certmesh-20270102T093000Z.cmbackup"


def make_content(name):
    return FILE_MAGIC + name.encode() + FILE_MAGIC


class Machine:
    def __init__(self, root):
        self.root = root
        self.home = root / "var/lib/certmesh"
        self.saved = root / "var/backups/certmesh"
        self.programs = root / "bin"
        self.programs.mkdir()
        for name in ("systemctl", "deb-systemd-helper"):
            self.stub(name, "true")

    def stub(self, name, script):
        (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.programs / name).chmod(0o755)

    def add(self, *names):
        for name in names:
            (self.home / name).parent.mkdir(parents=True, exist_ok=True)
            (self.home / name).write_bytes(make_content(name))

    def purge(self, limit="unlimited"):
        script = re.sub(r"(?<=[ =])/(var|etc|run)/", rf"{self.root}/\1/", POSTRM.read_text())
        command = ("/bin/sh", "-c", f"ulimit -f {limit}\n{script}", "postrm", "purge")
        environment = {"PATH": f"{self.programs}:{os.defpath}"}
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, timeout=60
        )

    def read_saved(self):
        return [file.read_bytes() for file in self.saved.glob("*")]


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path)
    machine.add("membership.json", "ca/keys.sealed", NEW, OLD)
    return machine


def test_newest_backup_is_kept_until_the_printed_command_deletes_it(machine):
    done = machine.purge()
    assert (done.returncode, machine.home.exists()) == (0, False)
    assert machine.read_saved() == [make_content(NEW)]
    modes = [stat.S_IMODE(p.stat().st_mode) for p in (machine.saved, machine.saved / SAVED_NAME)]
    assert modes == [0o700, 0o600]
    assert "2027-01-02 09:30 UTC" in done.stderr
    assert (machine.purge().stderr, len(machine.read_saved())) == ("", 1)
    subprocess.run(("/bin/sh", "-c", re.search(r"sudo (rm .*)", done.stderr)[1]), check=True)
    assert machine.read_saved() == []


@pytest.mark.parametrize(
    ("added", "removed", "kept"),
    [
        ([COPY], [], COPY),
        (["my files/$(id) today.cmbackup"], [], "my files/$(id) today.cmbackup"),
        ([f"left-20270104/{COPY}"], [], NEW),
        (["backup/two\nlines-20280101T000000Z.cmbackup"], [], NEW),
        ([COPY], ["ca/keys.sealed"], NEW),
        ([COPY], ["ca/keys.sealed", NEW, OLD], None),
        ([], ["ca/keys.sealed", "membership.json"], None),
    ],
    ids=["copy", "own name", "former mesh", "odd name", "lost key", "member", "destroyed"],
)
def test_which_backup_is_kept(machine, added, removed, kept):
    machine.add(*added)
    for name in added:
        os.utime(machine.home / name, (1_900_000_000, 1_900_000_000))
    for name in removed:
        (machine.home / name).unlink()
    done = machine.purge()
    assert (done.returncode, machine.home.exists(), bool(done.stderr)) == (0, False, bool(kept))
    assert machine.read_saved() == ([make_content(kept)] if kept else [])
    assert "$(id)" not in done.stderr


def test_key_holder_without_a_backup_is_told(machine):
    for name in (NEW, OLD):
        (machine.home / name).unlink()
    done = machine.purge()
    assert (done.returncode, "no backup" in done.stderr, machine.saved.exists()) == (0, True, False)


@pytest.mark.parametrize("kind", ["link", "linked directory", "pipe", "truncated"])
def test_newer_entry_that_is_no_whole_file_is_passed_over(machine, kind):
    outside = machine.root / "outside" / Path(COPY).name
    outside.parent.mkdir()
    outside.write_bytes(make_content("outside"))
    entry = machine.home / "backup" / outside.name
    {
        "link": lambda: entry.symlink_to(outside),
        "linked directory": lambda: (machine.home / "kept-backups").symlink_to(outside.parent),
        "pipe": lambda: os.mkfifo(entry),
        "truncated": lambda: entry.write_bytes(make_content(COPY)[:-1]),
    }[kind]()
    assert machine.purge().returncode == 0
    assert (machine.read_saved(), outside.exists()) == ([make_content(NEW)], True)


@pytest.mark.parametrize("swapped", [NEW, "backup"])
def test_link_that_appears_after_the_search_is_not_followed(machine, swapped):
    path = machine.home / swapped
    moved = machine.root / "moved"
    machine.stub("sort", f'/usr/bin/sort "$@"; mv {path} {moved}; ln -s {moved} {path}')
    assert machine.purge().returncode == 0
    assert make_content(NEW) not in machine.read_saved()


def test_nothing_in_the_destination_is_overwritten(machine):
    machine.saved.mkdir(parents=True)
    (machine.saved / SAVED_NAME).write_bytes(b"earlier")
    (machine.saved / SAVED_NAME.replace("Z", "Z-2")).symlink_to(machine.root / "target")
    assert machine.purge().returncode == 0
    assert (machine.saved / SAVED_NAME).read_bytes() == b"earlier"
    assert (machine.saved / SAVED_NAME.replace("Z", "Z-3")).read_bytes() == make_content(NEW)
    assert not (machine.root / "target").exists()


@pytest.mark.parametrize("obstacle", ["full", "link", "file"])
def test_nothing_is_deleted_until_the_backup_can_be_kept(machine, obstacle):
    machine.saved.parent.mkdir()
    if obstacle == "link":
        machine.saved.symlink_to(machine.saved.parent)
    elif obstacle == "file":
        machine.saved.touch()
    assert machine.purge("0" if obstacle == "full" else "unlimited").returncode == 1
    assert (machine.home / NEW).exists()
    assert not list(machine.saved.parent.rglob("*.cmbackup"))
    if obstacle != "full":
        machine.saved.unlink()
    assert (machine.purge().returncode, machine.read_saved()) == (0, [make_content(NEW)])


@pytest.mark.skipif(os.geteuid() != 0, reason="a directory of another user needs root")
def test_backup_belongs_to_the_owner_of_an_existing_directory(machine):
    machine.saved.mkdir(parents=True)
    os.chown(machine.saved, 4242, 4242)
    assert machine.purge().returncode == 0
    status = (machine.saved / SAVED_NAME).stat()
    assert (status.st_uid, stat.S_IMODE(status.st_mode)) == (4242, 0o600)
