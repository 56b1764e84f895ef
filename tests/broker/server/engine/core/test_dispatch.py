"""The dispatcher: malformed frames, access control, group commit and a full disk."""

import os
import secrets
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from broker.common.errors import (
    ConflictError,
    ErrorCode,
    ForbiddenError,
    MeshExistsError,
    NameNotAllowedError,
    StorageError,
    UnregisteredError,
)
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.core.lock import hold_broker_lock
from broker.server.subcommands.create import create_mesh
from broker.wire.authority.ca import CAInfoView, LockAuthority
from broker.wire.base import ErrorReply
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.codec import MESSAGE_BYTES_MAX, VERSION_FRAME, encode
from broker.wire.events import RosterChanged
from broker.wire.hosts.enrollment import (
    EnrollmentView,
    InviteListView,
    ListInvites,
    SetTOTPEnrollmentOpen,
)
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode, NodeView
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.ledger.ledger_helpers import sqlite_connection
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.mesh_params import create_mesh_params

REQUEST_ID = bytes(range(16))


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    return InProcessBroker.create_with_new_mesh(home)


def dispatch_frames(broker: InProcessBroker, frames: list[bytes]) -> ErrorReply | None:
    """Dispatch raw frames and return the `ErrorReply` reply, or None if they were dropped."""
    batch = broker.dispatcher.start_request_batch()
    incoming = IncomingMessage(cast("Any", None), b"stranger", frames)
    entry = broker.dispatcher.dispatch(batch, incoming)
    broker.dispatcher.finish(batch, [entry] if entry else [])
    if entry is None:
        return None
    assert isinstance(entry.reply, ErrorReply)
    return entry.reply


def encode_call_body(**fields: Any) -> bytes:
    """Encode a call body with arbitrary extra fields."""
    return msgspec.msgpack.encode({"request_id": REQUEST_ID, "ttl_ms": 1, **fields})


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        (
            [VERSION_FRAME, encode_call_body(request={"kind": "format-disk"})],
            ErrorCode.UNKNOWN_KIND,
        ),
        (
            [VERSION_FRAME, encode_call_body(request={"kind": "get-node", "x": 1})],
            ErrorCode.UNREGISTERED,
        ),
        ([VERSION_FRAME, encode_call_body(request=7)], ErrorCode.MALFORMED),
        ([b"\x63", encode_call_body(request={"kind": "get-node"})], ErrorCode.UNSUPPORTED_VERSION),
    ],
)
def test_invalid_message_with_request_id_gets_error_reply(
    broker: InProcessBroker, frames: list[bytes], code: ErrorCode
) -> None:
    fault = dispatch_frames(broker, frames)
    assert fault is not None
    assert fault.code == code


@pytest.mark.parametrize(
    "frames",
    [
        [],
        [b""],
        [VERSION_FRAME],
        [VERSION_FRAME, b"\xff\xfe"],
        [VERSION_FRAME, b"\x91" * 100_000],
        [VERSION_FRAME, b"\xc1" * (MESSAGE_BYTES_MAX + 1)],
        [VERSION_FRAME, encode_call_body(request={"kind": "get-node"}), b"extra"],
    ],
)
def test_undecodable_message_is_dropped_and_counted(
    broker: InProcessBroker, frames: list[bytes]
) -> None:
    """No message from a peer may crash the broker."""
    before = broker.dispatcher.invalid_messages
    assert dispatch_frames(broker, frames) is None
    assert broker.dispatcher.invalid_messages == before + 1
    assert broker.ask(Service.CONSOLE, GetNode(), NodeView).role == "primary"


def test_request_from_unregistered_client_is_rejected(broker: InProcessBroker) -> None:
    with pytest.raises(UnregisteredError):
        broker.send(b"stranger", GetNode(), NodeView)


def test_request_not_permitted_for_service_is_forbidden(broker: InProcessBroker) -> None:
    """A compromised gateway must not be able to lock the CA."""
    with pytest.raises(ForbiddenError):
        broker.ask(Service.GATEWAY, LockAuthority("root"), CAInfoView)


