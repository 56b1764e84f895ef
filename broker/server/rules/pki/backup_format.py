"""The backup file format: layout, signed header and content encryption.

A file consists of `MAGIC`, the encrypted chunks, and a trailer (header, signature, their length,
and `MAGIC` again). The header contains the digest of the chunks and is signed by the issuing key,
so anyone with the pin can detect tampering without decrypting. A backup made while the CA was
locked is unsigned: it still decrypts, but nothing proves who wrote it.

The content is encrypted in chunks with AES-256-GCM under a per-file key. Each nonce encodes the
chunk number and a last-chunk flag, so chunks cannot be reordered or truncated (the STREAM
construction; Hoang, Reyhanitabar, Rogaway, Vizar 2015). The per-file key is encrypted to the
recovery key with HPKE (RFC 9180), bound to the mesh, the host and the journal head.
"""

from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Meta

from broker.common.display.formatting import format_date
from broker.common.errors import BackupRejectedError, BadPassphraseError, MeshError
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import (
    check_is_ca,
    check_issued_by,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.recovery_kit import (
    derive_recovery_private_key,
    derive_recovery_public_key,
    make_hpke_suite,
)
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.base import Body, RedactedRepr
from broker.wire.cluster.backup import FILE_MAGIC
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.ids import DER, Count, Hex, Host, Sequence, Term, Text, UnixSeconds
from broker.wire.reasons import Reason

MAGIC = FILE_MAGIC
VERSION = 1
CHUNK_BYTES = 65_536
TAG_BYTES = 16
KEY_BYTES = 32
LENGTH_BYTES = 4
HEADER_BYTES_MAX = 131_072
SIGNATURE_BYTES_MAX = 128
TRAILER_BYTES_MAX = HEADER_BYTES_MAX + 1024
CONTEXT = b"certmesh backup 1\x00"
KEY_LABEL = b"certmesh backup key 1\x00"
_LAST = b"\x01"
_MORE = b"\x00"


class BackupHeader(Body, frozen=True):
    """The unencrypted metadata of a backup.

    Attributes:
        recipient: The public recovery key.
        sealed_key: The content key, encrypted to `recipient`.
        body_bytes: The total length of the encrypted chunks.
        digest: The SHA-256 of the encrypted chunks.
        next_pin: During a rollover, the pin of the next CA, whose keys are included; else empty.
    """

    version: Count
    mesh_id: Hex
    mesh_name: Text
    pin: Hex
    host: Host
    created_at: UnixSeconds
    term: Term
    sequence: Sequence
    head_hash: Hex
    recipient: Hex
    sealed_key: Annotated[bytes, Meta(max_length=256)]
    body_bytes: Count
    digest: Hex
    root: DER
    issuing: DER
    next_pin: Hex = ""


class SignedHeader(Body, frozen=True):
    """A backup's encoded header and its signature, which is empty if the CA was locked."""

    header: Annotated[bytes, Meta(max_length=HEADER_BYTES_MAX)]
    signature: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES_MAX)] = b""


class BackupKeyHPKEContext(msgspec.Struct, frozen=True):
    """The mesh, node and journal head that a backup's encrypted content key is bound to."""

    mesh_id: str
    host: str
    term: int
    sequence: int
    head_hash: str

    @property
    def hpke_info(self) -> bytes:
        """The HPKE `info` value.

        Each part is length-prefixed so that the encoding is unambiguous.
        """
        parts = (self.mesh_id, self.host, str(self.term), str(self.sequence), self.head_hash)
        framed = (len(part).to_bytes(LENGTH_BYTES) + part for part in map(str.encode, parts))
        return KEY_LABEL + b"".join(framed)


def make_backup_key_hpke_context(header: BackupHeader) -> BackupKeyHPKEContext:
    return BackupKeyHPKEContext(
        header.mesh_id, header.host, header.term, header.sequence, header.head_hash
    )


def encrypt_backup_content_key(key: bytes, recipient: str, subject: BackupKeyHPKEContext) -> bytes:
    """Encrypt the content key to the public recovery key `recipient`.

    Raises:
        ValueError: `recipient` is not a valid public key.
    """
    public = X25519PublicKey.from_public_bytes(bytes.fromhex(recipient))
    return make_hpke_suite().encrypt(key, public, info=subject.hpke_info)


def decrypt_backup_content_key(header: BackupHeader, secret: bytes) -> bytes:
    """Decrypt the content key with the recovery secret.

    Raises:
        BadPassphraseError: The backup was encrypted for a different recovery kit.
        BackupRejectedError: The kit is correct, but the header was modified.
    """
    if derive_recovery_public_key(secret) != header.recipient:
        raise BadPassphraseError(
            "this backup was encrypted for a different recovery kit",
            hint=f"use kit {format_kit_id(header.recipient)}, which mesh {header.mesh_name} had "
            f"on {format_date(header.created_at)}",
            reason=Reason.BACKUP_OTHER_KIT,
        )
    try:
        return make_hpke_suite().decrypt(
            header.sealed_key,
            derive_recovery_private_key(secret),
            info=make_backup_key_hpke_context(header).hpke_info,
        )
    except InvalidTag, ValueError:
        raise BackupRejectedError(
            "the header of this backup has been modified", hint="use a different backup"
        ) from None


