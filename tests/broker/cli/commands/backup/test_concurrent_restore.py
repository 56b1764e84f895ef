"""Two concurrent restores into one home: one creates the node and the other changes nothing."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.server.engine.core.lock import hold_broker_lock
from tests.support.mesh.backup_helpers import take_backup
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.ports import reserve_ports

ROUNDS = 2


@pytest.fixture
def backup_and_kit(home: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the paths of a backup and its recovery kit, for a mesh that no longer runs."""
    directory = home.with_name(f"{home.name}-lost")
    directory.mkdir(mode=0o700)
    broker = InProcessBroker.create_with_new_mesh(directory)
    port = reserve_ports(2)
    broker.paths.settings.write_text(
        '[node]\nname = "atlas"\n'
        f'[listen]\nenroll = "127.0.0.1:{port}"\nmesh = "127.0.0.1:{port + 1}"\n'
        "[ca]\nkdf_memory = 8388608\nkdf_passes = 1\n"
    )
    file, kit = take_backup(broker, str(directory / "one.cmbackup")), directory / "kit.txt"
    kit.write_text(f"secret\n  {broker.creation.recovery.replace('-', ' ')}\n")
    kit.chmod(0o600)
    broker.ledger.close()
    yield file, kit
    shutil.rmtree(directory)


def start_restore(home: Path, lost: tuple[Path, Path]) -> subprocess.Popen[str]:
    """Start a restore into `home`."""
    command = [sys.executable, "-m", "broker.cli", "--home", str(home), "--yes", "--no-input"]
    args = ["backup", "restore", str(lost[0]), "--kit-file", str(lost[1]), "--json"]
    return subprocess.Popen(
        [*command, *args], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


@pytest.mark.long
def test_concurrent_restores_produce_one_complete_node(
    home: Path, backup_and_kit: tuple[Path, Path]
) -> None:
    """The losing restore reports an error and removes none of the winner's files."""
    for number in range(ROUNDS):
        directory = home / str(number)
        both = [start_restore(directory, backup_and_kit) for _ in range(2)]
        outputs = [process.communicate(timeout=120)[0] for process in both]
        statuses = sorted(process.returncode for process in both)
        assert statuses[0] == Exit.OK, outputs
        assert statuses[1] in {Exit.CONFLICT, Exit.FAILED, Exit.TEMPORARY}, outputs
        assert any('"code"' in output and '"hint"' in output for output in outputs), outputs
        made = {path.name for path in directory.iterdir()}
        assert {"certmesh.toml", "membership.json", "ledger.db", "supervisord.conf"} <= made, (
            outputs
        )
        assert not [name for name in made if name.startswith("restoring-")]


@pytest.mark.long
def test_restore_blocked_by_broker_lock_keeps_settings_file(
    home: Path, backup_and_kit: tuple[Path, Path]
) -> None:
    """The other restore may be using the settings file that this one wrote."""
    with hold_broker_lock(home / "broker.lock"):
        refused = start_restore(home, backup_and_kit)
        output, _ = refused.communicate(timeout=120)
        assert "another broker" in output
        assert refused.returncode == Exit.CONFLICT
        assert (home / "certmesh.toml").exists()
    done = start_restore(home, backup_and_kit)
    assert done.communicate(timeout=120)[0]
    assert done.returncode == Exit.OK
