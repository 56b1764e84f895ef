"""Run one change to this node's sealed keys at a time.

The operator's secret is verified in a background thread. The result is applied only if the CA key
directory has not changed in the meantime.
"""

from collections.abc import Callable
from functools import partial

from broker.common import errors
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.server.authority.keys.state import AuthorityState, KeySlotChange
from broker.server.authority.signing import unlock
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.wire.codec import convert_error_to_reply
from broker.wire.journal.facts import AuthorityUnlockFailed
from broker.wire.messages import AnyReply

ResultCallback = Callable[[Batch, KeySlotChange, object], None]


def finish(authority: AuthorityState, batch: Batch, change: KeySlotChange, reply: AnyReply) -> None:
    """End a change and reply to its caller, once the batch has committed."""

    def send_reply() -> None:
        authority.keys.change = None
        authority.core.resolve_deferred_reply(change.caller.request_id, reply)

    batch.after_commit.append(send_reply)


def abort(authority: AuthorityState, change: KeySlotChange, error: errors.MeshError) -> None:
    """End a key slot change and reply to its caller with `error`."""
    if authority.keys.change is change:
        authority.keys.change = None
    authority.core.resolve_deferred_reply(change.caller.request_id, convert_error_to_reply(error))


def get_pending(authority: AuthorityState, now_ms: int) -> KeySlotChange | None:
    """Return the key slot change in progress, discarding it if its request has timed out."""
    change = authority.keys.change
    if change is not None and now_ms >= change.until_ms:
        # Its background job may still be running; the result will be discarded.
        change = authority.keys.change = None
    return change


def defer_if_retry(
    authority: AuthorityState, caller: Caller, operator: str
) -> DeferredReply | None:
    """Return DEFERRED if this request is a retry of the change in progress, otherwise None.

    Raises:
        BusyError: A different change is in progress.
    """
    change = get_pending(authority, caller.now_ms)
    if change is None:
        authority.core.limiter.raise_if_local_auth_locked_out(
            unlock.make_passphrase_rate_limit_key(operator), caller.now_ms
        )
        return None
    if change.caller.request_id == caller.request_id:
        change.until_ms = caller.now_ms + caller.ttl_ms
        authority.core.defer_reply(caller, change.until_ms)
        return DEFERRED
    raise errors.BusyError(
        "another command is changing the CA key's unlock methods",
        hint="try again when it has finished",
        retry_after_ms=1000,
    )


def start(
    authority: AuthorityState,
    caller: Caller,
    operator: str,
    job: Callable[[], object],
    on_result: ResultCallback,
) -> DeferredReply:
    until_ms = caller.now_ms + caller.ttl_ms
    change = KeySlotChange(caller, operator, unlock.get_stored_ca_or_raise(authority), until_ms)

    def on_done(batch: Batch, outcome: object) -> None:
        if authority.keys.change is not change:
            return  # the change timed out; discard the result
        rollback_error = errors.StorageError(
            "the ledger write failed; no slot was changed", hint="free up disk space"
        )
        batch.on_rollback.append(partial(abort, authority, change, rollback_error))
        error = _get_outcome_error(authority, batch, change, outcome)
        if error is None:
            on_result(batch, change, outcome)
        else:
            fail_after_batch(authority, batch, change, error)

    if not authority.core.background.submit(job, on_done):
        raise errors.BusyError("too many passphrase checks are in progress", retry_after_ms=1000)
    authority.keys.change = change
    authority.core.defer_reply(caller, until_ms)
    return DEFERRED


def _get_outcome_error(
    authority: AuthorityState, batch: Batch, change: KeySlotChange, outcome: object
) -> errors.MeshError | None:
    """Return the error that ends a key slot change, if any.

    A wrong passphrase is recorded and throttled.
    """
    if isinstance(outcome, errors.BadPassphraseError):
        authority.core.limiter.record_local_auth_failure(
            unlock.make_passphrase_rate_limit_key(change.operator), change.caller.now_ms
        )
        log(
            EventName.CA_UNLOCK_FAILED,
            operator=change.operator,
            detail="wrong passphrase for a slot change",
        )
        if authority.node.is_active_primary:
            batch.append(AuthorityUnlockFailed("passphrase"), change.operator)
    if isinstance(outcome, errors.MeshError):
        return outcome
    if isinstance(outcome, BaseException):
        log(EventName.CA_UNLOCK_FAILED, detail=f"key derivation failed: {type(outcome).__name__}")
        return errors.InternalError("key derivation failed", hint="see log/broker.log")
    return build_files_changed_error() if authority.keys.vault is not change.vault else None


def fail_after_batch(
    authority: AuthorityState, batch: Batch, change: KeySlotChange, error: errors.MeshError
) -> None:
    """Fail a key slot change when the batch ends, whether it commits or rolls back."""
    batch.after_commit.append(partial(abort, authority, change, error))
    batch.on_rollback.append(partial(abort, authority, change, error))


def build_files_changed_error() -> errors.ConflictError:
    return errors.ConflictError(
        "the CA files changed during the slot change", hint="check the current slots and try again"
    )
