"""Encryption of the CA keys at rest, and which secrets unlock them."""

import base64
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import BadPassphraseError, LedgerDamagedError, MeshError, NotFoundError
from broker.server.rules.pki.authority import CreatedAuthority
from broker.server.rules.pki.key_transfer import collect_ca_keys_for_transfer
from broker.server.rules.pki.seal import (
    SEAL_VERSION,
    KDFCost,
    PlaintextCAKeyMaterial,
    SealedKeys,
    decrypt_root_key,
    encrypt_ca_keys_for_standby_storage,
    encrypt_new_ca_keys,
    unlock_ca_keys_with_credential_file,
    unlock_ca_keys_with_passphrase,
)
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from tests.support.pki.factories import (
    CHEAP_KDF,
    CREDENTIAL,
    MESH_ID,
    NOW,
    PASSPHRASE,
    TOTP_SECRET,
    authority,
    create_test_ca,
    make_encrypted_ca_keys,
    make_seeded_urandom,
)

replace = msgspec.structs.replace
STANDBY_CREDENTIAL = bytes(range(32, 64))
"""The contents of the standby's own credential file."""

GOLDEN = base64.b64decode(
    "hqd2ZXJzaW9uAadtZXNoX2lk2SBhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYqRyb290haRzYWx0xBCAyL"
    "5GXAwYZHse7MzNJXScqm1lbW9yeV9raWJApnBhc3NlcwGlbGFuZXMBo2JveIKlbm9uY2XEDODVIEXwubt/g3NVoqpj"
    "aXBoZXJ0ZXh0xBxLH/cDondIvVAefoVB6P5h1PxuL5dr9C6gQOBQq2lzc3Vpbmdfa2V5gqVub25jZcQMoI+mGqe++b"
    "cI0dApqmNpcGhlcnRleHTEHytxpt2b9gcNqf0escDOg6RpXFtcksIbqJIQZNHVU4ekdG90cIKlbm9uY2XEDFaGwPaA"
    "dNT8diFIZKpjaXBoZXJ0ZXh0xCTdm9J7dZj+PGgR+5cm9o0yoSwYn1c6+0jf1s+lncWUU0NsIaylc2xvdHOSiKdzbG"
    "90X2lksDFjOWI4NGQxYzFiMDM1ZmGka2luZKpwYXNzcGhyYXNlqmNyZWF0ZWRfYXTOahilAKRzYWx0xBCe2tMqMxSM"
    "P4uN456KPB7lqm1lbW9yeV9raWJApnBhc3NlcwGlbGFuZXMBo2JveIKlbm9uY2XEDNEdXIZ8MlDC2d/PC6pjaXBoZX"
    "J0ZXh0xDC4s8d55fXJMqE29a8ryAYifKYyixuhA5h2YSO7vF4HFVuJQG0pnR8M3fdQgyu64XKIp3Nsb3RfaWSwZDJi"
    "MzgxY2UxOWI4YTE5ZqRraW5kqmNyZWRlbnRpYWyqY3JlYXRlZF9hdM5qGKUApHNhbHTEEK9xsz2ycAguFehvFRQele"
    "WqbWVtb3J5X2tpYgCmcGFzc2VzAKVsYW5lcwCjYm94gqVub25jZcQMZX+WNVEXERQA0d0yqmNpcGhlcnRleHTEMAh9"
    "5hh+WVKeqLYLDWSR8uUj6c2wepxX+HGZf/Y5lG1VuzU3inCTGmdhlWYZ8LA1sg=="
)
"""`SealedKeys` as encoded by the first release."""


def _key_material_for_standby(sealed: SealedKeys | None = None) -> PlaintextCAKeyMaterial:
    """Return the key material that a node with these keys would transfer to a standby."""
    sealed = sealed or make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    return collect_ca_keys_for_transfer(
        sealed, opened, root=authority().root, issuing=authority().issuing
    )


def _make_encrypted_standby_keys(
    credential: bytes | None = STANDBY_CREDENTIAL, material: PlaintextCAKeyMaterial | None = None
) -> SealedKeys:
    return encrypt_ca_keys_for_standby_storage(
        material or _key_material_for_standby(),
        credential=credential,
        entropy=make_seeded_urandom(b"standby"),
        now=NOW + 1,
    )


