"""Add and remove the key slots that unlock this node's CA key.

A change is authorized by one of the CA's passphrases, which is verified in a background thread.
The recovery kit can authorize a new passphrase, which is how a lost one is replaced.

Adding a slot writes the journal entry, the slot's file and the key directory, in that order, and
then updates memory and replies. A crash leaves either no slot or a working one, and every existing
slot is in the audit log. Removing a slot writes the key directory first, then the journal entry,
and then cleans up. A slot that the audit log shows as removed is therefore gone. If the entry
cannot be written, the slot is gone too: the caller gets the storage error and the process log
records the removal.

The reply to an addition is not stored for retries, because for a TOTP slot it contains the secret,
which must not be in the ledger. Instead, the ID of the request that added the newest slot is
stored, so that a retry after a crash does not add a second one.
"""

from functools import partial

from msgspec.structs import replace

from broker.common import errors
from broker.common.display.formatting import format_datetime
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.keys import inactive_ca_keys, recovery_kit, root_key
from broker.server.authority.keys.key_slot_secret_files import (
    delete_slot_secret_file,
    write_slot_secret,
)
from broker.server.authority.keys.state import AuthorityState, KeySlotChange, NewKeySlot
from broker.server.authority.keys.vault import StoredCA, install_ca_key_directory
from broker.server.authority.signing import key_changes, unlock
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.rules.pki import shared_root_key, slots, wrapping_keys
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.server.rules.pki.seal import unlock_ca_keys_with_passphrase
from broker.server.rules.pki.seal_format import (
    KDF_LANES,
    CASecretEncryptor,
    KDFCost,
    KeySlot,
    SealedKeys,
)
from broker.server.rules.pki.totp import SECRET_BYTES as TOTP_SECRET_BYTES
from broker.server.rules.pki.totp import build_otpauth_uri, format_totp_key
from broker.wire.authority import key_slots
from broker.wire.base import ErrorReply
from broker.wire.codec import convert_error_to_reply, encode
from broker.wire.command_spans import pack
from broker.wire.events import CALockStateChanged, RosterSyncRequested
from broker.wire.ids import Service
from broker.wire.journal.facts import KeySlotAdded, KeySlotRemoved
from broker.wire.messages import ReplyEnvelope

LOCAL_ADDED = "slots.added"
"""Ledger key for the request ID and slot ID of the newest slot, written with its row."""


