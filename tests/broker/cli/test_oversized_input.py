"""The CLI rejects oversized input and unusable settings with an error that names the cause."""

import os
from pathlib import Path

import pytest

from broker.common.errors import BackupRejectedError
from broker.common.runtime.exit_codes import Exit
from broker.server.cluster.backup.file import read_signed_trailer
from tests.support.cli.cli_runner import Certmesh


@pytest.mark.parametrize("command", ["config validate", "config show", "status", "up"])
def test_huge_settings_file_is_refused(certmesh: Certmesh, home: Path, command: str) -> None:
    (home / "certmesh.toml").touch(0o600)
    os.truncate(home / "certmesh.toml", 2 << 20)
    result = certmesh(*command.split())
    assert result.status != Exit.OK
    assert "at most 1 MiB" in result.err


def test_reading_dev_zero_as_a_backup_is_rejected() -> None:
    with pytest.raises(BackupRejectedError):
        read_signed_trailer(Path("/dev/zero"))


@pytest.mark.parametrize(
    ("typed", "cause"),
    [(b"1\n" * 100_000, "no invite in the first 500 lines"), (b"a" * (5 << 20), "than 4 MiB")],
    ids=["lines", "bytes"],
)
def test_join_rejects_oversized_standard_input(
    certmesh: Certmesh, typed: bytes, cause: str
) -> None:
    result = certmesh("join", "-", typed=typed)
    assert result.status == Exit.USAGE
    assert cause in " ".join(result.err.split())


@pytest.mark.parametrize(("name", "ok"), [("my nas", False), ("büro", False), ("NAS-1", True)])
def test_config_validate_checks_the_node_name(
    certmesh: Certmesh, home: Path, name: str, *, ok: bool
) -> None:
    (home / "certmesh.toml").write_text(f'[node]\nname = "{name}"\n')
    result = certmesh("config", "validate")
    assert (result.status == Exit.OK, "node.name" in result.err) == (ok, not ok)
