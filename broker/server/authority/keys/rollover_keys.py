"""Access this node's copy of the inactive CA's key (the next or previous CA of a rollover).

The next CA's key is never in the journal. The primary generates it, and each standby fetches it
encrypted to a one-time key, as it did the first CA key. The rollover cannot finish until every
standby has it. A standby that is nominated after the switch fetches the retiring CA's key in the
same way, because that CA's CRL and OCSP responses must still be signed.
"""

import os

from broker.common.errors import ConflictError, LedgerDamagedError
from broker.common.sentences import Command
from broker.common.units import Millis, compute_backoff_ms
from broker.server.authority.keys import inactive_ca_keys
from broker.server.authority.keys.key_slot_secret_files import read_local_key_slot_secrets
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import StoredCA
from broker.server.rules.pki import seal_format, wrapping_keys
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.seal import SHARED_SLOT_KINDS, PlaintextCAKeyMaterial

KEY_REQUEST_INTERVAL_MS = 5_000
"""Interval between key requests, so that failing ones do not starve journal replication."""
RETIRING_KEY_INTERVAL_MS_MAX = 600_000
"""A primary of an earlier release refuses that key, for as long as the old CA is in use."""


def find_inactive_rollover_ca(
    authority: AuthorityState, pin: str, active: StoredCA
) -> StoredCA | None:
    """Return the inactive CA whose root fingerprint is `pin`, or None if this node lacks it."""
    inactive = inactive_ca_keys.load_inactive_ca(authority.paths.authority, pin)
    if inactive is not None:
        return inactive
    row = authority.ledger.find_rollover_by_new_root_pin(pin)
    if row is None or not row.ciphertext:
        return None
    legacy = inactive_ca_keys.build_ca_from_legacy_rollover_row(row, active.sealed)
    unlocked = authority.keys.opened
    usable = (
        unlocked is None
        or wrapping_keys.decrypt_for_inactive_ca(legacy.sealed, unlocked.wrapping_key) is not None
    )
    return legacy if usable else None


def get_inactive_ca_wrapping_key(authority: AuthorityState, pin: str) -> bytes | None:
    """Return an inactive CA's wrapping key; None if locked or if this node does not have it."""
    vault = authority.keys.vault
    unlocked = authority.keys.opened
    if vault is None or unlocked is None:
        return None
    inactive = find_inactive_rollover_ca(authority, pin, vault)
    return (
        None
        if inactive is None
        else wrapping_keys.decrypt_for_inactive_ca(inactive.sealed, unlocked.wrapping_key)
    )


def has_ca_key(authority: AuthorityState, pin: str) -> bool:
    """Return whether this node, once unlocked, could sign as the CA with this pin."""
    vault = authority.keys.vault
    if vault is None:
        return False
    if compute_sha256_fingerprint(vault.root) == pin:
        return True
    if authority.keys.opened is None:
        return find_inactive_rollover_ca(authority, pin, vault) is not None
    return get_inactive_ca_wrapping_key(authority, pin) is not None


def next_ca_pin_if_held(authority: AuthorityState) -> str:
    """Return the next CA's root fingerprint if this node has that CA's key, otherwise "".

    Heartbeats report this value.
    """
    row = authority.node.rollover()
    trusting = row is not None and row.phase == "trusting"
    return row.pin if row is not None and trusting and has_ca_key(authority, row.pin) else ""


def lacks_retiring_key(authority: AuthorityState) -> bool:
    """Return whether this node has switched to a new CA, and cannot sign for the previous one."""
    row = authority.node.rollover()
    vault = authority.keys.vault
    if row is None or vault is None or row.phase != "switched":
        return False
    if compute_sha256_fingerprint(vault.root) != row.pin:
        return False
    try:
        return not has_ca_key(authority, row.retiring_pin)
    except LedgerDamagedError:
        return True


def get_inactive_pin(authority: AuthorityState) -> str:
    """Return the root fingerprint of the next or the retiring CA, or "" outside a rollover."""
    row = authority.node.rollover()
    if row is None:
        return ""
    return row.pin if row.phase == "trusting" else row.retiring_pin


def get_fingerprint_of_ca_to_fetch(authority: AuthorityState, now_ms: Millis) -> str:
    """Return the root fingerprint of the CA whose key this standby should request now, or ""."""
    mesh = authority.node.get_mesh_row()
    row = authority.node.rollover()
    vault = authority.keys.vault
    trust = authority.trust
    if mesh is None or row is None or vault is None or now_ms < trust.next_key_request_ms:
        return ""
    if lacks_retiring_key(authority):
        trust.next_key_request_ms = now_ms + compute_backoff_ms(
            trust.retiring_key_requests, KEY_REQUEST_INTERVAL_MS, RETIRING_KEY_INTERVAL_MS_MAX
        )
        trust.retiring_key_requests += 1
        return row.retiring_pin
    trust.retiring_key_requests = 0
    # After the switch the standby needs the active CA's key, unless its vault is already ahead of
    # its journal.
    is_behind = (
        row.phase == "trusting" or compute_sha256_fingerprint(vault.root) == row.retiring_pin
    )
    if not is_behind or has_ca_key(authority, row.pin):
        return ""
    trust.next_key_request_ms = now_ms + KEY_REQUEST_INTERVAL_MS
    return row.pin


