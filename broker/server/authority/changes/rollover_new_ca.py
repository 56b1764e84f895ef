"""Create the next CA of a rollover: its keys and the journal record that announces it.

The CA is sealed with a new wrapping key and stored as an inactive CA before any journal entry
refers to it. The entry does not contain its issuing key.
"""

import os
from collections.abc import Callable

import msgspec

from broker.common.errors import BadPassphraseError, ConflictError, NotFoundError
from broker.common.runtime.paths import Paths
from broker.common.units import UnixSeconds
from broker.server.authority.keys import root_key
from broker.server.authority.keys.inactive_ca_keys import store_inactive_ca
from broker.server.authority.keys.key_slot_secret_files import read_local_key_slot_secrets
from broker.server.authority.keys.vault import StoredCA
from broker.server.authority.signing.issue import SERIAL_BYTES, make_serial_from_random_bytes
from broker.server.rules.pki import (
    authority,
    cross_sign,
    recovery_slots,
    seal_format,
    shared_root_key,
    wrapping_keys,
)
from broker.server.rules.pki.chain import is_newer_certificate
from broker.server.rules.pki.seal import PlaintextCAKeyMaterial, unlock_ca_keys_with_passphrase
from broker.wire.base import RedactedRepr
from broker.wire.journal.facts import RolloverStarted


class NextCAParams(RedactedRepr, msgspec.Struct, frozen=True):
    """Immutable inputs for creating the next CA in a background thread.

    Attributes:
        vault: The active CA.
        profile: The next CA's profile.
        passphrase: Unlocks the current keys, and will unlock the new ones, including the root key.
        kit: The public recovery key in hex; empty if the mesh has none.
        kdf: The KDF cost that protects the new root key.
        now: Wall-clock time.
        old_root_key: The current root key.
        kit_text: The recovery kit, if the operator gave it to open `old_root_key`.
        keeps_name: Whether the new root must reuse the current root's subject; see
            `rules.pki.external_root`.
        without_kit: Whether to proceed if the passphrase does not open this node's own root key.
        shares_root_key: Whether every key holder gets the new root key.
        domain: A domain that the current root and any external root permit.
    """

    vault: StoredCA
    profile: authority.CAProfile
    passphrase: bytes
    kit: str
    kdf: seal_format.KDFCost
    now: UnixSeconds
    old_root_key: root_key.RootKeyCopies
    kit_text: str = ""
    keeps_name: bool = False
    without_kit: bool = False
    shares_root_key: bool = False
    domain: str = ""


class NextCAResult(msgspec.Struct, frozen=True):
    """The journal record that announces a new CA, which is already sealed and stored."""

    fact: RolloverStarted


