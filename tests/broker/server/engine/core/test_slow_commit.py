"""During a slow commit, read-only requests are still answered and see only committed data."""

import inspect
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from broker.client import BrokerClient
from broker.common.errors import MeshError, StorageError
from broker.server.handlers import HANDLERS
from broker.server.ledger.sqlite import background_commit, file
from broker.wire.hosts.enrollment import CreateInvite, InviteListView, InviteView, ListInvites
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from tests.support.mesh.threaded_broker import ThreadedBroker
from tests.support.polling import eventually

TIMEOUT_S = 20


class SlowDisk:
    """A replacement for the ledger's flush that blocks until the test releases it."""

    def __init__(self) -> None:
        self.is_slow = False
        self.asked = threading.Event()
        self.done = threading.Event()
        self.error: sqlite3.Error | None = None

    def flush(self, connection: sqlite3.Connection) -> None:
        """Commit the transaction.

        In slow mode, first block until the test sets `self.done`, then raise `self.error` if there
        is one.
        """
        if self.is_slow:
            self.asked.set()
            assert self.done.wait(TIMEOUT_S)
            if self.error is not None:
                raise self.error
        connection.execute("COMMIT")


@pytest.fixture
def blocking_slow_disk(monkeypatch: pytest.MonkeyPatch) -> SlowDisk:
    """Install a `SlowDisk` as the ledger's flush function."""
    slow_disk = SlowDisk()
    monkeypatch.setattr(background_commit, "flush", slow_disk.flush)
    return slow_disk


@pytest.fixture
def broker(home: Path, blocking_slow_disk: SlowDisk) -> Iterator[ThreadedBroker]:
    """A broker with real sockets whose commits go through `blocking_slow_disk`."""
    with ThreadedBroker(home) as threaded_broker:
        eventually(
            lambda: threaded_broker.call_in_broker_thread(
                lambda subsystems: subsystems.node.is_active_primary
            )
        )
        yield threaded_broker
        blocking_slow_disk.done.set()


def create_invite(console: BrokerClient) -> InviteView:
    """Create an invite, as a sample write request."""
    wanted = CreateInvite("ab" * 32, "nas", (), 60, "ann")
    return console.ask(wanted, InviteView, timeout_ms=TIMEOUT_S * 1000)


def list_invited_hosts(console: BrokerClient) -> list[str]:
    """List the invited hosts, as a sample read request."""
    return [row.host for row in console.ask(ListInvites(), InviteListView).invites]


def test_reads_are_answered_during_slow_commit_while_writes_wait(
    broker: ThreadedBroker, blocking_slow_disk: SlowDisk
) -> None:
    with (
        broker.create_local_client(Service.CONSOLE, "writer") as writer,
        broker.create_local_client(Service.CONSOLE, "second") as second,
        broker.create_local_client(Service.CONSOLE, "reader") as reader,
        ThreadPoolExecutor() as threads,
    ):
        assert list_invited_hosts(reader) == []
        blocking_slow_disk.is_slow = True
        written = threads.submit(create_invite, writer)
        assert blocking_slow_disk.asked.wait(TIMEOUT_S)
        again = threads.submit(create_invite, second)
        for _ in range(3):
            assert reader.ask(GetNode(), NodeView).role == "primary"
            assert list_invited_hosts(reader) == []
        assert not written.done()
        assert not again.done()
        blocking_slow_disk.is_slow = False
        blocking_slow_disk.done.set()
        assert written.result(TIMEOUT_S).host == "nas"
        assert list_invited_hosts(reader) == ["nas"]
        with pytest.raises(MeshError, match="already exists"):
            again.result(TIMEOUT_S)


def test_failed_slow_commit_is_rolled_back_and_broker_continues(
    broker: ThreadedBroker, blocking_slow_disk: SlowDisk
) -> None:
    blocking_slow_disk.error = sqlite3.OperationalError("disk I/O error")
    blocking_slow_disk.error.sqlite_errorcode = sqlite3.SQLITE_IOERR
    with (
        broker.create_local_client(Service.CONSOLE, "writer") as writer,
        broker.create_local_client(Service.CONSOLE, "reader") as reader,
        ThreadPoolExecutor() as threads,
    ):
        assert list_invited_hosts(reader) == []
        blocking_slow_disk.is_slow = True
        written = threads.submit(create_invite, writer)
        assert blocking_slow_disk.asked.wait(TIMEOUT_S)
        assert list_invited_hosts(reader) == []
        blocking_slow_disk.is_slow = False
        blocking_slow_disk.done.set()
        with pytest.raises(StorageError, match="nothing was written"):
            written.result(TIMEOUT_S)
        assert list_invited_hosts(reader) == []
        assert create_invite(writer).host == "nas"


@pytest.mark.long
def test_read_waits_for_commit_when_read_connection_cannot_be_opened(
    broker: ThreadedBroker, blocking_slow_disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Running out of file descriptors, for example, must not fail a durable write."""

    def fail_to_connect(_path: Path) -> sqlite3.Connection:
        raise sqlite3.OperationalError("unable to open database file")

    with (
        broker.create_local_client(Service.CONSOLE, "writer") as writer,
        broker.create_local_client(Service.CONSOLE, "reader") as reader,
        ThreadPoolExecutor() as threads,
    ):
        assert list_invited_hosts(reader) == []
        monkeypatch.setattr(file, "connect", fail_to_connect)
        blocking_slow_disk.is_slow = True
        written = threads.submit(create_invite, writer)
        assert blocking_slow_disk.asked.wait(TIMEOUT_S)
        read = threads.submit(list_invited_hosts, reader)
        with pytest.raises(TimeoutError):
            read.result(0.5)
        blocking_slow_disk.is_slow = False
        blocking_slow_disk.done.set()
        assert written.result(TIMEOUT_S).host == "nas"
        assert read.result(TIMEOUT_S) == ["nas"]


def test_read_only_handlers_write_nothing_to_the_commit_batch() -> None:
    """Anything a read-only handler wrote to the batch would be lost or applied twice."""
    reading = [handler for handler in HANDLERS.values() if handler.reads]
    batch_params = {list(inspect.signature(handler.answer).parameters)[1] for handler in reading}
    assert reading
    assert batch_params == {"_batch"}
