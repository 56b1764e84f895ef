"""After-commit callbacks: a failure cannot undo the commit, and finished batches are freed."""

import gc
import secrets
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from broker.common.errors import StorageError
from broker.server.engine.core.dispatch import IncomingMessage, OutgoingReply
from broker.wire.codec import encode
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from tests.support.mesh.in_process_broker import InProcessBroker


def test_storage_error_after_commit_does_not_turn_reply_into_error(home: Path) -> None:
    """A caller that got an error would write the committed journal entry twice."""
    broker = InProcessBroker.create_with_new_mesh(home)
    batch = broker.dispatcher.start_request_batch()
    outgoing: list[OutgoingReply] = []
    digest = secrets.token_hex(32)
    undone: list[str] = []
    done: list[str] = []
    request = CreateInvite(digest, "nas", (), 60, "root")
    frames = encode(RequestEnvelope(secrets.token_bytes(16), 5000, cast("Any", request)))
    incoming = IncomingMessage(cast("Any", None), broker.register_worker(Service.CONSOLE), frames)

    def fail_with_io_error() -> None:
        raise StorageError("ledger.db: disk I/O error")

    batch.after_commit.append(fail_with_io_error)
    batch.after_commit.append(lambda: done.append("the other effects"))
    batch.on_rollback.append(lambda: undone.append("memory"))
    entry = broker.dispatcher.dispatch(batch, incoming)
    assert entry is not None
    outgoing.append(entry)
    broker.dispatcher.finish(batch, outgoing)
    assert isinstance(outgoing[0].reply, InviteView)
    assert (undone, done) == ([], ["the other effects"])
    assert broker.subsystems.core.storage_failed_ms
    broker.crash()
    assert broker.ledger.invite(digest) is not None


@pytest.fixture
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, so that objects in reference cycles stay alive."""
    was_enabled = gc.isenabled()
    gc.disable()
    yield
    if was_enabled:
        gc.enable()


@pytest.mark.usefixtures("gc_disabled")
@pytest.mark.parametrize("is_committed", [True, False])
def test_finished_batch_is_freed_without_garbage_collection(
    home: Path, *, is_committed: bool
) -> None:
    """Collecting old batches would pause the loop for longer than a batch takes."""
    broker = InProcessBroker.create_with_new_mesh(home)
    batch = broker.dispatcher.start_request_batch()
    batch.set_node_local_value("some", b"value")
    batch.after_commit.append(batch.commit)
    batch.on_rollback.append(batch.commit)
    if is_committed:
        broker.dispatcher.finish(batch, [])
    else:
        broker.dispatcher.rollback(batch, [], StorageError("disk full"))
    left = weakref.ref(batch)
    del batch
    assert left() is None
