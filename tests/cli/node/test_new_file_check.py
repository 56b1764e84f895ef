"""Validation of an output path before `init --kit FILE` and other commands create the file."""

import subprocess
from pathlib import Path

import pytest

from broker.cli.user_files import check_new_file_can_be_created
from broker.errors import ConflictError


def test_missing_directory_is_named_and_the_hint_creates_it(tmp_path: Path) -> None:
    kit = tmp_path / "my safe" / "kit.txt"
    with pytest.raises(ConflictError, match="my safe does not exist") as raised:
        check_new_file_can_be_created(str(kit), "kit")
    subprocess.run(["sh", "-c", raised.value.hint.partition(": ")[2]], check=True)
    assert check_new_file_can_be_created(str(kit), "kit") == kit


def test_existing_file_and_file_in_place_of_a_directory_are_told_apart(tmp_path: Path) -> None:
    (tmp_path / "kit.txt").touch()
    with pytest.raises(ConflictError, match="already exists"):
        check_new_file_can_be_created(str(tmp_path / "kit.txt"), "kit")
    with pytest.raises(ConflictError, match="not a writable directory"):
        check_new_file_can_be_created(str(tmp_path / "kit.txt" / "kit.txt"), "kit")