def test_passphrase_unlocks_issuing_key_and_root_key() -> None:
    opened = unlock_ca_keys_with_passphrase(make_encrypted_ca_keys(), PASSPHRASE)
    assert opened.issuing_key == authority().issuing_key
    assert opened.totp_secret == TOTP_SECRET
    assert opened.slot_id == make_encrypted_ca_keys().slots[0].slot_id
    assert decrypt_root_key(make_encrypted_ca_keys(), PASSPHRASE) == authority().root_key


def test_credential_unlocks_issuing_key() -> None:
    opened = unlock_ca_keys_with_credential_file(make_encrypted_ca_keys(), CREDENTIAL)
    assert opened.issuing_key == authority().issuing_key
    assert opened.totp_secret == TOTP_SECRET
    assert opened.slot_id == make_encrypted_ca_keys().slots[1].slot_id


def test_credential_does_not_unlock_root_key() -> None:
    with pytest.raises(BadPassphraseError):
        decrypt_root_key(make_encrypted_ca_keys(), CREDENTIAL)
    assert (
        unlock_ca_keys_with_credential_file(make_encrypted_ca_keys(), CREDENTIAL).issuing_key
        != authority().root_key
    )


@pytest.mark.parametrize("wrong", [b"", b"correct horse", PASSPHRASE + b"s", CREDENTIAL])
@pytest.mark.parametrize("opens", [unlock_ca_keys_with_passphrase, decrypt_root_key])
def test_wrong_passphrase_raises_uniform_error_and_changes_nothing(
    opens: Callable[[SealedKeys, bytes], object], wrong: bytes
) -> None:
    """The error must not reveal how close a guess was."""
    sealed = make_encrypted_ca_keys()
    before = encode_untagged_struct(sealed)
    with pytest.raises(BadPassphraseError) as refused:
        opens(sealed, wrong)
    assert refused.value.detail == "the passphrase does not unlock this CA"
    assert encode_untagged_struct(sealed) == before
    assert unlock_ca_keys_with_passphrase(sealed, PASSPHRASE).issuing_key == authority().issuing_key


@pytest.mark.parametrize("wrong", [b"", b"\x00" * 32, PASSPHRASE])
def test_wrong_credential_is_rejected(wrong: bytes) -> None:
    with pytest.raises(BadPassphraseError, match="credential file does not unlock"):
        unlock_ca_keys_with_credential_file(make_encrypted_ca_keys(), wrong)


def test_credential_is_rejected_without_credential_slot() -> None:
    sealed = make_encrypted_ca_keys(credential=None)
    assert [slot.kind for slot in sealed.slots] == ["passphrase"]
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(sealed, CREDENTIAL)


def test_ciphertexts_are_bound_to_mesh_id_and_field() -> None:
    sealed = make_encrypted_ca_keys()
    slot = sealed.slots[0]
    moved = [
        replace(sealed, mesh_id="ef" * 16),
        replace(sealed, slots=(replace(slot, slot_id="other"),)),
    ]
    for damaged in moved:
        with pytest.raises(BadPassphraseError):
            unlock_ca_keys_with_passphrase(damaged, PASSPHRASE)
    swapped = replace(sealed, issuing_key=sealed.totp, totp=sealed.issuing_key)
    with pytest.raises(LedgerDamagedError, match="damaged"):
        unlock_ca_keys_with_passphrase(swapped, PASSPHRASE)
    with pytest.raises(LedgerDamagedError, match="damaged"):
        unlock_ca_keys_with_credential_file(swapped, CREDENTIAL)


def test_invalid_kdf_parameters_are_reported_as_corruption() -> None:
    sealed = make_encrypted_ca_keys()
    slots = (replace(sealed.slots[0], memory_kib=0),)
    with pytest.raises(LedgerDamagedError, match="key derivation parameters"):
        unlock_ca_keys_with_passphrase(replace(sealed, slots=slots), PASSPHRASE)
    huge = replace(sealed.slots[0], memory_kib=2**40)
    with pytest.raises(MeshError):
        decode_untagged_struct(encode_untagged_struct(replace(sealed, slots=(huge,))), SealedKeys)


def test_encrypted_keys_round_trip_through_encoding() -> None:
    assert (
        decode_untagged_struct(encode_untagged_struct(make_encrypted_ca_keys()), SealedKeys)
        == make_encrypted_ca_keys()
    )


