"""The encrypted backup format: chunk order, truncation, the content key and the trailer."""

import pytest
from msgspec.structs import replace

from broker.common.errors import BackupRejectedError, BadPassphraseError
from broker.server.rules.pki.backup_format import (
    ChunkCipher,
    SignedHeader,
    decrypt_backup_content_key,
    encode_trailer,
    parse_trailer,
)
from broker.wire.codec import encode_untagged_struct
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.pki.sample_backup import KEY, SECRET, make_backup_header


def make_encrypted_chunks() -> list[bytes]:
    sealer = ChunkCipher(KEY)
    return [
        sealer.encrypt_chunk(chunk, last=chunk == b"three") for chunk in (b"one", b"two", b"three")
    ]


def test_backup_chunks_decrypt_in_order() -> None:
    opener = ChunkCipher(KEY)
    opened = [opener.open(c, last=number == 2) for number, c in enumerate(make_encrypted_chunks())]
    assert opened == [b"one", b"two", b"three"]


def test_reordered_backup_chunks_are_rejected() -> None:
    one, two, _ = make_encrypted_chunks()
    opener = ChunkCipher(KEY)
    with pytest.raises(BackupRejectedError, match="chunk 0"):
        opener.open(two, last=False)
    with pytest.raises(BackupRejectedError):
        opener.open(one, last=False)


def test_truncated_backup_is_rejected() -> None:
    one, two, _ = make_encrypted_chunks()
    opener = ChunkCipher(KEY)
    opener.open(one, last=False)
    with pytest.raises(BackupRejectedError, match="chunk 1"):
        opener.open(two, last=True)


def test_content_key_is_bound_to_recovery_secret_and_header() -> None:
    good = make_backup_header()
    assert decrypt_backup_content_key(good, SECRET) == KEY
    with pytest.raises(BadPassphraseError, check=has_reason(Reason.BACKUP_OTHER_KIT)):
        decrypt_backup_content_key(good, bytes(32))
    changes = {"host": "birch", "term": 2, "sequence": 8, "head_hash": "dd", "mesh_id": "ab"}
    for name, value in changes.items():
        with pytest.raises(BackupRejectedError):
            decrypt_backup_content_key(replace(good, **{name: value}), SECRET)


def test_backup_trailer_must_be_complete_and_at_end() -> None:
    signed = SignedHeader(encode_untagged_struct(make_backup_header()), b"sig")
    end = encode_trailer(signed)
    assert parse_trailer(b"chunks" + end) == (signed, len(end))
    for wrong in (b"", end[:-1], end[1:], end + b"x", end[-16:]):
        with pytest.raises(BackupRejectedError):
            parse_trailer(wrong)
