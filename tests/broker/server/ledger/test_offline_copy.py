"""The copy of node-local values that a key holder uses while its database is unreachable."""

from contextlib import closing

import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import StorageError
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import bundle, crl
from broker.server.engine.core.batch import Batch
from broker.server.holders.renewal_scheduling import hook_events
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local import offline_copy


@pytest.fixture
def ledger(tmp_path):
    """A file stands in for the database, and is reachable while its backend says so."""
    with closing(Ledger.open(tmp_path / "ledger.db", node="birch")) as opened:
        opened._backend.has_server = True
        opened.set_local_value("crl", b"first")
        opened.use_offline_copy(tmp_path / "ledger.offline")
        yield opened


def store(ledger, value, *, commit=True):
    batch = Batch(ledger, wall_clock_s())
    batch.set_node_local_value("crl", value)
    batch.commit() if commit else batch.rollback()
    for callback in batch.after_commit:
        callback()


def read_file(tmp_path):
    copy = offline_copy.OfflineCopy(tmp_path / "ledger.offline")
    return copy.values.get("crl"), copy.is_ahead


def read_database(ledger):
    return ledger.list_local_values("crl")[""]


def test_copy_has_the_values_that_carry_a_revocation() -> None:
    keys = {bundle.LOCAL_BUNDLE, bundle.LOCAL_HANDOVER, crl.LOCAL_CRL}
    keys |= {revocation_memory.LOCAL_STILL_REVOKED, hook_events.LOCAL_HOOK_EVENTS}
    assert keys == offline_copy.KEYS


def test_copy_follows_only_committed_values(ledger, tmp_path) -> None:
    assert read_file(tmp_path) == (b"first", False)
    store(ledger, b"second")
    store(ledger, b"rolled back", commit=False)
    assert read_file(tmp_path) == (b"second", False)


@pytest.mark.parametrize("restarts", [False, True])
def test_value_from_an_outage_reaches_the_database(ledger, tmp_path, restarts) -> None:
    ledger._backend.has_server = False
    store(ledger, b"second")
    assert (read_file(tmp_path), read_database(ledger)) == ((b"second", True), b"first")
    ledger._backend.has_server = True
    if restarts:
        ledger.use_offline_copy(tmp_path / "ledger.offline")
    assert ledger.get_local_value("crl") == b"second"
    ledger.set_local_value("other", b"value")
    assert (read_file(tmp_path), read_database(ledger)) == ((b"second", False), b"second")


def test_failed_write_back_is_repeated(ledger, tmp_path, monkeypatch) -> None:
    ledger._backend.has_server = False
    store(ledger, b"second")
    ledger._backend.has_server = True

    def fail():
        raise StorageError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(ledger._backend, "commit", fail)
        with pytest.raises(StorageError):
            ledger.begin()
    assert read_file(tmp_path) == (b"second", True)
    store(ledger, b"third")
    assert (read_file(tmp_path), read_database(ledger)) == ((b"third", False), b"third")


def test_damaged_copy_is_replaced_from_the_database(ledger, tmp_path) -> None:
    (tmp_path / "ledger.offline").write_bytes(b"\x82\xa6val")
    assert read_file(tmp_path) == (None, False)
    ledger.use_offline_copy(tmp_path / "ledger.offline")
    assert read_file(tmp_path) == (b"first", False)


def test_full_disk_leaves_no_outdated_copy(ledger, tmp_path, monkeypatch) -> None:
    def fail(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(offline_copy, "write_atomic", fail)
    ledger._backend.has_server = False
    store(ledger, b"second")
    assert (ledger.get_local_value("crl"), read_file(tmp_path)) == (b"second", (None, False))