def test_no_secret_appears_in_encoded_keys_or_repr() -> None:
    """The key file may be copied, and decrypted keys may be logged by mistake."""
    sealed = make_encrypted_ca_keys()
    opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    written = encode_untagged_struct(sealed)
    for secret in (authority().issuing_key, authority().root_key, TOTP_SECRET, PASSPHRASE):
        assert secret not in written
        assert repr(secret)[2:-1] not in repr(opened)
    assert CREDENTIAL not in written


def test_every_salt_and_nonce_is_unique_and_random() -> None:
    drawn: list[bytes] = []
    source = make_seeded_urandom()

    def recording_entropy(count: int) -> bytes:
        drawn.append(source(count))
        return drawn[-1]

    sealed = _encrypt_keys_with_entropy(recording_entropy)
    assert sealed.root is not None
    nonces = [sealed.root.box.nonce, sealed.issuing_key.nonce, sealed.totp.nonce]
    nonces += [slot.box.nonce for slot in sealed.slots]
    salts = [sealed.root.salt, *(slot.salt for slot in sealed.slots)]
    assert len(set(nonces)) == 5
    assert len(set(salts)) == 3
    assert set(nonces) | set(salts) <= set(drawn)


def _encrypt_keys_with_entropy(entropy: Callable[[int], bytes]) -> SealedKeys:
    return encrypt_new_ca_keys(
        create_test_ca(),
        mesh_id=MESH_ID,
        totp_secret=TOTP_SECRET,
        passphrase=PASSPHRASE,
        credential=CREDENTIAL,
        kdf=CHEAP_KDF,
        entropy=entropy,
        now=NOW,
    )


@pytest.mark.parametrize(("passphrase", "credential"), [(b"", None), (b"x", b"short")])
def test_empty_passphrase_or_short_credential_raises_value_error(
    passphrase: bytes, credential: bytes | None
) -> None:
    with pytest.raises(ValueError, match="passphrase is empty"):
        encrypt_new_ca_keys(
            authority(),
            mesh_id=MESH_ID,
            totp_secret=TOTP_SECRET,
            passphrase=passphrase,
            credential=credential,
            kdf=CHEAP_KDF,
            entropy=make_seeded_urandom(),
            now=NOW,
        )


def test_kdf_cost_is_stored_in_slot() -> None:
    slot = make_encrypted_ca_keys().slots[0]
    assert KDFCost(slot.memory_kib, slot.passes, slot.lanes) == CHEAP_KDF


@pytest.mark.long
@settings(max_examples=150, deadline=None)
@given(position=st.integers(0, 100_000), bit=st.integers(0, 7))
def test_flipped_bit_never_yields_different_keys(position: int, bit: int) -> None:
    """Decrypting a corrupted key file either fails or returns the original keys."""
    raw = bytearray(encode_untagged_struct(make_encrypted_ca_keys()))
    raw[position % len(raw)] ^= 1 << bit
    try:
        sealed = decode_untagged_struct(bytes(raw), SealedKeys)
        if any(slot.memory_kib > 4096 or slot.passes > 64 for slot in sealed.slots):
            return
        opened = unlock_ca_keys_with_passphrase(sealed, PASSPHRASE)
    except MeshError:
        return
    assert opened.issuing_key == authority().issuing_key
    assert opened.totp_secret == TOTP_SECRET


def test_mesh_passphrase_unlocks_standby_keys() -> None:
    opened = unlock_ca_keys_with_passphrase(_make_encrypted_standby_keys(), PASSPHRASE)
    assert opened.issuing_key == authority().issuing_key
    assert opened.totp_secret == TOTP_SECRET
    assert opened.wrapping_key == _key_material_for_standby().wrapping_key


def test_credential_unlocks_only_keys_of_its_own_node() -> None:
    opened = unlock_ca_keys_with_credential_file(_make_encrypted_standby_keys(), STANDBY_CREDENTIAL)
    assert opened.issuing_key == authority().issuing_key
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(_make_encrypted_standby_keys(), CREDENTIAL)
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(make_encrypted_ca_keys(), STANDBY_CREDENTIAL)


def test_standby_discards_credential_slots_of_other_nodes() -> None:
    everything = replace(_key_material_for_standby(), slots=make_encrypted_ca_keys().slots)
    standby_keys = _make_encrypted_standby_keys(credential=None, material=everything)
    assert [slot.kind for slot in standby_keys.slots] == ["passphrase"]
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(standby_keys, CREDENTIAL)


