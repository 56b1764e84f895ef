"""Reading and writing user-supplied paths under sudo when the node belongs to another user."""

import os
import pwd
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.cli.commands.backup import diff as backup_diff
from broker.cli.commands.device.output import resolve_output_paths, write_certificate_output_files
from broker.cli.node.privileges import switch_to_home_owner_temporarily
from broker.cli.terminal import user_input
from broker.cli.user_files import (
    copy_if_unreadable_by_node_user,
    expand_user_path,
    open_file_as_invoking_user,
    stage_output_in_data_dir,
    switch_to_user_who_can_create_file,
)
from broker.common.certfiles.output_file import OutputFile
from broker.common.errors import BackupRejectedError, ConflictError, StorageError
from broker.wire.cluster.backup import FILE_MAGIC
from tests.support.cli import sample_views

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
NODE = 12345
ANN = pwd.getpwnam("nobody").pw_uid


@pytest.fixture
def node_home_under_sudo(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A node home with its own user, while the user ann runs `sudo certmesh` on it."""
    os.chown(home, NODE, NODE)
    monkeypatch.setattr("sys.executable", "/bin/sh")
    monkeypatch.setattr("broker.__file__", "/bin/sh")
    monkeypatch.setenv("SUDO_UID", str(ANN))
    with switch_to_home_owner_temporarily(home):
        yield home
    assert os.geteuid() == 0


@pytest.fixture
def private_dirs(home: Path) -> Iterator[dict[str, Path]]:
    """Two private directories, one owned by ann and one by root."""
    locations = {name: home.with_name(f"{home.name}-{name}") for name in ("ann", "root")}
    for name, location in locations.items():
        location.mkdir(mode=0o700)
        (location / "secret").write_text(name)
        (location / "backup").write_bytes(FILE_MAGIC + name.encode())
        (location / "secret").chmod(0o600)
    for path in (locations["ann"], locations["ann"] / "secret"):
        os.chown(path, ANN, -1)
    yield locations
    for location in locations.values():
        for file in location.iterdir():
            file.unlink()
        location.rmdir()


@pytest.mark.parametrize("whose", ["ann", "root"])
def test_input_file_of_sudo_user_or_root_is_readable(
    private_dirs: dict[str, Path], node_home_under_sudo: Path, whose: str
) -> None:
    file = private_dirs[whose] / "secret"
    with open_file_as_invoking_user(file) as opened:
        assert opened.read().decode() == whose
    with copy_if_unreadable_by_node_user(file.with_name("backup")) as copy:
        assert copy.read_bytes() == FILE_MAGIC + whose.encode()
        assert copy.stat().st_uid == NODE
    assert not copy.exists()
    assert os.geteuid() == NODE == node_home_under_sudo.stat().st_uid


def test_drill_finds_the_disk_of_a_backup_in_a_private_directory(
    private_dirs, node_home_under_sudo, monkeypatch
):
    ctx, atlas = Mock(paths=Mock(data=node_home_under_sudo)), Mock(host="atlas")
    ctx.create_api_client().get.return_value = sample_views.status(standbys=())
    monkeypatch.setattr(backup_diff, "load_own_membership", lambda _: atlas)
    for directory in private_dirs.values():
        assert backup_diff.check_other_disks(ctx, directory / "backup", atlas).state == "warn"


@pytest.mark.usefixtures("private_dirs", "node_home_under_sudo")
def test_file_that_is_no_backup_is_rejected_before_it_is_copied(
    private_dirs: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.copyfileobj", lambda *_: pytest.fail("the file was copied"))
    file = private_dirs["ann"] / "secret"
    with pytest.raises(BackupRejectedError), copy_if_unreadable_by_node_user(file):
        pass


def test_output_file_is_owned_by_user_who_can_write_its_directory(
    private_dirs: dict[str, Path], node_home_under_sudo: Path
) -> None:
    for whose, uid in (("ann", ANN), ("root", 0)):
        file = private_dirs[whose] / "made"
        with switch_to_user_who_can_create_file(file):
            file.touch()
        with open_file_as_invoking_user(file) as opened:
            assert os.fstat(opened.fileno()).st_uid == uid
    own = node_home_under_sudo / "made"
    with switch_to_user_who_can_create_file(own):
        own.touch()
    assert own.stat().st_uid == NODE


def test_guest_output_files_are_owned_by_sudo_user(
    private_dirs: dict[str, Path], node_home_under_sudo: Path
) -> None:
    wanted = str(private_dirs["ann"] / "tv.pem")
    locations = resolve_output_paths(wanted, "tv", [".pem"])
    write_certificate_output_files(locations, [OutputFile(".pem", b"key", is_secret=True)])
    assert user_input.read_bytes(wanted, 1024) == b"key"
    assert os.geteuid() == NODE == node_home_under_sudo.stat().st_uid
    os.seteuid(0)
    try:
        assert locations[0].stat().st_uid == ANN
    finally:
        os.seteuid(NODE)


def test_symlink_in_node_home_cannot_reach_root_only_directory(
    private_dirs: dict[str, Path], node_home_under_sudo: Path
) -> None:
    (node_home_under_sudo / "out").symlink_to(private_dirs["root"])
    with pytest.raises(PermissionError):
        open_file_as_invoking_user(node_home_under_sudo / "out" / "secret")
    with (
        pytest.raises(PermissionError),
        switch_to_user_who_can_create_file(node_home_under_sudo / "out" / "made"),
    ):
        (node_home_under_sudo / "out" / "made").touch()


def test_staged_output_is_copied_to_directory_that_node_cannot_write(
    private_dirs: dict[str, Path], node_home_under_sudo: Path
) -> None:
    """Under systemd, the node cannot see home directories or the real /tmp."""
    wanted = private_dirs["ann"] / "home.cmbackup"
    with stage_output_in_data_dir(wanted, node_home_under_sudo, separate_users=False) as location:
        assert location.parent.parent == node_home_under_sudo
        location.write_text("sealed")
    with open_file_as_invoking_user(wanted) as opened:
        assert opened.read() == b"sealed"
        assert os.fstat(opened.fileno()).st_uid == ANN
    assert list(node_home_under_sudo.iterdir()) == []
    with (
        pytest.raises(ConflictError),
        stage_output_in_data_dir(wanted, node_home_under_sudo, separate_users=False),
    ):
        pytest.fail("the existing file should have been rejected")
    with (
        pytest.raises(StorageError),
        stage_output_in_data_dir(
            private_dirs["ann"] / "no" / "x", node_home_under_sudo, separate_users=False
        ) as it,
    ):
        it.write_text("sealed")


def test_tilde_expands_to_sudo_users_home(node_home_under_sudo: Path) -> None:
    """The CLI must expand `~` itself in an option such as `--kit=~/kit.txt`.

    By then HOME belongs to the node's user.
    """
    del node_home_under_sudo
    assert expand_user_path("~/kit.txt") == Path(pwd.getpwuid(ANN).pw_dir, "kit.txt")
