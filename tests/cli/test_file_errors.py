"""Tests that file system problems get a cause and a remedy instead of an internal error."""

import errno
import os
from types import SimpleNamespace

from broker.cli.terminal.file_errors import explain_file_error


def test_up_on_a_read_only_disk_names_the_cause(member_home, certmesh, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    for options in ((), ("--foreground",)):
        result = certmesh("--json", "up", *options)
        assert (result.status, result.body["code"]) == (1, "storage")
        assert "read-only" in result.body["detail"]
    assert not member_home.supervisord.exists()


def test_directory_of_another_user_gets_a_chown_command(tmp_path, monkeypatch):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    monkeypatch.setattr(os, "access", lambda *_: False)
    error = explain_file_error(PermissionError(errno.EACCES, "denied", tmp_path / "new" / "file"))
    assert f"chown {other} {tmp_path};" in error.hint


def test_volume_that_is_writable_through_its_group_gets_a_subdirectory(tmp_path, monkeypatch):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    error = explain_file_error(PermissionError(errno.EPERM, "chmod", tmp_path))
    assert error.hint.endswith(f"--home {tmp_path}/node")


def test_unexpected_os_error_is_not_explained():
    assert explain_file_error(OSError(errno.EBADF, "bad descriptor")) is None
