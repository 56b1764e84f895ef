"""Run as root on another user's node, the CLI switches to that user and back."""

import os
import subprocess
from pathlib import Path

import pytest

from broker.cli.context import CLIContext, get_default_node_home
from broker.cli.node.privileges import (
    run_as_root_if_started_as_root,
    switch_to_home_owner_temporarily,
)
from broker.common.errors import SettingsError

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
UID = 12345


@pytest.fixture
def other_users_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A node home owned by another user, who is able to run certmesh."""
    os.chown(home, UID, UID)
    monkeypatch.setattr("sys.executable", "/bin/sh")
    monkeypatch.setattr("broker.__file__", "/bin/sh")
    return home


def test_files_created_after_switching_user_belong_to_node_user(other_users_home: Path) -> None:
    with switch_to_home_owner_temporarily(other_users_home):
        (other_users_home / "made").touch()
        with run_as_root_if_started_as_root() as is_root:
            assert is_root
            assert os.geteuid() == 0
        assert os.getresuid()[:2] == (UID, UID)
    assert (other_users_home / "made").stat().st_uid == UID
    assert os.getresuid() == (0, 0, 0)


def test_symlink_created_by_the_node_owner_cannot_expose_a_root_only_file(
    other_users_home: Path, tmp_path: Path
) -> None:
    secret = tmp_path / "shadow"
    secret.touch(mode=0o600)
    (other_users_home / "certmesh.toml").symlink_to(secret)
    with switch_to_home_owner_temporarily(other_users_home), pytest.raises(PermissionError):
        (other_users_home / "certmesh.toml").read_text()


def test_child_processes_cannot_regain_root(other_users_home: Path) -> None:
    asked = ("grep", "-E", "^(Uid|CapPrm)", "/proc/self/status")
    with switch_to_home_owner_temporarily(other_users_home):
        status = subprocess.run(asked, capture_output=True, text=True, check=True).stdout.split()
    assert status == ["Uid:", *[str(UID)] * 4, "CapPrm:", "0" * 16]


def test_user_switch_fails_early_if_the_node_owner_cannot_run_python(
    other_users_home: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    closed = tmp_path / "python3"
    closed.touch(mode=0o700)
    monkeypatch.setattr("sys.executable", str(closed))
    with (
        pytest.raises(SettingsError, match=str(UID)),
        switch_to_home_owner_temporarily(other_users_home),
    ):
        pytest.fail("the user switch should have failed")
    assert os.geteuid() == 0


def test_operator_is_taken_from_sudo_user_before_switching_users(
    other_users_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "carol")
    session = CLIContext(home_option=str(other_users_home))
    with switch_to_home_owner_temporarily(session.cache_home_dir_and_operator_name()):
        assert session.operator == "carol"


def test_system_wide_node_home_is_default_for_root_and_for_user_who_owns_it(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.cli.context.SYSTEM_HOME", home)
    os.chown(home, UID, UID)
    assert get_default_node_home(0) == home
    assert get_default_node_home(UID) == home
    assert get_default_node_home(UID + 1) != home
