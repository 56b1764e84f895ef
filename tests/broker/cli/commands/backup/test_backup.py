"""CLI tests for the recovery kit, `backup`, `ca export` and `ca destroy`."""

import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.cli.commands.backup.restore import (
    find_nonlocal_listen_addresses,
    prepare_node_home_for_restore,
)
from broker.cli.commands.ca import destroy
from broker.cli.node.options import NodeOptions
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import names_database
from broker.common.units import UnixSeconds
from broker.server.cluster.failover.role import LOCAL_ELECTION
from broker.server.ledger.ledger import Ledger
from broker.server.rules.failover_election.inputs import PersistedElectionState
from broker.server.rules.failover_election.phases import Phase
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.wire.cluster.backup import BackupListEntry, BackupListView
from broker.wire.codec import encode_untagged_struct
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole
from tests.support.mesh.backup_helpers import run_backups_in_process, take_backup
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.namespaces import needs_mount_namespace
from tests.support.ports import reserve_ports
from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    make_env_with_library_paths,
)

FAST = ("--setting", "ca.kdf_memory=8388608", "--setting", "ca.kdf_passes=1")
LOCAL = ("--listen", "127.0.0.1", "--node-name", "atlas", "--profile", "solo", *FAST)
LINE = BackupListEntry(
    "a.cmbackup", "/b/a.cmbackup", 99, UnixSeconds(1_700_000_000), 2, 7, "ab" * 32
)