def create_next_ca(
    params: NextCAParams, paths: Paths, random_bytes: Callable[[int], bytes]
) -> NextCAResult:
    """Create and seal a CA and store it as an inactive vault.

    Slow; call it in a background thread.

    Raises:
        BadPassphraseError: The passphrase does not unlock the current keys; nothing was created.
        ConflictError: This machine's clock is earlier than the current root's notBefore.
        StorageError: The vault could not be written.
    """
    vault = params.vault
    unlocked = unlock_ca_keys_with_passphrase(vault.sealed, params.passphrase)
    serials = (
        make_serial_from_random_bytes(random_bytes(SERIAL_BYTES)),
        make_serial_from_random_bytes(random_bytes(SERIAL_BYTES)),
    )
    old_key = _unlock_current_root_key(params)
    subject_name = (
        cross_sign.get_required_subject_for_next_root(vault.root, bounded=params.keeps_name)
        if old_key
        else None
    )
    created = authority.create_authority(
        params.profile,
        now=params.now,
        serials=serials,
        root_subject=subject_name,
        issuing_subject=None
        if subject_name is None
        else cross_sign.get_subject_shared_by_root_and_issuer(vault.root, vault.issuing),
    )
    if not is_newer_certificate(created.root, vault.root):
        raise ConflictError(
            "this machine's clock is earlier than the start of the current CA's validity",
            hint="correct the clock: hosts switch only to a root that is newer than the "
            "current one",
        )
    sealer = seal_format.CASecretEncryptor(params.profile.mesh_id, random_bytes, params.now)
    key = random_bytes(seal_format.KEY_BYTES)
    material = PlaintextCAKeyMaterial(
        mesh_id=params.profile.mesh_id,
        root=created.root,
        issuing=created.issuing,
        issuing_key=created.issuing_key,
        totp_secret=unlocked.totp_secret,
        wrapping_key=key,
        slots=(),
        link=wrapping_keys.encrypt_wrapping_key_with_wrapping_key(
            sealer, unlocked.wrapping_key, key
        ),
        back=wrapping_keys.encrypt_wrapping_key_with_wrapping_key(
            sealer, key, unlocked.wrapping_key
        ),
    )
    secrets = read_local_key_slot_secrets(paths, vault.sealed, os.environ)
    available = wrapping_keys.UnattendedUnlockSecrets(
        {**secrets, unlocked.slot_id: params.passphrase}, params.kit
    )
    sealed = wrapping_keys.encrypt_rollover_ca_keys(material, vault.sealed, sealer)
    sealed = wrapping_keys.update_slots_to_current(sealed, key, available, sealer)
    sealed = _add_root_key_to_sealed_keys(sealed, created, params, sealer, unlocked.slot_id)
    store_inactive_ca(paths.authority, StoredCA(created.root, created.issuing, sealed))
    serial = make_serial_from_random_bytes(random_bytes(SERIAL_BYTES))
    crl_url = params.profile.crl_url
    cross = (
        cross_sign.cross_sign_root(
            created.root, vault.root, old_key, serial, crl_url, domain=params.domain
        )
        if old_key
        else b""
    )
    shared = b""
    if params.shares_root_key and sealed.list_key_slots_of_kinds("recovery"):
        shared = shared_root_key.encrypt(created.root, created.root_key, params.kit, key, sealer)
    return NextCAResult(
        RolloverStarted(
            root=created.root,
            issuing=created.issuing,
            pin=authority.compute_sha256_fingerprint(created.root),
            retiring_pin=authority.compute_sha256_fingerprint(vault.root),
            retiring_root=vault.root,
            retiring_issuing=vault.issuing,
            root_crl=created.root_crl,
            cross=cross,
            sealed_root_key=shared,
        )
    )


def _unlock_current_root_key(params: NextCAParams) -> bytes:
    """Return the current root key, or b"" if no kit was given and the passphrase does not open it.

    The rollover proceeds without it, because it is needed only to cross-sign for clients outside
    the mesh. On a node with its own copy the operator expects that signature, and must waive it.
    """
    try:
        return params.old_root_key.decrypt(params.passphrase, params.kit_text)
    except NotFoundError, BadPassphraseError:
        if params.kit_text:
            raise
        if params.old_root_key.local is not None and not params.without_kit:
            raise ConflictError(
                "this passphrase does not open the root key, which must cross-sign the new root",
                hint="repeat the command with --kit-file PATH; if the recovery kit is lost, use "
                "--without-kit and install the new root on every client",
            ) from None
        return b""


def _add_root_key_to_sealed_keys(
    sealed: seal_format.SealedKeys,
    created: authority.CreatedAuthority,
    params: NextCAParams,
    sealer: seal_format.CASecretEncryptor,
    slot_id: str,
) -> seal_format.SealedKeys:
    """Add the root key to `sealed`, encrypted for the passphrase and for the recovery kit."""
    root = sealer.encrypt_root_key_with_passphrase(
        created.root_key, params.passphrase, params.kdf, slot_id
    )
    sealed = sealed.with_root_key_copies((root,))
    for slot in sealed.list_key_slots_of_kinds("recovery") if params.kit else ():
        sealed = recovery_slots.add_root_key(
            sealed, created.root_key, params.kit, slot.slot_id, sealer
        )
    return sealed
