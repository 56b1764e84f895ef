"""The on-disk format of a CA's secrets, and the primitives that encrypt and decrypt them.

Every blob is AES-256-GCM with the mesh ID and a purpose as associated data, so a blob moved to
another field or another mesh fails to decrypt. The purpose of a slot's blob also includes the slot
ID.

Uses Argon2id (RFC 9106), HKDF (RFC 5869) and GCM with random 96-bit nonces (NIST SP 800-38D 8.2.2;
each key encrypts only a handful of blobs).
"""

from collections.abc import Callable
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta

from broker.common.errors import LedgerDamagedError
from broker.server.rules.pki.passphrase import normalize_passphrase
from broker.wire.authority.key_slots import SlotKind
from broker.wire.base import Body, RedactedRepr

SEAL_VERSION = 1
KEY_BYTES = 32
NONCE_BYTES = 12
SALT_BYTES = 16
SLOTS_MAX = 16
SLOT_ID_BYTES = 8
CREDENTIAL_BYTES = 32
MEMORY_KIB_MAX = 4_194_304
"""Upper bound of 4 GiB, so that a corrupted cost parameter cannot exhaust memory."""

SealedBytes = Annotated[bytes, Meta(max_length=16_384)]
Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Salt = Annotated[bytes, Meta(min_length=SALT_BYTES, max_length=SALT_BYTES)]
MemoryKiB = Annotated[int, Meta(ge=0, le=MEMORY_KIB_MAX)]
SmallInt = Annotated[int, Meta(ge=0, le=1024)]
ShortText = Annotated[str, Meta(max_length=128)]
Entropy = Callable[[int], bytes]


class EncryptedBlob(Body, frozen=True):
    """A secret encrypted with AES-256-GCM, and its nonce."""

    nonce: Nonce
    ciphertext: SealedBytes


class KeySlot(Body, frozen=True):
    """One way to decrypt the wrapping key, like a LUKS key slot.

    The Argon2id costs are 0 for secrets that need no stretching.

    Attributes:
        box: The encrypted wrapping key.
        peer: For a peer slot, the peer's host name when the slot was added.
        peer_id: For a peer slot, the peer's member ID, which survives a rename.
        guard: For a TOTP slot, the TOTP secret, encrypted under the slot's secret file.
        links: A chain of encrypted keys from the key in `box` to the current wrapping key (see
            `rules.pki.wrapping_keys`); usually empty.
        recovery_key: For a recovery slot, the kit's public key; empty for the mesh's first kit.
    """

    slot_id: ShortText
    kind: SlotKind
    created_at: int
    salt: Salt
    memory_kib: MemoryKiB
    passes: SmallInt
    lanes: SmallInt
    box: EncryptedBlob
    peer: ShortText = ""
    peer_id: ShortText = ""
    guard: EncryptedBlob | None = None
    links: tuple[EncryptedBlob, ...] = ()
    recovery_key: ShortText = ""


class EncryptedRootKey(Body, frozen=True):
    """A copy of the root key, encrypted under one slot's passphrase or recovery secret.

    The first release wrote an empty `slot_id`, which means the mesh's original passphrase. The
    Argon2id costs are 0 for a recovery secret.
    """

    salt: Salt
    memory_kib: MemoryKiB
    passes: SmallInt
    lanes: SmallInt
    box: EncryptedBlob
    slot_id: ShortText = ""

    @property
    def is_passphrase_protected(self) -> bool:
        """Whether this root key copy is encrypted under a passphrase, not the recovery secret."""
        return self.memory_kib > 0