@pytest.fixture
def backup_and_kit(home: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the paths of a backup and its recovery kit, for a mesh that no longer runs."""
    directory = home.with_name(f"{home.name}-lost")
    directory.mkdir(mode=0o700)
    broker = InProcessBroker.create_with_new_mesh(directory)
    port = reserve_ports(2)
    broker.paths.settings.write_text(
        '# kept\n[node]\nname = "atlas"\ndata_dir = ""\naddresses = ["10.0.0.5"]\n'
        f'[listen]\nenroll = "127.0.0.1:{port}"\nmesh = "127.0.0.1:{port + 1}"\n'
        "[ca]\nkdf_memory = 8388608\nkdf_passes = 1\n"
    )
    file = take_backup(broker, str(directory / "one.cmbackup"))
    kit = directory / "kit.txt"
    kit.write_text(f"secret\n  {broker.creation.recovery.replace('-', ' ')}\n")
    kit.chmod(0o600)
    broker.ledger.close()
    yield file, kit
    shutil.rmtree(directory)


@pytest.mark.long
def test_init_writes_recovery_kit_to_private_file_and_does_not_print_secret(
    home: Path, certmesh: Certmesh
) -> None:
    kit = home.with_name(f"{home.name}.kit")
    result = certmesh("init", "home", "--kit", str(kit), *LOCAL)
    assert result.status == Exit.OK, result.err
    text = kit.read_text()
    secret = parse_recovery_secret(text)
    assert stat.S_IMODE(kit.stat().st_mode) == 0o600
    assert "recovery " not in result.out
    assert len(secret) == 32
    kit.unlink()


@pytest.mark.long
def test_init_without_recovery_kit_file_prints_secret_and_does_not_store_it(
    home: Path, certmesh: Certmesh
) -> None:
    result = certmesh("init", "home", *LOCAL)
    assert result.status == Exit.OK, result.err
    assert parse_recovery_secret(result.out)
    for path in home.rglob("*"):
        if path.is_file():
            assert b"recovery kit" not in path.read_bytes()


def test_init_with_existing_recovery_kit_file_fails_before_creating_mesh(
    home: Path, certmesh: Certmesh
) -> None:
    existing_kit = home / "kit.txt"
    existing_kit.write_text("an older kit")
    result = certmesh("init", "home", "--kit", str(existing_kit), *LOCAL)
    assert result.status == Exit.CONFLICT
    assert existing_kit.read_text() == "an older kit"
    assert not (home / "membership.json").exists()


@pytest.mark.long
def test_init_prints_secret_and_passphrase_when_writing_recovery_kit_fails(
    home: Path, certmesh: Certmesh
) -> None:
    """The mesh exists before the recovery kit is written, and its secrets are kept nowhere else."""
    result = certmesh("init", "home", "--kit", "/proc/kit.txt", *LOCAL)
    assert result.status == Exit.ATTENTION, result.err
    assert "cannot write /proc/kit.txt" in result.err
    assert parse_recovery_secret(result.out)
    assert "passphrase" in result.out
    assert (home / "membership.json").exists()


def test_backup_create_sends_absolute_path_and_prints_location(
    real_broker: InProcessBroker,
    certmesh: Certmesh,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The CLI makes the backup path absolute, because the broker has another working directory."""
    run_backups_in_process(real_broker)
    monkeypatch.chdir(tmp_path)
    result = certmesh("backup", "create", "-o", "x.cmbackup")
    assert result.status == Exit.OK, result.err
    assert str(tmp_path / "x.cmbackup") in result.out
    assert "verified" in result.out
    assert (tmp_path / "x.cmbackup").exists()


def test_backup_list_shows_problem_of_damaged_backup(
    certmesh: Certmesh, console: FakeConsole
) -> None:
    bad = msgspec.structs.replace(LINE, name="b.cmbackup", problem="the content is truncated")
    view = BackupListView((LINE, bad), "/b", 86_400, UnixSeconds(1_700_086_400))
    console.answer("GET", "/v1/backups", view)
    result = certmesh("backup", "list")
    assert "truncated" in result.out
    assert certmesh("backup", "list", "--json").body["backups"][1]["problem"]


@pytest.mark.long
def test_backup_verify_works_without_node_and_decrypts_with_recovery_kit(
    certmesh: Certmesh, backup_and_kit: tuple[Path, Path], home: Path
) -> None:
    file, kit = backup_and_kit
    before = sorted(home.iterdir())
    without_kit = certmesh("backup", "verify", str(file), "--json")
    assert (without_kit.status, without_kit.body["signed"], without_kit.body["opened"]) == (
        Exit.OK,
        True,
        False,
    )
    opened = certmesh("backup", "verify", str(file), "--kit-file", str(kit), "--json")
    assert (opened.body["opened"], opened.body["rows"] > 1) == (True, True)
    assert "settings" not in opened.body
    assert sorted(home.iterdir()) == before


@pytest.mark.long
def test_backup_verify_rejects_corrupt_backup(
    certmesh: Certmesh, backup_and_kit: tuple[Path, Path]
) -> None:
    file, _ = backup_and_kit
    data = bytearray(file.read_bytes())
    data[9_999] ^= 1
    file.write_bytes(data)
    result = certmesh("backup", "verify", str(file), "--json")
    assert (result.status, result.body["code"]) == (Exit.REFUSED, "backup_rejected")


@pytest.mark.long
def test_backup_restore_recreates_node_with_original_settings(
    certmesh: Certmesh, backup_and_kit: tuple[Path, Path], home: Path
) -> None:
    file, kit = backup_and_kit
    args = ("backup", "restore", str(file), "--kit-file", str(kit))
    assert certmesh(*args, "--no-input").status == Exit.USAGE
    assert not (home / "membership.json").exists()
    result = certmesh(*args, "--yes", "--listen", "127.0.0.7", "--json")
    assert result.status == Exit.OK, result.out
    assert result.body["host"] == "atlas"
    assert any(line.endswith(" up") for line in result.body["next"])
    text = (home / "certmesh.toml").read_text()
    assert "# kept" in text
    assert 'enroll = "127.0.0.7:' in text
    assert ":7642" not in text, "the backup has other ports"
    assert "10.0.0.5" not in text
    again = certmesh(*args, "--yes", "--json")
    assert (again.status, again.body["code"]) == (Exit.CONFLICT, "mesh_exists")


@pytest.mark.long
def test_backup_restore_rejects_unavailable_listen_address_before_writing(
    certmesh: Certmesh, home: Path, backup_and_kit: tuple[Path, Path]
) -> None:
    """Otherwise `up` would wait for a port that can never open."""
    file, kit = backup_and_kit
    text = '[listen]\nenroll = "192.0.2.21:7642"\nmesh = "192.0.2.21:7643"\n'
    no_options = NodeOptions("", "", 0, 0, ())
    assert find_nonlocal_listen_addresses(text, no_options) == ("192.0.2.21",)
    loopback = NodeOptions("", "127.0.0.1", 0, 0, ())
    assert (
        find_nonlocal_listen_addresses(text, loopback)
        == find_nonlocal_listen_addresses("", no_options)
        == ()
    )
    given = ("--setting", 'listen.mesh="192.0.2.21:7643"')
    args = ("backup", "restore", str(file), "--kit-file", str(kit), *given)
    done = certmesh(*args)
    assert "--listen ADDRESS" in done.err
    (problem,) = certmesh(*args, "--dry-run", "--json").body["problems"]
    assert problem["code"] == "backup.foreign_address"
    assert not (home / "membership.json").exists()


@pytest.mark.long
def test_failed_backup_restore_leaves_home_empty_for_retry(
    certmesh: Certmesh, backup_and_kit: tuple[Path, Path], home: Path
) -> None:
    file, kit = backup_and_kit
    wrong = kit.with_name("wrong")
    wrong.write_text("nothing here")
    wrong.chmod(0o600)
    result = certmesh("backup", "restore", str(file), "--kit-file", str(wrong), "--yes", "--json")
    assert (result.status, result.body["code"]) == (Exit.REFUSED, "bad_passphrase")
    assert list(home.iterdir()) == []
    short = kit.with_name("short")
    short.write_text("short\n")
    args = ("--kit-file", str(kit), "--new-passphrase-file", str(short), "--yes", "--json")
    refused = certmesh("backup", "restore", str(file), *args)
    assert refused.body["code"] == "name_not_allowed"
    assert not (home / "certmesh.toml").exists()
    assert certmesh("backup", "restore", str(file), *args[:2], "--yes").status == Exit.OK


@pytest.mark.long
def test_world_readable_recovery_kit_is_accepted_with_warning(
    certmesh: Certmesh, backup_and_kit: tuple[Path, Path]
) -> None:
    """Recovery kits are often kept on FAT drives, which have no file permissions."""
    file, kit = backup_and_kit
    kit.chmod(0o644)
    result = certmesh("backup", "verify", str(file), "--kit-file", str(kit))
    assert result.status == Exit.OK
    assert "accessible to other users" in result.err


MOUNT_FAT = """
truncate -s 40M "$1/image"
mkfs.fat "$1/image"
mount -o loop,umask=022 "$1/image" "$1/usb" || fusefat -o rw+ "$1/image" "$1/usb"
"""
"""Mounts a real FAT image, using the kernel driver or else FUSE."""
MOUNT_WORLD_READABLE = (
    'mkdir "$1/real"; bindfs --chmod-deny --chown-deny -p 0755 "$1/real" "$1/usb"'
)
"""Mounts a directory whose files are always world-readable, like an automounted USB drive."""
USB_DRIVE_SCRIPT = """
mkdir "$1/usb"
(%s) >&2
until mountpoint -q "$1/usb"; do :; done
trap 'umount "$1/usb"' EXIT
export CERTMESH_HOME="$1/new"
"$2" -m broker.cli init home --listen 127.0.0.1 --node-name nas --profile solo \\
    --kit "$1/usb/kit.txt" --setting ca.kdf_memory=8388608 --setting ca.kdf_passes=1
cp "$3" "$1/usb/one.cmbackup"
cp "$4" "$1/usb/lost.txt"
test -z "$(find "$1/usb/lost.txt" -perm /077)" || echo everybody reads it >&2
"$2" -m broker.cli backup verify "$1/usb/one.cmbackup" --kit-file "$1/usb/lost.txt"
cp "$1/usb/kit.txt" "$1/kit.txt"
"$2" -m broker.cli --home "$1/usb/node" init home || echo "status $?" >&2
"""


@pytest.mark.long
@needs_mount_namespace
@pytest.mark.skipif(not Path("/dev/fuse").exists(), reason="FUSE is not available")
@pytest.mark.parametrize("kind", [MOUNT_FAT, MOUNT_WORLD_READABLE], ids=["fat", "foreign"])
def test_recovery_kit_can_be_written_and_read_on_drive_without_permissions(
    backup_and_kit: tuple[Path, Path], kind: str
) -> None:
    """FAT shows every file as world-readable and rejects chmod, yet kits are kept there."""
    tools = {
        str(Path(find_program_or_skip_test(name)).parent)
        for name in ("bindfs", "fusefat", "mkfs.fat")
    }
    own = make_env_with_library_paths() | {"PATH": os.pathsep.join((*tools, os.environ["PATH"]))}
    # A path under pytest's temporary directory may be too long for the node's Unix sockets.
    with tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp") as directory:
        args = (directory, sys.executable, *map(str, backup_and_kit))
        line = ("unshare", "--mount", "/bin/sh", "-ec", USB_DRIVE_SCRIPT % kind, "sh", *args)
        done = subprocess.run(line, env=own, capture_output=True, text=True, check=False)
        kit = Path(directory, "kit.txt").read_text()
    assert done.returncode == 0, done.stderr
    assert "wrote the recovery kit to" in done.stderr
    assert "keys and hash chain verified" in done.stdout
    assert ("accessible to other users" in done.stderr) is ("everybody reads it" in done.stderr)
    assert parse_recovery_secret(kit)
    # A node home on such a drive is rejected: keys and sockets need permissions and links.
    assert "does not support Unix permissions" in done.stderr
    assert done.stderr.endswith(f"status {Exit.SETTINGS}\n")


def test_restored_settings_drop_old_directories_and_keep_hooks(home: Path) -> None:
    settings = (
        '[node]\nname = "old"\ndata_dir = "/srv/gone"\nrun_dir = "/run/gone"\n'
        '[broker]\ndatabase = "postgresql://db1/certmesh"\n'
        '[[hook]]\nname = "nginx"\ncommand = ["systemctl", "reload", "nginx"]\n'
    )
    options = NodeOptions("", "", 0, 0, ())
    prepared = prepare_node_home_for_restore(home / "new", settings, "atlas", options)
    assert prepared.paths.data == home / "new"
    assert not prepared.settings.broker.database
    assert names_database(settings)
    assert not names_database(prepared.paths.settings.read_text())
    assert prepared.settings.node.name == "atlas"
    assert prepared.settings.hook[0].command == ("systemctl", "reload", "nginx")


@pytest.mark.parametrize(("mesh_port", "expected"), [(0, 8643), (9643, 9643)])
def test_restore_on_another_address_keeps_the_ports(home: Path, mesh_port, expected) -> None:
    settings = '[listen]\nenroll = "192.0.2.21:8642"\nmesh = "192.0.2.21:8643"\n'
    options = NodeOptions("", "127.0.0.1", 0, mesh_port, ())
    listen = prepare_node_home_for_restore(home / "new", settings, "atlas", options).settings.listen
    assert (listen.enroll, listen.mesh) == ("127.0.0.1:8642", f"127.0.0.1:{expected}")


def test_restore_with_unknown_settings_falls_back_to_queuing_approval_requests(home: Path) -> None:
    """The fallback settings include `approval.decider`, or joins that need approval are denied."""
    options = NodeOptions("", "", 0, 0, ())
    later = '[node]\nname = "old"\n[future]\nkey = 1\n'
    assert (
        prepare_node_home_for_restore(
            home / "new", later, "atlas", options
        ).settings.approval.decider
        == "queue"
    )


def test_ca_export_prints_root_or_bundle_as_pem(
    certmesh: Certmesh, console: FakeConsole, backup_and_kit: tuple[Path, Path], member_home: Paths
) -> None:
    assert member_home.membership.exists()
    root = (backup_and_kit[0].parent / "ca" / "root.pem").read_bytes()
    issuing = (backup_and_kit[0].parent / "ca" / "issuing.pem").read_bytes()
    ders = [
        x509.load_pem_x509_certificate(pem).public_bytes(Encoding.DER) for pem in (root, issuing)
    ]
    console.answer("GET", "/v1/ca/trust", CACertificatesAndCRLsReply(ders[0], ders[1], b"", 0))
    assert certmesh("ca", "export").out.encode() == root
    assert certmesh("ca", "export", "--bundle").out.encode() == issuing + root
    assert certmesh("ca", "export", "--crl").status == Exit.CONFLICT
    assert certmesh("ca", "export", "--crl", "--bundle").status == Exit.USAGE
    file = backup_and_kit[0].with_name("root-out.pem")
    assert certmesh("ca", "export", "-o", str(file)).status == Exit.OK
    assert file.read_bytes() == root


@pytest.mark.long
def test_ca_destroy_requires_mesh_name_and_yes_even_with_json(
    certmesh: Certmesh, home: Path
) -> None:
    assert certmesh("init", "home", *LOCAL).status == Exit.OK
    for args in (("--json",), ("--mesh", "home", "--json"), ("--yes", "--json")):
        result = certmesh("ca", "destroy", *args)
        assert (result.status, result.body["code"]) == (Exit.USAGE, "usage"), args
    other = certmesh("ca", "destroy", "--mesh", "work", "--yes", "--json")
    assert other.status == Exit.CONFLICT
    assert (home / "membership.json").exists()
    done = certmesh("ca", "destroy", "--mesh", "home", "--yes", "--json")
    assert done.status == Exit.OK, done.out
    assert (Path(done.body["kept"]) / "audit.ndjson").exists()
    assert certmesh("init", "home", *LOCAL).status == Exit.OK


@pytest.mark.long
def test_node_is_started_again_after_ca_destroy_is_rejected(
    certmesh: Certmesh, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejected `ca destroy` reports that nothing changed, so it restarts the node it stopped.

    A primary that stayed stopped would cause a failover.
    """
    assert certmesh("init", "home", *LOCAL).status == Exit.OK
    with closing(Ledger.open(home / "ledger.db", node="atlas")) as ledger:
        ledger.begin()
        ledger.set_local_value(
            LOCAL_ELECTION,
            encode_untagged_struct(PersistedElectionState(Phase.FOLLOWING, 1, 1, "birch", 1)),
        )
        ledger.commit()
    done: list[str] = []

    def record_stop(_session: object) -> bool:
        done.append("stopped")
        return True

    monkeypatch.setattr(destroy, "stop_for_restart", record_stop)
    monkeypatch.setattr(destroy, "start_node", lambda _session: done.append("started"))
    result = certmesh("ca", "destroy", "--mesh", "home", "--yes", "--json")
    assert result.body["code"] == "not_primary"
    assert done == ["stopped", "started"]
