"""Check that a backup holds the kit owner's CA, and not one that somebody else made.

Decryption does not prove that. Every backup names the public recovery key, so whoever stores one
can encrypt another CA, with settings of their choice, for the same kit.
"""

from contextlib import suppress

from broker.common import kit_text
from broker.common.errors import BackupRejectedError
from broker.common.sentences import Command
from broker.server.authority.keys.vault import StoredCA
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki import chain, seal_format
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.cluster.backup import BackupOrigin, RestoreParams
from broker.wire.codec import decode_journal_record
from broker.wire.journal.records.authority import RolloverStarted


def verify(ledger: Ledger, vault: StoredCA, slot_id: str, params: RestoreParams) -> BackupOrigin:
    """Return what vouches for the CA, whose keys the kit has opened through `slot_id`.

    Raises:
        BackupRejectedError: The CA neither has an expected fingerprint nor succeeds one that has.
    """
    kit = kit_text.parse(params.kit)
    if _was_made_with_secret(vault.sealed, slot_id, kit.secret):
        return "secret"
    pins = {params.pin, kit.pin} - {""}
    if not pins:
        return "unknown"
    claimed = set(pins)
    for payload in ledger.list_payloads("ca.rollover_started", 0):
        record = decode_journal_record(payload)
        assert isinstance(record, RolloverStarted)
        retiring = compute_sha256_fingerprint(record.retiring_root)
        if retiring in claimed:
            claimed.add(compute_sha256_fingerprint(record.root))
        if retiring in pins and _is_cross_signed(record):
            pins.add(compute_sha256_fingerprint(record.root))
    root = compute_sha256_fingerprint(vault.root)
    if root in pins:
        return "fingerprint"
    if root in claimed and not params.pin:
        return "unknown"  # a rollover without the old root key leaves no proof
    raise BackupRejectedError(
        "this backup may be forged: its CA does not have the expected fingerprint",
        hint=t"use a different backup; if you replaced the CA after making the kit, add --pin "
        t"with the root's sha256; {Command('certmesh ca show', on='a host that you trust')}",
    )


def _was_made_with_secret(sealed: seal_format.SealedKeys, slot_id: str, secret: bytes) -> bool:
    """The slot from `init` needs the secret. Later ones are made with the public key."""
    slot = sealed.find_slot(slot_id)
    assert slot is not None
    key = seal_format.derive_hkdf_key(slot.salt, sealed.mesh_id, slot.kind, secret)
    purpose = seal_format.make_key_slot_binding_label(slot.kind, slot_id)
    return seal_format.decrypt_blob(key, sealed.mesh_id, purpose, slot.box) is not None


def _is_cross_signed(record: RolloverStarted) -> bool:
    with suppress(ValueError):
        cross = chain.parse_der_certificate(record.cross)
        chain.check_issued_by(cross, chain.parse_der_certificate(record.retiring_root))
        return cross.public_key() == chain.parse_der_certificate(record.root).public_key()
    return False