class SealedKeys(Body, frozen=True):
    """All of a CA's encrypted secrets on one node, as stored on disk.

    Attributes:
        root: The first copy of the root key; None except on the node that created the CA.
        more_roots: Further copies of the root key, encrypted under other secrets.
        link: For an inactive CA, its wrapping key encrypted under the active CA's.
        back: For the next CA of a rollover, the active CA's wrapping key encrypted under its own.
    """

    version: int
    mesh_id: ShortText
    root: EncryptedRootKey | None
    issuing_key: EncryptedBlob
    totp: EncryptedBlob
    slots: tuple[KeySlot, ...]
    more_roots: tuple[EncryptedRootKey, ...] = ()
    link: EncryptedBlob | None = None
    back: EncryptedBlob | None = None

    @property
    def root_key_copies(self) -> tuple[EncryptedRootKey, ...]:
        """All copies of the root key."""
        return self.more_roots if self.root is None else (self.root, *self.more_roots)

    @property
    def has_passphrase_root_key(self) -> bool:
        return any(copy.is_passphrase_protected for copy in self.root_key_copies)

    @property
    def has_kit_root_key(self) -> bool:
        return any(not copy.is_passphrase_protected for copy in self.root_key_copies)

    def with_root_key_copies(self, copies: tuple[EncryptedRootKey, ...]) -> SealedKeys:
        first = copies[0] if copies else None
        return msgspec.structs.replace(self, root=first, more_roots=copies[1:])

    def find_slot(self, slot_id: str) -> KeySlot | None:
        return next((slot for slot in self.slots if slot.slot_id == slot_id), None)

    def list_key_slots_of_kinds(self, *kinds: SlotKind) -> tuple[KeySlot, ...]:
        """Return the key slots of the given kinds, oldest first."""
        return tuple(slot for slot in self.slots if slot.kind in kinds)


class KDFCost(msgspec.Struct, frozen=True):
    """Argon2id parameters. `memory_kib` must be at least 8 per lane (RFC 9106 3.1)."""

    memory_kib: int
    passes: int
    lanes: int


class DecryptedCAKeys(RedactedRepr, msgspec.Struct, frozen=True):
    """The decrypted secrets of an unlocked CA, excluding the root key. The repr hides them."""

    slot_id: str
    issuing_key: bytes
    totp_secret: bytes
    wrapping_key: bytes


class CASecretEncryptor(msgspec.Struct, frozen=True):
    """Creates encrypted blobs, slots and root key copies for one mesh.

    Attributes:
        mesh_id: Bound to every blob as associated data.
        entropy: Returns the requested number of random bytes.
        now: The creation time for new slots.
    """

    mesh_id: str
    entropy: Entropy
    now: int

    def encrypt(self, key: bytes, purpose: str, secret: bytes) -> EncryptedBlob:
        """Encrypt `secret` under `key`, bound to `purpose`."""
        nonce = self.entropy(NONCE_BYTES)
        return EncryptedBlob(
            nonce,
            AESGCM(key).encrypt(nonce, secret, make_aead_associated_data(self.mesh_id, purpose)),
        )

    def create_passphrase_slot(
        self, wrapping_key: bytes, passphrase: bytes, kdf: KDFCost
    ) -> KeySlot:
        """Create a passphrase slot. Slow: it runs one Argon2id derivation."""
        salt = self.entropy(SALT_BYTES)
        key = derive_argon2id_key(salt, kdf, normalize_passphrase(passphrase))
        slot_id, box = self._wrap_key("passphrase", key, wrapping_key)
        cost = (kdf.memory_kib, kdf.passes, kdf.lanes)
        return KeySlot(slot_id, "passphrase", self.now, salt, *cost, box)

    def create_key_slot_for_random_secret(
        self, kind: SlotKind, wrapping_key: bytes, secret: bytes, peer: tuple[str, str] = ("", "")
    ) -> KeySlot:
        """Create a key slot for a secret of at least 256 random bits, without key stretching."""
        salt = self.entropy(SALT_BYTES)
        key = derive_hkdf_key(salt, self.mesh_id, kind, secret)
        slot_id, box = self._wrap_key(kind, key, wrapping_key)
        return KeySlot(slot_id, kind, self.now, salt, 0, 0, 0, box, *peer)

    def encrypt_root_key_with_passphrase(
        self, root_key: bytes, passphrase: bytes, kdf: KDFCost, slot_id: str = ""
    ) -> EncryptedRootKey:
        """Encrypt the root key under a passphrase, with a fresh salt. Slow."""
        salt = self.entropy(SALT_BYTES)
        key = derive_argon2id_key(salt, kdf, normalize_passphrase(passphrase))
        box = self.encrypt(key, ROOT_PURPOSE, root_key)
        return EncryptedRootKey(salt, kdf.memory_kib, kdf.passes, kdf.lanes, box, slot_id)

    def seal_root_key_for_recovery(
        self, root_key: bytes, recovery: bytes, slot_id: str
    ) -> EncryptedRootKey:
        """Encrypt the root key under the recovery secret."""
        salt = self.entropy(SALT_BYTES)
        key = derive_hkdf_key(salt, self.mesh_id, RECOVERY_ROOT_PURPOSE, recovery)
        return EncryptedRootKey(
            salt, 0, 0, 0, self.encrypt(key, RECOVERY_ROOT_PURPOSE, root_key), slot_id
        )

    def _wrap_key(
        self, kind: SlotKind, key: bytes, wrapping_key: bytes
    ) -> tuple[str, EncryptedBlob]:
        """Encrypt `wrapping_key` under `key` for a new key slot; return the slot ID and blob."""
        slot_id = self.entropy(SLOT_ID_BYTES).hex()
        return slot_id, self.encrypt(key, make_key_slot_binding_label(kind, slot_id), wrapping_key)


