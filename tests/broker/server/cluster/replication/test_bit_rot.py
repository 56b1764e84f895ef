"""Bit flips on disk: a damaged file is repaired or named in an error, but never trusted.

Each flip is applied to a copy of a real node's files.
"""

import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from broker.common.errors import BadPassphraseError, LedgerDamagedError, MeshError
from broker.server.authority.keys.vault import load_ca_key_directory
from broker.server.engine.node import ledger_factory
from broker.server.engine.node.membership import read_membership
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.seal import unlock_ca_keys_with_passphrase
from tests.support.ledger.fact_builders import (
    certificate_issued,
    certificate_renewed,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker

LEDGER_FLIPS = 240
FILE_FLIPS = 24
SEED = 18


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> InProcessBroker:
    """A newly created node whose ledger is closed."""
    node_broker = InProcessBroker.create_with_new_mesh(tmp_path_factory.mktemp("rot"))
    node_broker.ledger.close()
    node_broker.paths.broker_runtime_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    return node_broker


def flip_bit(path: Path, offset: int, bit: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1 << bit
    path.write_bytes(content)


def _create_sample_ledger(home: Path) -> Path:
    """Create a closed, single-file ledger with active and revoked members; return its path."""
    ledger = open_test_ledger(home)
    write(ledger, mesh_created())
    for number in range(60):
        member_id, serial = f"{number:02x}", f"aa{number:02x}"
        write(ledger, member_joined(f"h{number}", member_id), certificate_issued(member_id, serial))
        if number % 2:
            write(ledger, certificate_renewed(member_id, f"bb{number:02x}", serial))
        if number % 5 == 0:
            write(ledger, make_member_revoked_record(member_id, f"h{number}"))
    ledger._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    ledger.close()
    return home / "ledger.db"


def _pick_offsets_to_corrupt(content: bytes, rng: Random, count: int) -> list[int]:
    """Return random offsets to corrupt, most of them at nonzero bytes."""
    written = [offset for offset, byte in enumerate(content) if byte]
    return rng.sample(written, count * 4 // 5) + rng.sample(range(len(content)), count // 5)


@pytest.mark.long
def test_bit_flip_in_ledger_never_changes_roster(broker: InProcessBroker, home: Path) -> None:
    """The ledger is either rejected or opens with the same journal and roster."""
    rng = Random(SEED)
    content = _create_sample_ledger(home).read_bytes()
    intact = Ledger.open(home / "ledger.db", node="atlas")
    head, roster = intact.head, projection.dump_derived_tables(intact._connection)
    intact.close()
    path, rejected, repaired = broker.paths.ledger, 0, 0
    for offset in _pick_offsets_to_corrupt(content, rng, LEDGER_FLIPS):
        _remove_ledger_and_markers(broker)
        path.write_bytes(content)
        flip_bit(path, offset, rng.randrange(8))
        try:
            ledger = ledger_factory.open_and_verify(broker.settings, broker.paths, node="atlas")
        except LedgerDamagedError as error:
            _assert_error_names_damaged_file(error, path.name)
            rejected += 1
            continue
        repaired += 1
        assert ledger.head == head, offset
        assert projection.dump_derived_tables(ledger._connection) == roster, offset
        ledger.close()
    assert rejected > LEDGER_FLIPS // 10, rejected
    assert repaired > LEDGER_FLIPS // 10, repaired


def _assert_error_names_damaged_file(error: MeshError, name: str) -> None:
    """Check that the error has a hint and names the file, unless it is a passphrase error."""
    wrong_key = isinstance(error, BadPassphraseError)
    assert wrong_key or name in error.detail, error.detail
    assert error.hint, error.detail


def _remove_ledger_and_markers(broker: InProcessBroker) -> None:
    """Remove the ledger and its verification markers, so that the next open checks it fully."""
    for leftover in (*broker.paths.data.glob("ledger.db*"), *broker.paths.home.rglob("*.verified")):
        leftover.unlink()


@pytest.mark.parametrize("name", ["keys.sealed", "root.pem", "issuing.pem"])
def test_bit_flip_in_ca_files_never_yields_different_issuer(
    broker: InProcessBroker, home: Path, name: str
) -> None:
    """Opening damaged CA files fails with a clear error or returns the same CA."""
    rng = Random(SEED)
    intact = _load_issuer_from_vault(broker.paths.authority)
    for offset in rng.sample(range((broker.paths.authority / name).stat().st_size), FILE_FLIPS):
        copy = home / f"ca-{offset}"
        shutil.copytree(broker.paths.authority, copy)
        flip_bit(copy / name, offset, rng.randrange(8))
        try:
            loaded = _load_issuer_from_vault(copy)
        except MeshError as error:
            _assert_error_names_damaged_file(error, name)
        else:
            assert (loaded.root_der, loaded.issuing_der) == (intact.root_der, intact.issuing_der)


def _load_issuer_from_vault(directory: Path) -> Issuer:
    vault = load_ca_key_directory(directory)
    assert vault is not None
    keys = unlock_ca_keys_with_passphrase(vault.sealed, PASSPHRASE.encode())
    return Issuer.open(root=vault.root, issuing=vault.issuing, issuing_key=keys.issuing_key)


def test_bit_flip_in_membership_file_is_detected_or_harmless(
    broker: InProcessBroker,
) -> None:
    """A node must never start with a different identity."""
    rng = Random(SEED)
    path = broker.paths.membership
    intact, content = read_membership(broker.paths), path.read_bytes()
    try:
        for offset in rng.sample(range(len(content)), FILE_FLIPS * 4):
            path.write_bytes(content)
            flip_bit(path, offset, rng.randrange(8))
            try:
                loaded = read_membership(broker.paths)
            except LedgerDamagedError as error:
                _assert_error_names_damaged_file(error, path.name)
            else:
                assert loaded == intact, (offset, loaded)
    finally:
        path.write_bytes(content)


@pytest.mark.faults
@pytest.mark.parametrize("name", ["ledger.db", "ca/keys.sealed"])
def test_broker_with_corrupt_file_names_it_and_exits_without_traceback(
    home: Path, name: str
) -> None:
    """The last output must tell the operator which file is damaged."""
    node_broker = InProcessBroker.create_with_new_mesh(home)
    node_broker.ledger.close()
    path = node_broker.paths.data / name
    content = bytearray(path.read_bytes())
    start = 0 if name == "ledger.db" else len(content) // 3
    content[start : start + 64] = b"\xa5" * 64
    path.write_bytes(content)
    node_broker.paths.settings.write_text('[node]\nname = "atlas"\n[ca]\nkdf_memory = 8388608\n')
    command = [sys.executable, "-m", "broker", str(node_broker.paths.settings), "--foreground"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    output = done.stdout + done.stderr
    assert done.returncode == 1, output
    assert str(path) in output, output
    assert "Traceback" not in output
