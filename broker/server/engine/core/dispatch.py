"""Turn a batch of frames into replies: decode, authorize, handle, and commit once.

The dispatcher does not use sockets, so tests need no transport. The subsystems supply the handlers,
the access rules and the commit callbacks through `DispatchHooks`.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec
import zmq
from msgspec.structs import replace

from broker.common import errors
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.server.engine.core.batch import Batch, ReadOnlyBatch, WriteDeferredError
from broker.server.engine.core.caller import Caller, DeferredReply
from broker.server.engine.core.handler import BoundHandler, RequestHandler
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.storage_health import record_storage_failure
from broker.server.ledger.rows import JournalRow
from broker.wire import codec as wire
from broker.wire.base import ErrorReply, Request
from broker.wire.cluster.forwarding import ForwardedReply
from broker.wire.events import RosterChanged
from broker.wire.ids import Service
from broker.wire.journal.facts import AnyFact
from broker.wire.messages import AnyEvent, AnyReply, ReplyEnvelope

REQUEST_ID_BYTES = 16
VERSION_MISMATCH_LOG_INTERVAL_MS = 10_000
INVALID_MESSAGE_LOG_INTERVAL_MS = 60_000
_RETRYABLE_CODES = frozenset(
    code.value for code, kind in errors.map_error_codes_to_classes().items() if kind.retryable
)


def _reject_unknown_request(
    _state: object, _batch: Batch, _caller: Caller, request: Request
) -> DeferredReply:
    raise errors.ForbiddenError(f"no service may send {type(request).__name__}")


FALLBACK_HANDLER = BoundHandler(
    RequestHandler(Request, object, _reject_unknown_request, by=frozenset()), None
)
"""Fallback for a request that has no handler, such as one from a newer release."""


class IncomingMessage(msgspec.Struct):
    """A received message with its socket and sender.

    `key` is the public key of a CURVE peer. `address` holds the peer credentials of a local
    process.
    """

    socket: "zmq.Socket[bytes]"
    identity: bytes
    frames: list[bytes]
    key: str = ""
    address: str = ""


class OutgoingReply(msgspec.Struct):
    """A reply. `wrote` is True if the reply is valid only when the batch commits."""

    caller: Caller
    reply: AnyReply
    wrote: bool


class DispatchHooks(NamedTuple):
    """Callbacks through which the subsystems take part in a batch.

    Attributes:
        handlers: The handler for each request type.
        identify: Builds the `Caller` from a message, its request ID and its TTL in milliseconds.
        admit: Authorizes a request and returns it, possibly adjusted for its caller, or raises.
        on_version_mismatch: Called when a process uses another protocol version.
        on_error: Called when a handler raises a `MeshError`.
        on_handled: Called after a request is handled. The reply is None if it was deferred.
        may_write: Returns whether this node may append to the journal now.
        require_replicable: Raises if a standby could not replicate a record.
        on_row_committed: Called for each journal row once it is durable.
        before_commit: Called last before the commit. It may add to the batch.
        on_commit: Called when the facts are durable, before the replies are sent.
    """

    handlers: Mapping[type[Request], BoundHandler]
    identify: Callable[[IncomingMessage, bytes, int], Caller]
    admit: Callable[[Batch, Caller, Request, RequestHandler], Request]
    on_version_mismatch: Callable[[bytes], None]
    on_error: Callable[[Batch, Caller, Request, errors.MeshError], None]
    on_handled: Callable[[Request, AnyReply | None], None]
    may_write: Callable[[], bool]
    require_replicable: Callable[[AnyFact], None]
    on_row_committed: Callable[[AnyFact, JournalRow], None]
    before_commit: Callable[[Batch], None]
    on_commit: Callable[[Batch], None]


class Dispatcher:
    """Turns batches of messages into replies and events."""

    def __init__(self, core: CoreState, hooks: DispatchHooks) -> None:
        self.core = core
        self._hooks = hooks
        self.invalid_messages = 0

    def start_request_batch(self) -> Batch:
        hooks = self._hooks
        return Batch(
            self.core.ledger,
            wall_clock_s(),
            hooks.may_write,
            hooks.on_row_committed,
            hooks.require_replicable,
        )

    def dispatch(self, batch: Batch, incoming: IncomingMessage) -> OutgoingReply | None:
        """Handle one message.

        Return None if the reply is deferred or there is no valid request ID.
        """
        try:
            call = wire.decode_request_envelope(incoming.frames)
        except errors.MeshError as error:
            self.invalid_messages += 1
            self._log_invalid_message(incoming, error)
            request_id = wire.extract_request_id(incoming.frames)
            if request_id is None or len(request_id) != REQUEST_ID_BYTES:
                return None
            caller = self._hooks.identify(incoming, request_id, 0)
            return OutgoingReply(caller, wire.convert_error_to_reply(error), wrote=False)
        caller = self._hooks.identify(incoming, call.request_id, call.ttl_ms)
        return self.handle(batch, caller, call.request)

    def handle(self, batch: Batch, caller: Caller, request: Request) -> OutgoingReply | None:
        """Authorize and handle a decoded request. Return None if the reply is deferred."""
        bound = self._hooks.handlers.get(type(request), FALLBACK_HANDLER)
        if caller.service is Service.CONSOLE and bound.handler.may_change_mesh:
            caller = caller._replace(may_change=True)
        writes_before = batch.writes
        facts_before = len(batch.facts)
        try:
            reply = self._call_handler(batch, caller, request, bound)
        except errors.StorageError:
            raise
        except errors.MeshError as error:
            # Do not audit errors of a remote caller without a grant: its identity is unverified.
            if len(batch.facts) == facts_before and (caller.grant is not None or not caller.key):
                self._hooks.on_error(batch, caller, request, error)
            reply = wire.convert_error_to_reply(error)
        if caller.may_change and len(batch.facts) > facts_before:
            self.core.record_change(caller.request_id)
        if isinstance(reply, DeferredReply):
            self._hooks.on_handled(request, None)
            return None
        self._hooks.on_handled(request, reply)
        if self._uses_stored_replies(bound.handler) and _should_store_reply_for_retries(
            bound.handler, reply, wrote=batch.writes > writes_before
        ):
            batch.store_reply(
                caller.request_id, wire.encode(ReplyEnvelope(caller.request_id, reply))[1]
            )
        # Once the transaction is open, any reply may depend on rows that are not durable yet.
        return OutgoingReply(caller, reply, wrote=batch.writes > 0)

    def dispatch_read_only(self, incoming: IncomingMessage) -> OutgoingReply | None:
        """Handle a read-only request during a commit.

        Return None if it must wait for the commit.
        """
        try:
            call = wire.decode_request_envelope(incoming.frames)
            bound = self._hooks.handlers.get(type(call.request), FALLBACK_HANDLER)
            if not bound.handler.reads:
                return None
            caller = self._hooks.identify(incoming, call.request_id, call.ttl_ms)
            batch = ReadOnlyBatch(self.core.ledger, wall_clock_s(), may_append=lambda: False)
            reply = self._call_handler(batch, caller, call.request, bound)
        except errors.MeshError, WriteDeferredError:
            return None  # an error may need an audit row
        assert not isinstance(reply, DeferredReply), f"read-only handler deferred {call.request}"
        self._hooks.on_handled(call.request, reply)
        return OutgoingReply(caller, reply, wrote=False)

    def finish(self, batch: Batch, outgoing: list[OutgoingReply]) -> list[AnyEvent]:
        """Commit, run the `after_commit` callbacks, and return the events to publish.

        If the commit fails, replies that depend on it become errors. Either way, every entry of
        `outgoing` may be sent afterwards.
        """
        try:
            self._hooks.before_commit(batch)
            batch.commit()
        except errors.StorageError as failure:
            self.rollback(batch, outgoing, failure)
            return batch.events
        if batch.facts:
            head = self.core.ledger.head
            batch.publish(RosterChanged(head.term, head.sequence))
            batch.after_commit.append(lambda: self._hooks.on_commit(batch))
        self._run_after_commit_callbacks(batch)
        for caller, _ in self.core.resolved:
            if caller.may_change and batch.facts:  # a deferred reply follows its change's commit
                self.core.record_change(caller.request_id)
        self._collect_deferred_replies(outgoing)
        return batch.events

    def _run_after_commit_callbacks(self, batch: Batch) -> None:
        """Run the `after_commit` callbacks. A failure here undoes no journal entry or reply."""
        for callback in batch.after_commit:
            try:
                callback()
            except errors.StorageError as failure:
                record_storage_failure(self.core, failure)
        batch.clear_callbacks()

    def rollback(
        self, batch: Batch, outgoing: list[OutgoingReply], failure: errors.StorageError
    ) -> None:
        """Roll back the batch and replace every reply that depended on it with an error."""
        batch.rollback()
        record_storage_failure(self.core, failure)
        self._collect_deferred_replies(outgoing)
        for entry in outgoing:
            if entry.wrote:
                entry.reply = wire.convert_error_to_reply(failure)

    def reply_with_storage_error(
        self, incoming: IncomingMessage, outgoing: list[OutgoingReply], failure: errors.StorageError
    ) -> None:
        """Queue an error reply for the message that was being handled when the ledger failed."""
        request_id = wire.extract_request_id(incoming.frames)
        if request_id is not None:
            # Clear the key to skip the grant lookup: the ledger just failed, and nothing is
            # authorized here.
            caller = self._hooks.identify(replace(incoming, key=""), request_id, 0)
            outgoing.append(OutgoingReply(caller, wire.convert_error_to_reply(failure), wrote=True))

    def _log_invalid_message(self, incoming: IncomingMessage, error: errors.MeshError) -> None:
        """Log a message that cannot be decoded (throttled)."""
        if isinstance(error, errors.UnsupportedVersionError) and not incoming.key:
            # A local process runs another release. `status` reports it.
            self._hooks.on_version_mismatch(incoming.identity)
            if self.core.error_throttle.allow(
                ("wire version",), boottime_ms(), VERSION_MISMATCH_LOG_INTERVAL_MS
            ):
                log(EventName.WORKER_REFUSED, reason=error.detail, hint=error.hint)
        elif self.core.error_throttle.allow(
            ("garbage",), boottime_ms(), INVALID_MESSAGE_LOG_INTERVAL_MS
        ):
            # libzmq has no way to close one particular connection, so this is only logged.
            log(
                EventName.WORKER_REFUSED,
                address=incoming.address,
                reason=f"received an invalid message: {error.detail}",
                count=self.invalid_messages,
            )

    def _collect_deferred_replies(self, outgoing: list[OutgoingReply]) -> None:
        outgoing.extend(
            OutgoingReply(caller, self._wrap_if_forwarded(caller, reply), wrote=True)
            for caller, reply in self.core.resolved
        )
        self.core.resolved.clear()

    def _wrap_if_forwarded(self, caller: Caller, reply: AnyReply) -> AnyReply:
        if caller.forwarded is None:
            return reply
        envelope = wire.encode(ReplyEnvelope(caller.request_id, reply))[1]
        is_storable = self._hooks.handlers[caller.forwarded.request].handler.remembered
        is_storable = is_storable and not isinstance(reply, ErrorReply)
        is_unchanged = caller.request_id not in self.core.changes
        return ForwardedReply(envelope, self.core.ledger.head.sequence, is_storable, is_unchanged)

    def _call_handler(
        self, batch: Batch, caller: Caller, request: Request, bound: BoundHandler
    ) -> AnyReply | DeferredReply:
        request = self._hooks.admit(batch, caller, request, bound.handler)
        if self._uses_stored_replies(bound.handler):
            stored_reply = self.core.ledger.stored_reply(caller.request_id)
            if stored_reply is not None:
                return wire.decode_reply_envelope([wire.VERSION_FRAME, stored_reply]).reply
        return bound.handle(batch, caller, request)

    def _uses_stored_replies(self, handler: RequestHandler) -> bool:
        """Without the database, work can still be completed: its lease rejects a repetition."""
        return handler.remembered and not (handler.always and self.core.ledger.is_offline)


def _should_store_reply_for_retries(
    handler: RequestHandler, reply: AnyReply, *, wrote: bool
) -> bool:
    """Return whether to store this reply, so that a retry of the request gets it again.

    A retryable error has no effect except its audit row, so its retry must be handled afresh.
    """
    if handler.always:
        return True
    retryable = isinstance(reply, ErrorReply) and (
        reply.retry_after_ms > 0 or reply.code in _RETRYABLE_CODES
    )
    return wrote and not retryable