ISSUING_KEY_PURPOSE = "issuing-key"
"""Purpose label of the encrypted issuing key, in vaults and in older journals."""
TOTP_SECRET_PURPOSE = "totp"
LINK_PURPOSE = "wrapping-key"
ROOT_PURPOSE = "root-key"
RECOVERY_ROOT_PURPOSE = "root-key recovery"


def decrypt_blob(key: bytes, mesh_id: str, purpose: str, box: EncryptedBlob) -> bytes | None:
    """Decrypt a blob; return None if the key, mesh ID or purpose is wrong."""
    try:
        return AESGCM(key).decrypt(
            box.nonce, box.ciphertext, make_aead_associated_data(mesh_id, purpose)
        )
    except InvalidTag:
        return None


def make_aead_associated_data(mesh_id: str, purpose: str) -> bytes:
    """Return the AES-GCM associated data for an encrypted secret; also used as the HKDF `info`."""
    return f"certmesh seal {SEAL_VERSION}\n{mesh_id}\n{purpose}".encode()


def make_key_slot_binding_label(kind: str, slot_id: str) -> str:
    """Return the label that binds an encrypted wrapping key to its key slot's kind and ID."""
    return f"slot {kind} {slot_id}"


def derive_passphrase_key(entry: KeySlot | EncryptedRootKey, passphrase: bytes) -> bytes:
    """Derive a key from a passphrase with the salt and costs of a slot or root key copy. Slow.

    Raises:
        LedgerDamagedError: The stored costs are invalid.
    """
    cost = KDFCost(entry.memory_kib, entry.passes, entry.lanes)
    try:
        return derive_argon2id_key(entry.salt, cost, passphrase)
    except ValueError, MemoryError:
        raise LedgerDamagedError(
            "the sealed keys have invalid key derivation parameters",
            hint="restore keys.sealed from a backup",
        ) from None


def derive_argon2id_key(salt: bytes, cost: KDFCost, passphrase: bytes) -> bytes:
    return Argon2id(
        salt=salt,
        length=KEY_BYTES,
        iterations=cost.passes,
        lanes=cost.lanes,
        memory_cost=cost.memory_kib,
    ).derive(passphrase)


def derive_hkdf_key(salt: bytes, mesh_id: str, purpose: str, secret: bytes) -> bytes:
    """Derive a purpose-specific key from a high-entropy secret with HKDF."""
    info = make_aead_associated_data(mesh_id, purpose)
    return HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=info).derive(secret)


KDF_LANES = 4


def make_argon2_cost(memory_bytes: int, passes: int) -> KDFCost:
    """Convert the `ca.kdf_memory` and `ca.kdf_passes` settings to Argon2id parameters."""
    return KDFCost(memory_bytes // 1024, passes, KDF_LANES)
