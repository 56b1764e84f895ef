"""Detect the hook events `revoked`, `ca_changed` and `crl_changed`, and queue their hooks.

An event is stored in the ledger's local table until a renewal worker has run its hooks, so it
survives a crash but a hook may run twice. An event whose hooks keep failing is dropped after a few
attempts, because nothing depends on it.

- `revoked` fires once per identity, when a verified CRL or bundle lists the live certificate.
- `ca_changed` fires when the roots in the chain file change and match the trusted roots. A renewal
  writes that file, so a hook that copies it always finds the new one.
- `crl_changed` fires when the content of `trust/crl.pem` changes, including its first version.
  Services read that file only when they reload.
"""

import hashlib

import msgspec

from broker.common.errors import MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.settings.hooks import HookEvent
from broker.server.authority.signing import trust
from broker.server.authority.signing.crl import load_crls
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.holders.renewal_scheduling.state import (
    HookEventCache,
    RenewalState,
    StoredHookEventState,
)
from broker.server.rules.pki.crl import is_serial_listed_in_crl
from broker.server.rules.policy.renewal_schedule import Backoff
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.processes.work import RunHooks, RunHooksResult, WorkFailed

LOCAL_HOOK_EVENTS = "happenings"
ATTEMPTS_MAX = 5
HOOK_EVENT = "hook event"
CRL_FILE = "crl.pem"
"""The roster-sync worker replaces this file atomically. It is at most one megabyte."""

Key = tuple[str, str]


def detect_hook_events(renewal: RenewalState, batch: Batch) -> None:
    """Detect new hook events and persist them."""
    if renewal.node.membership is None or not renewal.node.own_certificate.present:
        return
    cache = renewal.hook_events
    events = _load_hook_events(renewal)
    revocation_key = cache.revocation_key
    crl_stat = cache.crl_stat

    def reset_change_detection_after_rollback() -> None:
        """After a ledger rollback, forget the changes just seen so they are detected again."""
        cache.revocation_key = revocation_key
        cache.crl_stat = crl_stat

    batch.on_rollback.append(reset_change_detection_after_rollback)
    updated = _detect_local_node_revocation(renewal, cache, _detect_ca_change(renewal, events))
    updated = _detect_crl_change(renewal, cache, updated)
    if updated == events:
        return
    batch.set_node_local_value(LOCAL_HOOK_EVENTS, encode_untagged_struct(updated))
    batch.after_commit.append(lambda: setattr(cache, "events", updated))
    if set(updated.waiting) - set(events.waiting):
        batch.publish(WorkAvailable(Service.RENEWAL))


def list_runnable_hook_work_items(
    renewal: RenewalState, caller: Caller
) -> list[tuple[Key, RunHooks]]:
    """Return the hook events that are ready to run, each with its lease key."""
    if renewal.node.membership is None:
        return []
    work = []
    for event in _load_hook_events(renewal).waiting:
        key = (HOOK_EVENT, event)
        backoff = renewal.backoff.get((HOOK_EVENT, event))
        if not renewal.processes.leases.is_item_leased(key) and (
            backoff is None or backoff.has_elapsed(caller.now_ms)
        ):
            work.append((key, RunHooks(renewal.node.host, event)))
    return work


def record_hook_result(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    item: RunHooks,
    result: RunHooksResult | WorkFailed,
) -> None:
    """Remove an event whose hooks have run, or schedule a retry if one failed."""
    key = (HOOK_EVENT, item.event)
    settings = renewal.settings.renewal
    backoff = renewal.backoff.get(key, Backoff()).compute_next_backoff_after_failure(
        caller.now_ms, min_ms=settings.backoff_min.ms, max_ms=settings.backoff_max.ms
    )
    if result.detail and backoff.failures < ATTEMPTS_MAX:
        batch.after_commit.append(lambda: renewal.backoff.update({key: backoff}))
        return
    if result.detail:
        log(EventName.HOOK_FAILED, hook_event=item.event, detail=f"giving up: {result.detail}")
    events = _load_hook_events(renewal)
    remaining = msgspec.structs.replace(
        events, waiting=tuple(event for event in events.waiting if event != item.event)
    )
    batch.set_node_local_value(LOCAL_HOOK_EVENTS, encode_untagged_struct(remaining))

    def remove_hook_event_and_backoff() -> None:
        renewal.hook_events.events = remaining
        renewal.backoff.pop(key, None)

    batch.after_commit.append(remove_hook_event_and_backoff)