def test_batch_of_requests_is_committed_in_one_transaction(broker: InProcessBroker) -> None:
    console = broker.register_worker(Service.CONSOLE)
    commits: list[str] = []
    sqlite_connection(broker.ledger).set_trace_callback(
        lambda text: commits.append(text) if text.startswith("COMMIT") else None
    )
    broker.dispatch_request_batch(
        [
            (
                console,
                SetTOTPEnrollmentOpen(open=bool(n % 2), operator="root"),
                secrets.token_bytes(16),
            )
            for n in range(8)
        ]
    )
    sqlite_connection(broker.ledger).set_trace_callback(None)
    assert len(commits) == 1
    changes = [event for event in broker.events if isinstance(event, RosterChanged)]
    assert changes[-1].sequence == broker.ledger.head.sequence
    assert len(broker.ask(Service.CONSOLE, ListAudit(0, 500), AuditView).rows) == 2 + 1 + 8


def test_full_disk_fails_write_with_storage_error_and_broker_recovers(
    broker: InProcessBroker,
) -> None:
    """Nothing is partially written, and writes resume once space is free."""
    pages = broker.ledger._connection.execute("PRAGMA page_count").fetchone()[0]
    console = broker.register_worker(Service.CONSOLE)
    before = broker.ledger.head
    broker.ledger._connection.execute(f"PRAGMA max_page_count={pages}")
    outgoing = []
    for number in range(200):
        wanted = SetTOTPEnrollmentOpen(open=bool(number % 2), operator="x" * 1000)
        outgoing = broker.dispatch_request_batch([(console, wanted, secrets.token_bytes(16))])
        if isinstance(outgoing[0].reply, ErrorReply):
            break
        before = broker.ledger.head
    reply = outgoing[0].reply
    assert isinstance(reply, ErrorReply)
    assert reply.code == ErrorCode.STORAGE
    assert str(broker.paths.ledger) in reply.detail
    assert broker.ledger.head == before
    assert broker.send(console, ListInvites(), InviteListView).invites == ()
    broker.ledger._connection.execute("PRAGMA max_page_count=1000000")
    view = broker.send(console, SetTOTPEnrollmentOpen(open=False, operator="root"), EnrollmentView)
    assert view.open is False
    assert broker.ledger.verify_chain()[2] is None


def test_read_request_in_rolled_back_batch_still_gets_its_reply(broker: InProcessBroker) -> None:
    console = broker.register_worker(Service.CONSOLE)
    subsystems = broker.subsystems
    batch = broker.dispatcher.start_request_batch()
    entries = []
    for request in (GetNode(), SetTOTPEnrollmentOpen(open=False, operator="root")):
        frames = encode(RequestEnvelope(secrets.token_bytes(16), 1, cast("Any", request)))
        entry = broker.dispatcher.dispatch(
            batch, IncomingMessage(cast("Any", None), console, frames)
        )
        assert entry is not None
        entries.append(entry)
    broker.dispatcher.rollback(batch, entries, StorageError("disk full"))
    assert isinstance(entries[0].reply, NodeView)
    assert isinstance(entries[1].reply, ErrorReply)
    mesh = subsystems.core.ledger.mesh()
    assert mesh is not None
    assert mesh.enrollment_open


def test_second_broker_fails_to_lock_and_its_error_names_the_holder_pid(
    broker: InProcessBroker,
) -> None:
    """Without the lock, ZeroMQ would let a second broker silently take over the address."""
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(hold_broker_lock(broker.paths.lock))
        with pytest.raises(ConflictError, match=str(os.getpid())):
            second.enter_context(hold_broker_lock(broker.paths.lock))


def test_create_mesh_twice_fails_and_changes_nothing(broker: InProcessBroker) -> None:
    before = broker.paths.membership.read_bytes()
    with pytest.raises(MeshExistsError):
        create_mesh(broker.settings, broker.paths, create_mesh_params("x", PASSPHRASE))
    assert broker.paths.membership.read_bytes() == before


def test_create_mesh_archives_incomplete_earlier_attempt_and_succeeds(
    broker: InProcessBroker,
) -> None:
    broker.ledger.close()
    broker.paths.membership.unlink()
    wanted = create_mesh_params("again", PASSPHRASE)
    assert create_mesh(broker.settings, broker.paths, wanted).name == "again"
    (archive,) = broker.paths.data.glob("unfinished-*")
    assert (archive / "ca" / "keys.sealed").exists()


def test_create_mesh_rejects_node_name_not_allowed_by_policy(home: Path) -> None:
    with pytest.raises(NameNotAllowedError, check=has_reason(Reason.NAME_OUTSIDE_POLICY)):
        InProcessBroker.create_with_new_mesh(home, node={"name": "nas.example.com"})
    assert not list(home.iterdir())
