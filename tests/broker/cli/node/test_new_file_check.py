"""Validation of an output path before `init --kit FILE` and other commands create the file."""

import subprocess
from pathlib import Path

import pytest

from broker.cli.user_files import check_new_file_can_be_created
from broker.common.errors import ConflictError


def test_error_for_missing_parent_directory_suggests_a_command_that_creates_it(
    tmp_path: Path,
) -> None:
    kit = tmp_path / "my safe" / "kit.txt"
    with pytest.raises(ConflictError, match="my safe does not exist") as raised:
        check_new_file_can_be_created(str(kit), "kit")
    subprocess.run(["sh", "-c", raised.value.hint.partition(": ")[2]], check=True)
    assert check_new_file_can_be_created(str(kit), "kit") == kit


def test_existing_file_and_non_directory_parent_raise_different_errors(tmp_path: Path) -> None:
    (tmp_path / "kit.txt").touch()
    with pytest.raises(ConflictError, match="already exists"):
        check_new_file_can_be_created(str(tmp_path / "kit.txt"), "kit")
    with pytest.raises(ConflictError, match="not a writable directory"):
        check_new_file_can_be_created(str(tmp_path / "kit.txt" / "kit.txt"), "kit")