def test_standby_without_credential_unlocks_with_passphrase() -> None:
    sealed = _make_encrypted_standby_keys(credential=None)
    assert sealed.slots == _key_material_for_standby().slots
    assert unlock_ca_keys_with_passphrase(sealed, PASSPHRASE).totp_secret == TOTP_SECRET


def test_opening_root_key_on_standby_raises_not_found() -> None:
    sealed = _make_encrypted_standby_keys()
    assert sealed.root is None
    for passphrase in (PASSPHRASE, b"wrong"):
        with pytest.raises(NotFoundError, match="does not hold the root key") as refused:
            decrypt_root_key(sealed, passphrase)
        assert "certmesh ca show" in refused.value.hint
    assert authority().root_key not in encode_untagged_struct(sealed)


def test_standby_can_transfer_keys_to_another_standby() -> None:
    second = _make_encrypted_standby_keys()
    third = encrypt_ca_keys_for_standby_storage(
        _key_material_for_standby(second),
        credential=CREDENTIAL,
        entropy=make_seeded_urandom(b"third"),
        now=NOW,
    )
    assert unlock_ca_keys_with_passphrase(third, PASSPHRASE).issuing_key == authority().issuing_key
    with pytest.raises(BadPassphraseError):
        unlock_ca_keys_with_credential_file(third, STANDBY_CREDENTIAL)


def test_standby_uses_fresh_nonces_and_salt() -> None:
    """Both nodes share a wrapping key, so a repeated nonce would break AES-GCM."""
    first, standby = make_encrypted_ca_keys(), _make_encrypted_standby_keys()
    nonces = [sealed.issuing_key.nonce for sealed in (first, standby)]
    nonces += [sealed.totp.nonce for sealed in (first, standby)]
    nonces += [sealed.slots[1].box.nonce for sealed in (first, standby)]
    assert len(set(nonces)) == 6
    assert first.slots[1].salt != standby.slots[1].salt
    assert first.slots[1].slot_id != standby.slots[1].slot_id


def test_standby_keys_round_trip_through_encoding() -> None:
    standby = _make_encrypted_standby_keys()
    assert decode_untagged_struct(encode_untagged_struct(standby), SealedKeys) == standby
    assert standby.version == SEAL_VERSION


def test_keys_encrypted_by_the_first_release_can_still_be_unlocked() -> None:
    sealed = decode_untagged_struct(GOLDEN, SealedKeys)
    assert unlock_ca_keys_with_passphrase(sealed, PASSPHRASE).issuing_key == b"the issuing key"
    assert unlock_ca_keys_with_credential_file(sealed, CREDENTIAL).totp_secret == TOTP_SECRET
    assert decrypt_root_key(sealed, PASSPHRASE) == b"the root key"
    again = encrypt_new_ca_keys(
        CreatedAuthority(b"", b"", b"the root key", b"the issuing key"),
        mesh_id=MESH_ID,
        totp_secret=TOTP_SECRET,
        passphrase=PASSPHRASE,
        credential=CREDENTIAL,
        kdf=CHEAP_KDF,
        entropy=make_seeded_urandom(),
        now=NOW,
    )
    assert again.root is not None
    assert again.root.slot_id == again.slots[0].slot_id
    assert replace(again, root=replace(again.root, slot_id="")) == sealed


@pytest.mark.parametrize("credential", [b"", b"short", STANDBY_CREDENTIAL + b"x"])
def test_standby_credential_of_wrong_length_raises_value_error(credential: bytes) -> None:
    with pytest.raises(ValueError, match="wrong length"):
        _make_encrypted_standby_keys(credential)


def test_encrypting_keys_for_a_standby_requires_a_passphrase_slot() -> None:
    with pytest.raises(ValueError, match="no passphrase slot"):
        _make_encrypted_standby_keys(material=replace(_key_material_for_standby(), slots=()))


def test_wrapping_key_is_not_in_repr_or_encoded_keys() -> None:
    opened = unlock_ca_keys_with_passphrase(make_encrypted_ca_keys(), PASSPHRASE)
    assert repr(opened) == "DecryptedCAKeys(...)"
    assert opened.wrapping_key not in encode_untagged_struct(make_encrypted_ca_keys())
    assert opened.wrapping_key not in encode_untagged_struct(_make_encrypted_standby_keys())