@handler(by=Service.CONSOLE, decision=True)
def add_key_slot(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: key_slots.AddKeySlot
) -> key_slots.KeySlotChangeReply | DeferredReply:
    """Add an unlock slot and reply once it is usable.

    Raises:
        BadPassphraseError: The passphrase or the recovery kit is wrong.
        ForbiddenError: The policy does not allow unattended slots.
        ConflictError: A slot of this kind already exists, or there are too many slots.
        NotFoundError: The peer is not an active member.
        PeerUnreachableError: The peer did not store its key share.
    """
    vault = unlock.get_stored_ca_or_raise(authority)
    if (deferred := key_changes.defer_if_retry(authority, caller, request.operator)) is not None:
        return deferred
    if (existing := _find_already_added(authority, vault, caller)) is not None:
        return key_slots.KeySlotChangeReply(
            existing.slot_id, existing.kind, note=_format_slot_added_notice(authority, existing)
        )
    peer = _check_slot_kind_allowed(authority, vault.sealed, request)
    cost = KDFCost(
        authority.settings.ca.kdf_memory // 1024, authority.settings.ca.kdf_passes, KDF_LANES
    )
    sealer = CASecretEncryptor(vault.sealed.mesh_id, authority.core.random_bytes, caller.now)
    if request.kit:
        copies = root_key.find_copies_for_new_passphrase(authority, vault)
        next_copies = _find_next_root_key(authority)
        job = partial(_generate_with_kit, vault.sealed, request, copies, next_copies, sealer, cost)
    else:
        job = partial(_generate_key_slot, vault.sealed, request, peer, sealer, cost)
    return key_changes.start(
        authority,
        caller,
        request.operator,
        job,
        partial(_commit_or_wait_for_peer, authority),
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def handle_remove_key_slot(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: key_slots.RemoveKeySlot
) -> DeferredReply:
    """Remove an unlock slot.

    Raises:
        NotFoundError: The slot does not exist.
        ConflictError: It is the last passphrase slot, or the only one that unlocks a root key.
        BadPassphraseError: The passphrase does not unlock any of the remaining slots.
    """
    vault = unlock.get_stored_ca_or_raise(authority)
    if (deferred := key_changes.defer_if_retry(authority, caller, request.operator)) is not None:
        return deferred
    slot = vault.sealed.find_slot(request.slot_id)
    if slot is None:
        raise errors.NotFoundError(
            f"slot {request.slot_id[:64]!r} does not exist", hint=Command("certmesh ca slot list")
        )
    inactive_ca_keys.require_slot_unused(authority.paths.authority, slot.slot_id)
    job = partial(slots.remove_slot, vault.sealed, request.passphrase, request.slot_id)
    return key_changes.start(
        authority, caller, request.operator, job, partial(_apply_slot_removal, authority, slot)
    )


def journal_and_install(
    authority: AuthorityState, batch: Batch, change: KeySlotChange, new_slot: NewKeySlot
) -> None:
    """Journal a new key slot. After the commit, write it to the CA key directory and reply."""
    slot = new_slot.slot
    rollback_error = errors.StorageError(
        "the ledger write failed; no slot was added", hint="free up disk space"
    )
    batch.on_rollback.append(partial(key_changes.abort, authority, change, rollback_error))
    if authority.node.is_active_primary:
        batch.append(KeySlotAdded(authority.node.host, slot.slot_id, slot.kind), change.operator)
    batch.set_node_local_value(LOCAL_ADDED, change.caller.request_id + slot.slot_id.encode())

    def install_slot_and_reply() -> None:
        authority.keys.change = None
        authority.core.resolve_deferred_reply(
            change.caller.request_id, _install_key_slot(authority, change, new_slot)
        )

    batch.after_commit.append(install_slot_and_reply)
    batch.publish(CALockStateChanged(authority.keys.state))


def _find_already_added(
    authority: AuthorityState, vault: StoredCA, caller: Caller
) -> KeySlot | None:
    """Return the passphrase key slot that this request already added, if it is a retry.

    This handles a retry after a broker restart. Retries for other kinds of key slot are rejected,
    because only one such slot may exist or its secret is shown only once.
    """
    stored = authority.ledger.get_local_value(LOCAL_ADDED) or b""
    if stored[: len(caller.request_id)] != caller.request_id:
        return None
    slot = vault.sealed.find_slot(stored[len(caller.request_id) :].decode())
    return slot if slot is not None and slot.kind == "passphrase" else None


def _check_slot_kind_allowed(
    authority: AuthorityState, sealed: SealedKeys, request: key_slots.AddKeySlot
) -> tuple[str, str]:
    """Check that this kind of key slot may be added.

    For a peer slot, whose secret is split with another node, return that node's name and ID.
    """
    kind = request.slot_kind
    if bool(request.kit) == bool(request.passphrase) or (request.kit and kind != "passphrase"):
        raise errors.MalformedMessageError(
            "a new slot needs either a passphrase or, only for a passphrase slot, the recovery kit"
        )
    if kind == "recovery":
        raise errors.ConflictError(
            "a recovery slot needs a new recovery kit, which this request does not create",
            hint=Command("certmesh ca slot add recovery"),
        )
    if (
        kind in key_slots.UNATTENDED_SLOT_KINDS
        and not unlock.get_mesh_row_or_raise(authority).policy.unattended
    ):
        raise errors.ForbiddenError(
            f"the policy does not allow unattended unlocking, which a {kind} slot provides",
            hint=Command("certmesh ca policy set unattended=true"),
        )
    if kind in {"credential", "totp"} and sealed.list_key_slots_of_kinds(kind):
        raise errors.ConflictError(
            f"a {kind} slot already exists",
            hint=t"remove it first: {Command('certmesh ca slot list')}",
            already=True,
        )
    return (
        _check_peer_may_hold_key_share(authority, sealed, request.peer)
        if kind == "peer"
        else ("", "")
    )


def _check_peer_may_hold_key_share(
    authority: AuthorityState, sealed: SealedKeys, peer: str
) -> tuple[str, str]:
    """Check that member `peer` may store a share of the unlock secret; return its name and ID."""
    unlock.get_mesh_row_or_raise(authority)
    if peer == authority.node.host:
        raise errors.ConflictError(
            "a host cannot be its own unlock peer", hint="specify another host with --peer HOST"
        )
    member = authority.ledger.member_by_host(peer)
    if member is None:
        raise errors.NotFoundError(
            f"{peer[:64]!r} is not an active host", hint=Command("certmesh host list")
        )
    if any(slot.peer_id == member.member_id for slot in sealed.list_key_slots_of_kinds("peer")):
        raise errors.ConflictError(
            f"a peer slot for {peer} already exists",
            hint=t"remove that slot first: {Command('certmesh ca slot list')}",
            already=True,
        )
    return member.host, member.member_id


def _generate_key_slot(
    sealed: SealedKeys,
    request: key_slots.AddKeySlot,
    peer: tuple[str, str],
    sealer: CASecretEncryptor,
    cost: KDFCost,
) -> NewKeySlot:
    """Verify the passphrase and generate the slot. Runs in a background thread."""
    if request.slot_kind == "passphrase":
        updated, slot = slots.add_passphrase_slot(
            sealed, request.passphrase, request.new, cost, sealer
        )
        return NewKeySlot(updated, slot)
    unlocked = unlock_ca_keys_with_passphrase(sealed, request.passphrase)
    secret = sealer.entropy(slots.SECRET_BYTES)
    peer_share = b""
    totp_secret = b""
    slot_secret = secret
    if request.slot_kind == "peer":
        peer_share = sealer.entropy(slots.SECRET_BYTES)
        slot_secret = slots.PeerUnlockKeyShares(secret, peer_share).secret
    elif request.slot_kind == "totp":
        totp_secret = sealer.entropy(TOTP_SECRET_BYTES)
    updated, slot = slots.add_key_slot_for_random_secret(
        sealed, unlocked, request.slot_kind, slot_secret, sealer, peer=peer, guarded=totp_secret
    )
    return NewKeySlot(updated, slot, secret, peer_share, totp_secret)


def _find_next_root_key(authority: AuthorityState) -> root_key.RootKeyCopies | None:
    """Return the root key of a pending rollover, if a passphrase set by the kit should open it."""
    row = authority.node.rollover()
    if row is None or row.phase != "trusting":
        return None
    stored = inactive_ca_keys.load_inactive_ca(authority.paths.authority, row.pin)
    return None if stored is None else root_key.find_copies_for_new_passphrase(authority, stored)


def _generate_with_kit(
    sealed: SealedKeys,
    request: key_slots.AddKeySlot,
    copies: root_key.RootKeyCopies | None,
    next_copies: root_key.RootKeyCopies | None,
    sealer: CASecretEncryptor,
    cost: KDFCost,
) -> NewKeySlot:
    """Verify the recovery kit and generate a passphrase slot. Runs in a background thread."""
    opened = shared_root_key.unlock(sealed, parse_recovery_secret(request.kit))
    key = None if copies is None else copies.decrypt(b"", request.kit)
    updated, slot = slots.add_passphrase_to_unlocked(
        sealed, opened, request.new, cost, sealer, root_key=key
    )
    if next_copies is None:
        return NewKeySlot(updated, slot)
    before = next_copies.vault
    key = next_copies.decrypt(b"", request.kit)
    copy = sealer.encrypt_root_key_with_passphrase(key, request.new, cost, slot.slot_id)
    keys = wrapping_keys.sync_key_slots_from_active_ca(before.sealed, updated)
    keys = replace(keys, more_roots=(*keys.more_roots, copy))
    return NewKeySlot(updated, slot, next_ca=(before, StoredCA(before.root, before.issuing, keys)))


def _commit_or_wait_for_peer(
    authority: AuthorityState, batch: Batch, change: KeySlotChange, outcome: object
) -> None:
    assert isinstance(outcome, NewKeySlot)
    if outcome.peer_share:
        # Keep the slot in memory only, until the peer has stored its key share.
        change.new_slot = outcome
        batch.publish(RosterSyncRequested())
    else:
        journal_and_install(authority, batch, change, outcome)


def _install_key_slot(
    authority: AuthorityState, change: KeySlotChange, new_slot: NewKeySlot
) -> key_slots.KeySlotChangeReply | ErrorReply:
    slot = new_slot.slot
    vault = change.vault
    try:
        if authority.keys.vault is not vault:
            raise key_changes.build_files_changed_error()
        path = write_slot_secret(authority.paths, slot, new_slot.secret)
        _replace_sealed_keys(authority, vault, new_slot.sealed)
        if new_slot.next_ca is not None:
            inactive_ca_keys.replace_if_unchanged(authority.paths.authority, *new_slot.next_ca)
    except errors.MeshError as failure:
        log(EventName.STORAGE_FAILED, detail=f"cannot store slot {slot.slot_id}: {failure.detail}")
        return convert_error_to_reply(failure)
    log(EventName.CA_SLOT_ADDED, slot=slot.slot_id, kind=slot.kind, operator=change.operator)
    node = authority.node
    totp_secret = new_slot.totp_secret
    mesh = f"{node.membership.mesh_name} " if node.membership else ""
    name = f"{mesh}CA on {node.host} {format_datetime(slot.created_at)}"
    return key_slots.KeySlotChangeReply(
        slot_id=slot.slot_id,
        slot_kind=slot.kind,
        secret_path=str(path) if path is not None and slot.kind != "peer" else "",
        totp_uri=build_otpauth_uri(totp_secret, name) if totp_secret else "",
        totp_key=format_totp_key(totp_secret) if totp_secret else "",
        note=_format_slot_added_notice(authority, slot),
    )


def _format_slot_added_notice(authority: AuthorityState, slot: KeySlot) -> str:
    """Return a reminder to add the new passphrase on the other CA nodes too, or ""."""
    node = authority.node
    if slot.kind != "passphrase" or len(node.get_election_inputs().key_holders) <= 1:
        return ""
    return f"the passphrase was added on {node.host} only; add it on the other key holders too"


def _apply_slot_removal(
    authority: AuthorityState, slot: KeySlot, batch: Batch, change: KeySlotChange, outcome: object
) -> None:
    assert isinstance(outcome, SealedKeys)
    try:
        # Update inactive vaults first: after a crash in between, the removal can be requested
        # again.
        inactive_ca_keys.remove_slot_from_inactive_cas(authority.paths.authority, slot.slot_id)
        _replace_sealed_keys(authority, change.vault, outcome)
    except errors.MeshError as failure:
        key_changes.fail_after_batch(authority, batch, change, failure)
        return
    delete_slot_secret_file(authority.paths, slot, outcome)
    if slot.kind == "recovery":
        recovery_kit.record_slot_removal(batch, slot)
    log(EventName.CA_SLOT_REMOVED, slot=slot.slot_id, kind=slot.kind, operator=change.operator)
    if authority.node.is_active_primary:
        batch.append(KeySlotRemoved(authority.node.host, slot.slot_id, slot.kind), change.operator)
    answer = key_slots.KeySlotChangeReply(
        slot.slot_id, slot.kind, **pack(note=_format_slot_removed_notice(authority, slot))
    )
    request_id = change.caller.request_id
    batch.store_reply(request_id, encode(ReplyEnvelope(request_id, answer))[1])
    key_changes.finish(authority, batch, change, answer)
    batch.publish(CALockStateChanged(authority.keys.state))


def _format_slot_removed_notice(authority: AuthorityState, slot: KeySlot) -> Wording:
    if slot.kind == "recovery":
        return Sentence(
            t"backups of {authority.node.host} fail until you make a new recovery kit: "
            t"{Command('certmesh ca slot add recovery')}"
        )
    if slot.kind == "peer":
        return (
            f"{unlock.get_key_share_peer_hostname(authority, slot)} still "
            f"stores its key share, but it "
            "no longer "
            "unlocks "
            "anything"
        )
    if slot.kind == "passphrase" and len(authority.node.get_election_inputs().key_holders) > 1:
        return (
            f"the passphrase was removed on {authority.node.host} only; remove it on the other "
            "key holders too"
        )
    return ""


def _replace_sealed_keys(authority: AuthorityState, vault: StoredCA, sealed: SealedKeys) -> None:
    """Write the vault with the new slots and make it the in-memory vault.

    Raises:
        StorageError: The write failed; the old vault is still in place.
        LedgerDamagedError: The vault on disk differs from the one in memory.
    """
    install_ca_key_directory(
        authority.paths.authority, vault.root, vault.issuing, sealed, replace=True
    )
    authority.keys.vault = StoredCA(vault.root, vault.issuing, sealed)
