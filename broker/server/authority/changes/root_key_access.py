"""Add or erase the passphrase's copy of the root key on this node.

That copy saves fetching the recovery kit, but a weak passphrase can be guessed from the disk. Both
changes need the kit, and a copy is erased only after the kit has opened the journal's.
"""

from functools import partial

from broker.common import errors
from broker.common.display.root_key import SHARE_COMMAND
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.server.authority.keys import root_key
from broker.server.authority.keys import vault as vaults
from broker.server.authority.keys.state import AuthorityState, KeySlotChange
from broker.server.authority.signing import key_changes, unlock
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.rules.pki import seal, shared_root_key, slots
from broker.server.rules.pki.recovery_kit import parse_recovery_secret
from broker.server.rules.pki.seal_format import CASecretEncryptor, KDFCost, make_argon2_cost
from broker.wire.authority.recovery_kit import RootKeyAccessReply, SetRootKeyAccess
from broker.wire.ids import Service
from broker.wire.journal.facts import KeySlotAdded, KeySlotRemoved
from broker.wire.reasons import Reason

AUDIT_SLOT = "root-key"
"""The audit log shows the copy as a passphrase slot with this ID."""


@handler(by=Service.CONSOLE, decision=True)
def set_access(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: SetRootKeyAccess
) -> DeferredReply:
    """Change what opens the active CA's root key here.

    Raises:
        BadPassphraseError: The kit or the passphrase is wrong.
        ConflictError: The copy to erase is the only one, or the root is about to be replaced.
    """
    vault = unlock.get_stored_ca_or_raise(authority)
    if (deferred := key_changes.defer_if_retry(authority, caller, request.operator)) is not None:
        return deferred
    if not request.kit or request.erase == bool(request.passphrase):
        raise errors.MalformedMessageError("the request needs a kit, and a passphrase or erase")
    if (rollover := authority.node.rollover()) is not None and rollover.phase == "trusting":
        raise errors.ConflictError(
            "this root is about to be replaced",
            hint=t"repeat the command after: {Command('certmesh ca rollover finish')} (or abort)",
            reason=Reason.ROLLOVER_IN_PROGRESS,
        )
    copies = root_key.require_copies(authority, vault, has_kit=True)
    if request.erase:
        job = partial(_erase, copies, request.kit)
    else:
        cost = make_argon2_cost(authority.settings.ca.kdf_memory, authority.settings.ca.kdf_passes)
        sealer = CASecretEncryptor(vault.sealed.mesh_id, authority.core.random_bytes, caller.now)
        job = partial(_add, copies, request, cost, sealer)
    return key_changes.start(authority, caller, request.operator, job, partial(_store, authority))


def _add(
    copies: root_key.RootKeyCopies,
    request: SetRootKeyAccess,
    cost: KDFCost,
    sealer: CASecretEncryptor,
) -> seal.SealedKeys:
    sealed = copies.vault.sealed
    key = copies.decrypt(b"", request.kit)
    slot_id = seal.unlock_ca_keys_with_passphrase(sealed, request.passphrase).slot_id
    existing = (copies.local or sealed).root_key_copies
    if any(copy.slot_id == slot_id for copy in existing):
        return sealed.with_root_key_copies(existing)
    added = sealer.encrypt_root_key_with_passphrase(key, request.passphrase, cost, slot_id)
    return sealed.with_root_key_copies((*existing, added))


def _erase(copies: root_key.RootKeyCopies, kit: str) -> seal.SealedKeys:
    if not copies.shared:
        raise errors.ConflictError(
            "the root key is not shared, so this host's copy may be the only one",
            hint=t"first run: {SHARE_COMMAND}",
        )
    vault = copies.vault
    shared_root_key.decrypt(copies.shared, vault.root, vault.sealed, parse_recovery_secret(kit))
    return slots.remove_passphrase_root_keys(vault.sealed)


def _store(authority: AuthorityState, batch: Batch, change: KeySlotChange, outcome: object) -> None:
    assert isinstance(outcome, seal.SealedKeys)
    directory = authority.paths.authority
    opens = outcome.has_passphrase_root_key
    changed = outcome != change.vault.sealed or opens != root_key.opens_with_passphrase(authority)
    try:
        if not opens:  # this includes a retiring CA, whose root key has no further use
            for sibling, stored in vaults.iter_siblings(directory, outcome.mesh_id):
                vaults.update(sibling, stored, slots.remove_passphrase_root_keys(stored.sealed))
        authority.keys.vault = vaults.update(directory, change.vault, outcome)
    except errors.MeshError as error:
        key_changes.fail_after_batch(authority, batch, change, error)
        return
    if changed:
        _record(authority, batch, change.operator, is_added=opens)
    key_changes.finish(authority, batch, change, RootKeyAccessReply(opens, changed))


def _record(authority: AuthorityState, batch: Batch, operator: str, *, is_added: bool) -> None:
    event = EventName.CA_SLOT_ADDED if is_added else EventName.CA_ROOT_KEY_RESTRICTED
    log(event, slot=AUDIT_SLOT, kind="passphrase", operator=operator)
    if authority.node.is_active_primary:
        record = KeySlotAdded if is_added else KeySlotRemoved
        batch.append(record(authority.node.host, AUDIT_SLOT, "passphrase"), operator)
