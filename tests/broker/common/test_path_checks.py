"""A path that cannot be examined is not taken for one that is missing."""

import errno
import os

import pytest

from broker.common import path_checks
from broker.common.host import openssh, openssh_config

CHECKS = [path_checks.exists, path_checks.is_file, path_checks.is_dir, path_checks.is_symlink]


@pytest.fixture
def private(tmp_path, monkeypatch):
    """A file in a directory that even root may not search."""

    def refuse(real):
        def call(path, *args, **options):
            if "/private/" in str(path):
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return real(path, *args, **options)

        return call

    monkeypatch.setattr(os, "stat", refuse(os.stat))
    monkeypatch.setattr(os, "lstat", refuse(os.lstat))
    return tmp_path / "private/file"


def test_each_kind_of_file_is_recognized(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")
    found = {
        name: [check.__name__ for check in CHECKS if check(tmp_path / name)]
        for name in (".", "file", "link", "loop", "missing", "file/below", "a\0b")
    }
    assert found == {
        ".": ["exists", "is_dir"],
        "file": ["exists", "is_file"],
        "link": ["exists", "is_file", "is_symlink"],
        "loop": ["is_symlink"],
        "missing": [],
        "file/below": [],
        "a\0b": [],
    }


@pytest.mark.parametrize("check", CHECKS)
def test_denied_access_is_an_error(check, private):
    with pytest.raises(PermissionError):
        check(private)


def test_sshd_configuration_in_a_private_directory_is_unknown_and_not_empty(private, monkeypatch):
    monkeypatch.setattr(openssh, "read_file", lambda _file: b"")
    assert openssh_config._read_text(private) is None
