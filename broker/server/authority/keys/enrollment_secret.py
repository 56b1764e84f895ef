"""The active TOTP enrollment secret, stored in the journal so only CA nodes can decrypt it."""

import contextlib

from broker.common.errors import CALockedError, LedgerDamagedError
from broker.common.sentences import Command
from broker.server.authority.keys.rollover_keys import get_inactive_ca_wrapping_key
from broker.server.authority.keys.state import AuthorityState
from broker.server.engine.core.batch import Batch
from broker.server.rules.pki.totp import decrypt_totp_secret, encrypt_totp_secret
from broker.wire.journal.facts import TOTPRotated


def get_totp_enrollment_secret(authority: AuthorityState) -> bytes:
    """Return the active TOTP secret: the newest in the journal, or else the mesh's initial one.

    The secret is not cached, so it always matches the ledger after a restart, failover, rollback or
    merge.

    Raises:
        CALockedError: The CA is locked.
        LedgerDamagedError: The secret was encrypted with a different key. No code is accepted then,
            not even one from the previous secret.
    """
    mesh = authority.node.require_active_primary_role()
    unlocked = authority.keys.opened
    if unlocked is None:
        raise CALockedError.on_host(authority.node.host)
    if not any(mesh.totp_box):
        return authority.keys.totp_secret
    secret = decrypt_totp_secret(unlocked.wrapping_key, mesh.mesh_id, mesh.totp_box)
    rollover = authority.node.rollover()
    if secret is None and rollover is not None:
        # The secret was encrypted just before the rollover switched CAs, or just after it and this
        # node has not switched yet.
        keys = (
            get_inactive_ca_wrapping_key(authority, pin)
            for pin in (rollover.pin, rollover.retiring_pin)
        )
        candidates = (
            decrypt_totp_secret(key, mesh.mesh_id, mesh.totp_box) for key in keys if key is not None
        )
        secret = next(filter(None, candidates), None)
    if secret is None:
        raise LedgerDamagedError(
            "cannot decrypt the enrollment secret in the journal with this host's keys",
            hint=t"set a new secret: {Command('certmesh enrollment rotate-totp')}; invites still "
            t"work in the meantime",
        )
    return secret


def reencrypt(authority: AuthorityState, batch: Batch, key: bytes, actor: str) -> None:
    """Re-encrypt the journal's enrollment secret with `key`, unless `key` already decrypts it.

    A secret that cannot be decrypted at all is left unchanged; `get_totp_enrollment_secret` reports
    the error when it is needed.
    """
    mesh = authority.node.require_active_primary_role()
    if not any(mesh.totp_box) or decrypt_totp_secret(key, mesh.mesh_id, mesh.totp_box) is not None:
        return
    with contextlib.suppress(LedgerDamagedError):
        blob = encrypt_totp_secret(
            key, mesh.mesh_id, get_totp_enrollment_secret(authority), authority.core.random_bytes
        )
        batch.append(TOTPRotated(blob.nonce, blob.ciphertext, resealed=True), actor)
