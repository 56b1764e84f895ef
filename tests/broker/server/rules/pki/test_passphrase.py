"""Passphrase normalization, and unlocking keys that the first release encrypted.

That release used the passphrase bytes without normalizing them.
"""

import pytest
from msgspec.structs import replace

from broker.common.errors import BadPassphraseError, ConflictError
from broker.server.rules.pki.seal import (
    SealedKeys,
    decrypt_root_key,
    unlock_ca_keys_with_passphrase,
)
from broker.server.rules.pki.seal_format import (
    ROOT_PURPOSE,
    CASecretEncryptor,
    derive_argon2id_key,
    make_key_slot_binding_label,
)
from broker.server.rules.pki.slots import add_passphrase_slot
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.pki.factories import (
    CHEAP_KDF,
    MESH_ID,
    NOW,
    PASSPHRASE,
    authority,
    make_encrypted_ca_keys,
    make_seeded_urandom,
)

TYPED = "für immer und ewig"
SPELLINGS = {
    "typed": TYPED.encode(),
    "with BOM": b"\xef\xbb\xbf" + TYPED.encode(),
    "trailing space": f"{TYPED} ".encode(),
    "decomposed": "fu\u0308r immer und ewig".encode(),
    "no-break space": "für\u00a0immer und ewig".encode(),
}


def encrypt_as_first_release(octets: bytes) -> SealedKeys:
    """Return keys encrypted with the raw passphrase bytes, as the first release did."""
    sealer = CASecretEncryptor(MESH_ID, make_seeded_urandom(b"first"), NOW)
    sealed = make_encrypted_ca_keys()
    slot, root = sealed.slots[0], sealed.root
    assert root is not None
    wrapping_key = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE).wrapping_key
    slot_key = derive_argon2id_key(slot.salt, CHEAP_KDF, octets)
    box = sealer.encrypt(
        slot_key, make_key_slot_binding_label("passphrase", slot.slot_id), wrapping_key
    )
    root_box = sealer.encrypt(
        derive_argon2id_key(root.salt, CHEAP_KDF, octets), ROOT_PURPOSE, authority().root_key
    )
    slots = (replace(slot, box=box), *sealed.slots[1:])
    return replace(sealed, slots=slots, root=replace(root, box=root_box))


def passphrase_unlocks_keys(sealed: SealedKeys, passphrase: bytes) -> bool:
    """Return whether the passphrase decrypts both the issuing key and the root key."""
    try:
        unlock_ca_keys_with_passphrase(sealed, passphrase)
        return decrypt_root_key(sealed, passphrase) == authority().root_key
    except BadPassphraseError:
        return False


@pytest.mark.parametrize("new", SPELLINGS.values(), ids=SPELLINGS)
def test_equivalent_spellings_of_passphrase_all_unlock(new: bytes) -> None:
    sealer = CASecretEncryptor(MESH_ID, make_seeded_urandom(b"new"), NOW)
    sealed, _ = add_passphrase_slot(make_encrypted_ca_keys(), PASSPHRASE, new, CHEAP_KDF, sealer)
    assert [
        name for name, way in SPELLINGS.items() if not passphrase_unlocks_keys(sealed, way)
    ] == []
    assert not passphrase_unlocks_keys(sealed, b"fur immer und ewig")


@pytest.mark.parametrize(
    "octets",
    [*SPELLINGS.values(), b"\xef\xbb\xbf" + f"{TYPED}  ".encode(), b"no text: \xff\xfe\xfd"],
    ids=[*SPELLINGS, "BOM and spaces", "invalid UTF-8"],
)
def test_keys_encrypted_by_the_first_release_unlock_with_the_original_passphrase_file(
    octets: bytes,
) -> None:
    assert passphrase_unlocks_keys(encrypt_as_first_release(octets), octets)
    assert passphrase_unlocks_keys(
        encrypt_as_first_release(octets), octets.removeprefix(b"\xef\xbb\xbf")
    )


@pytest.mark.parametrize("octets", ["\ufeff{}", "{} ", "\ufeff{} "])
def test_keys_from_the_first_release_unlock_if_passphrase_omits_bom_or_trailing_space(
    octets: str,
) -> None:
    assert passphrase_unlocks_keys(
        encrypt_as_first_release(octets.format(TYPED).encode()), TYPED.encode()
    )


def test_new_passphrase_that_normalizes_to_the_current_one_is_rejected() -> None:
    sealer = CASecretEncryptor(MESH_ID, make_seeded_urandom(b"new"), NOW)
    with pytest.raises(ConflictError, check=has_reason(Reason.PASSPHRASE_UNCHANGED)):
        add_passphrase_slot(
            make_encrypted_ca_keys(), PASSPHRASE, PASSPHRASE + b" ", CHEAP_KDF, sealer
        )