def _load_hook_events(renewal: RenewalState) -> StoredHookEventState:
    cache = renewal.hook_events
    if cache.events is None:
        raw = renewal.ledger.get_local_value(LOCAL_HOOK_EVENTS)
        try:
            cache.events = (
                decode_untagged_struct(raw, StoredHookEventState) if raw else StoredHookEventState()
            )
        except MeshError as error:
            log(
                EventName.STORAGE_FAILED,
                detail=f"cannot read the pending hook events: {error.detail}",
            )
            cache.events = StoredHookEventState()
    return cache.events


def _detect_ca_change(renewal: RenewalState, events: StoredHookEventState) -> StoredHookEventState:
    assert renewal.node.membership is not None
    roots = renewal.node.own_certificate.roots
    if (
        not roots
        or roots == events.roots
        or roots != trust.get_root_fingerprints(trust.read_from_membership(renewal.node.membership))
    ):
        return events
    updated = msgspec.structs.replace(events, roots=roots)
    # The roots that arrive with the first certificate are not a change.
    return _copy_with_pending_hook_event(updated, "ca_changed") if events.roots else updated


def _detect_local_node_revocation(
    renewal: RenewalState, cache: HookEventCache, events: StoredHookEventState
) -> StoredHookEventState:
    node = renewal.node
    assert node.membership is not None
    member_id = node.membership.member_id
    bundle = node.mesh_view.bundle
    version = (bundle.head.term, bundle.bundle_sequence) if bundle else None
    revocation_key = (node.own_certificate.serial, version, renewal.authority.crls_installed)
    if events.revoked == member_id or cache.revocation_key == revocation_key:
        return events
    cache.revocation_key = revocation_key
    if not _is_local_node_revoked(renewal, member_id):
        return events
    log(EventName.MEMBER_REVOKED, host=node.host, serial=node.own_certificate.serial)
    return _copy_with_pending_hook_event(
        msgspec.structs.replace(events, revoked=member_id), "revoked"
    )


def _detect_crl_change(
    renewal: RenewalState, cache: HookEventCache, events: StoredHookEventState
) -> StoredHookEventState:
    path = renewal.paths.trust / CRL_FILE
    try:
        stat = path.stat()
        crl_stat = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
        if cache.crl_stat == crl_stat:
            return events
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError:
        return events  # missing or unreadable: the next check retries
    cache.crl_stat = crl_stat
    if digest == events.lists:
        return events
    return _copy_with_pending_hook_event(
        msgspec.structs.replace(events, lists=digest), "crl_changed"
    )


def _is_local_node_revoked(renewal: RenewalState, member_id: str) -> bool:
    bundle = renewal.node.mesh_view.bundle
    serial = renewal.node.own_certificate.serial
    if bundle is not None and (
        member_id in bundle.revoked_members or serial in bundle.revoked_serials
    ):
        return True
    if bundle is not None and serial in bundle.outgrown_serials:
        return False  # revoked only for an outdated name; the member itself is still active
    stored = load_crls(renewal.ledger)
    return stored is not None and any(
        is_serial_listed_in_crl(der, int(serial, 16)) for der in (stored.crl, *stored.others) if der
    )


def _copy_with_pending_hook_event(
    events: StoredHookEventState, event: HookEvent
) -> StoredHookEventState:
    waiting = tuple(dict.fromkeys((*events.waiting, event)))
    return msgspec.structs.replace(events, waiting=waiting)