def require_next_ca_wrapping_key(authority: AuthorityState, pin: str) -> bytes:
    """Return the wrapping key of the next CA.

    Raises:
        ConflictError: This node became primary before it fetched the key.
    """
    key = get_inactive_ca_wrapping_key(authority, pin)
    if key is None:
        raise ConflictError(
            f"{authority.node.host} does not have the next CA key: it became primary before "
            "fetching it",
            hint=t"{Command('certmesh standby promote', on='the host that started the rollover')}; "
            t"or run: {Command('certmesh ca rollover abort')}, then start a new rollover",
        )
    return key


def export_for_standby(
    authority: AuthorityState, pin: str, *, unattended: bool
) -> PlaintextCAKeyMaterial:
    """Collect the next or the retiring CA's key material for transfer to a standby.

    Raises:
        ConflictError: `pin` is neither, or this node does not have its key.
    """
    row = authority.node.rollover()
    vault = authority.keys.vault
    if row is None or pin != get_inactive_pin(authority):
        raise ConflictError(
            f"CA {pin[:16]} is not the next or retiring CA of a rollover in progress",
            hint="the request is retried automatically",
        )
    if lacks_retiring_key(authority):
        raise ConflictError(
            f"{authority.node.host} does not have the retiring CA's key either",
            hint=Command("certmesh standby promote", on="a standby from before the rollover"),
        )
    key = require_next_ca_wrapping_key(authority, pin)
    assert vault is not None
    inactive = find_inactive_rollover_ca(authority, pin, vault)
    assert inactive is not None
    sealed = inactive.sealed
    is_retiring = pin == row.retiring_pin
    if is_retiring:  # its passphrases may have been replaced since the switch
        sealed = wrapping_keys.sync_key_slots_from_active_ca(sealed, vault.sealed)
    issuing_key = seal_format.decrypt_blob(
        key, sealed.mesh_id, seal_format.ISSUING_KEY_PURPOSE, sealed.issuing_key
    )
    totp_secret = seal_format.decrypt_blob(
        key, sealed.mesh_id, seal_format.TOTP_SECRET_PURPOSE, sealed.totp
    )
    assert issuing_key is not None
    assert totp_secret is not None
    return PlaintextCAKeyMaterial(
        mesh_id=sealed.mesh_id,
        root=inactive.root,
        issuing=inactive.issuing,
        issuing_key=issuing_key,
        totp_secret=totp_secret,
        wrapping_key=key,
        slots=tuple(
            slot
            for slot in sealed.list_key_slots_of_kinds(*SHARED_SLOT_KINDS)
            if is_retiring or not slot.links
        ),
        unattended=unattended,
        link=sealed.link,
        back=sealed.back,
    )


def store_received_ca(
    authority: AuthorityState, active: StoredCA, material: PlaintextCAKeyMaterial
) -> None:
    """Store the next or retiring CA as an inactive vault that all of this node's slots can unlock.

    Raises:
        StorageError: The write failed; the standby requests the key again later.
    """
    sealer = create_encryptor_for_data_not_key_slots(authority, active.sealed)
    sealed = wrapping_keys.encrypt_rollover_ca_keys(material, active.sealed, sealer)
    sealed = wrapping_keys.update_slots_to_current(
        sealed,
        material.wrapping_key,
        collect_unattended_slot_secrets(authority, active.sealed),
        sealer,
    )
    inactive_ca_keys.store_inactive_ca(
        authority.paths.authority, StoredCA(material.root, material.issuing, sealed)
    )


def create_encryptor_for_data_not_key_slots(
    authority: AuthorityState, sealed: seal_format.SealedKeys
) -> seal_format.CASecretEncryptor:
    """Return a `CASecretEncryptor` that may encrypt data but must not create key slots.

    A key slot records its creation time, and this encryptor is not given the time.
    """
    return seal_format.CASecretEncryptor(sealed.mesh_id, authority.core.random_bytes, 0)


def collect_unattended_slot_secrets(
    authority: AuthorityState, sealed: seal_format.SealedKeys
) -> wrapping_keys.UnattendedUnlockSecrets:
    """Return the secrets that can wrap a new key on this node without operator input."""
    mesh = authority.node.get_mesh_row()
    secrets = read_local_key_slot_secrets(authority.paths, sealed, os.environ)
    return wrapping_keys.UnattendedUnlockSecrets(
        secrets, mesh.recovery_key if mesh is not None else ""
    )
