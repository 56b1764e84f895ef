"""Tests that file system problems get a cause and a remedy instead of an internal error."""

import errno
import os
import pwd
from types import SimpleNamespace

import pytest

from broker.cli.terminal import file_errors
from broker.common.runtime.exit_codes import Exit


def test_up_on_a_read_only_disk_names_the_cause(member_home, certmesh, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    for options in ((), ("--foreground",)):
        result = certmesh("--json", "up", *options)
        assert (result.status, result.body["code"]) == (1, "storage")
        assert "read-only" in result.body["detail"]
    assert not member_home.supervisord.exists()


def test_permission_error_on_another_users_directory_suggests_chown(tmp_path, monkeypatch):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    monkeypatch.setattr(os, "access", lambda *_: False)
    error = file_errors.to_user_error(
        PermissionError(errno.EACCES, "denied", tmp_path / "new" / "file")
    )
    assert f"chown {other} {tmp_path};" in error.hint


def test_chmod_error_on_a_group_writable_volume_suggests_using_a_subdirectory(
    tmp_path, monkeypatch
):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    error = file_errors.to_user_error(PermissionError(errno.EPERM, "chmod", tmp_path))
    assert error.hint.endswith(f"--home {tmp_path}/node")


def test_explain_file_error_returns_none_for_an_unrecognized_errno():
    assert file_errors.to_user_error(OSError(errno.EBADF, "bad descriptor")) is None


def test_permission_error_in_the_sandbox_blames_no_uid_and_covers_the_whole_home(
    tmp_path, monkeypatch
):
    owner, other = os.geteuid(), os.geteuid() + 1
    (tmp_path / "uid_map").write_text(f"{other} {other} 1\n")
    monkeypatch.setattr(file_errors, "UID_MAP", tmp_path / "uid_map", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: other)
    monkeypatch.setattr(os, "access", lambda *_: False)
    denied = PermissionError(errno.EACCES, "denied", tmp_path / "certmesh.toml")
    error = file_errors.to_user_error(denied)
    assert f"chown -R {other} {tmp_path}/;" in error.hint
    assert f"uid {owner}" not in error.detail + error.hint


@pytest.mark.parametrize("is_service", [False, True])
def test_only_the_service_account_is_told_to_take_the_system_home(
    tmp_path, monkeypatch, is_service
):
    other = os.geteuid() + 1
    account = SimpleNamespace(pw_dir=str(tmp_path) if is_service else "/home/ann")
    monkeypatch.setattr(file_errors, "SYSTEM_HOME", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: other)
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(pwd, "getpwuid", lambda _uid: account)
    denied = PermissionError(errno.EACCES, "denied", tmp_path / "certmesh.toml")
    hint = file_errors.to_user_error(denied).hint
    assert ("chown" in hint, "sudo" in hint) == (is_service, not is_service)


@pytest.mark.parametrize("command", ["status", "doctor", "trust status", "trust install --yes"])
def test_user_without_a_node_is_sent_to_the_system_one(tmp_path, monkeypatch, certmesh, command):
    monkeypatch.setattr("broker.cli.context.SYSTEM_HOME", tmp_path)
    monkeypatch.setattr("broker.cli.context.get_default_node_home", lambda _uid: tmp_path / "own")
    monkeypatch.delenv("CERTMESH_HOME", raising=False)
    result = certmesh("--home", "", "--json", *command.split())
    assert result.status == Exit.NO_MESH
    assert "sudo" in result.body["hint"]