class ChunkCipher(RedactedRepr, msgspec.Struct):
    """Encrypts or decrypts the chunks of one backup file, in order."""

    key: bytes
    number: int = 0

    def encrypt_chunk(self, chunk: bytes, *, last: bool) -> bytes:
        return AESGCM(self.key).encrypt(self._next_nonce(last=last), chunk, None)

    def open(self, sealed: bytes, *, last: bool) -> bytes:
        """Decrypt the next chunk.

        Raises:
            BackupRejectedError: The chunk is damaged or out of order.
        """
        index = self.number
        try:
            return AESGCM(self.key).decrypt(self._next_nonce(last=last), sealed, None)
        except InvalidTag:
            raise BackupRejectedError(
                f"the backup is damaged at chunk {index}", hint="use a different backup"
            ) from None

    def _next_nonce(self, *, last: bool) -> bytes:
        nonce = self.number.to_bytes(11) + (_LAST if last else _MORE)
        self.number += 1
        return nonce


def build_header_bytes_to_sign(header: bytes) -> bytes:
    """Return the bytes that the issuing key signs for an encoded header."""
    return CONTEXT + header


def encode_trailer(signed: SignedHeader) -> bytes:
    """Encode the trailer that follows the last chunk."""
    raw = encode_untagged_struct(signed)
    return raw + len(raw).to_bytes(LENGTH_BYTES) + MAGIC


def parse_trailer(end: bytes) -> tuple[SignedHeader, int]:
    """Parse the trailer and return the signed header and the trailer's length in bytes.

    Args:
        end: The last `TRAILER_BYTES_MAX` bytes of the file, or all of it if it is shorter.

    Raises:
        BackupRejectedError: The file is not a backup, or it is truncated.
    """
    tail = LENGTH_BYTES + len(MAGIC)
    size = int.from_bytes(end[-tail : -len(MAGIC)])
    if not end.endswith(MAGIC) or len(end) < tail or not 0 < size <= len(end) - tail:
        raise BackupRejectedError(
            "this file is not a backup made by certmesh, or it is truncated",
            hint="use a different file",
        )
    try:
        signed = decode_untagged_struct(end[-tail - size : -tail], SignedHeader)
    except MeshError:
        raise BackupRejectedError("the header of this backup cannot be read") from None
    return signed, size + tail


def decode_header(raw: bytes) -> BackupHeader:
    """Decode a backup header.

    Raises:
        BackupRejectedError: The header is malformed or has an unsupported version.
    """
    try:
        header = decode_untagged_struct(raw, BackupHeader)
    except MeshError:
        raise BackupRejectedError("the header of this backup cannot be read") from None
    if header.version != VERSION:
        raise BackupRejectedError(
            f"this backup has format version {header.version}, but this release supports version "
            f"{VERSION}",
            hint="use the release that wrote it",
        )
    return header


def verify_header(signed: SignedHeader, pin: str = "") -> BackupHeader:
    """Verify that a header was signed by the CA it contains, and return it.

    `pin` is the expected root fingerprint. Without it, this proves only that the header is intact,
    not which mesh it comes from.

    Raises:
        BackupRejectedError: A check failed; the detail says which.
    """
    header = decode_header(signed.header)
    if compute_sha256_fingerprint(header.root) != header.pin or (pin and header.pin != pin):
        raise BackupRejectedError(
            f"this is a backup of another mesh ({header.mesh_name}, sha256 {header.pin[:16]})"
        )
    if not signed.signature:
        raise BackupRejectedError(
            "this backup is not signed: the CA was locked when it was made",
            hint="if you trust its source, you can still restore it with the recovery kit",
        )
    try:
        key = get_p256_public_key(_parse_and_verify_issuing_certificate(header))
        key.verify(
            signed.signature, build_header_bytes_to_sign(signed.header), ec.ECDSA(hashes.SHA256())
        )
    except ValueError, InvalidSignature:
        raise BackupRejectedError(
            "the backup's signature is invalid: the file has been modified",
            hint="use a different backup",
        ) from None
    return header


def _parse_and_verify_issuing_certificate(header: BackupHeader) -> x509.Certificate:
    root = parse_der_certificate(header.root)
    issuing = parse_der_certificate(header.issuing)
    check_is_ca(root)
    check_is_ca(issuing)
    check_issued_by(issuing, root)
    return issuing
