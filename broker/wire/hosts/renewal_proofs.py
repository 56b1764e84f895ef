"""Statements signed with a member's current key to authorize its next certificate.

They are used to renew an expired certificate and in CA-initiated renewal. The member signs these
bytes and the CA verifies them. Each starts with a unique label, so that nothing else signed by the
same key, such as a handshake or a CSR, can be mistaken for one.
"""

import hashlib

from broker.wire.ids import DER, Hex

_EXPIRED_LABEL = b"certmesh renew-expired 1\x00"
_REKEY_LABEL = b"certmesh rekey 1\x00"


def build_expired_cert_statement(mesh_id: Hex, leaf: DER, csr: DER) -> bytes:
    """Return the bytes to sign (ECDSA with SHA-256) to renew an expired certificate.

    Args:
        mesh_id: Binds the statement to one mesh.
        leaf: The expired certificate, whose key signs.
        csr: The new CSR, so that a replayed statement cannot certify another key.
    """
    return _build_bytes_to_sign(_EXPIRED_LABEL, mesh_id, (leaf, csr))


def build_rekey_proof_statement(mesh_id: Hex, leaf: DER, csr: DER) -> bytes:
    """Return the bytes that a member signs with its current key to prove that it made a CSR."""
    return _build_bytes_to_sign(_REKEY_LABEL, mesh_id, (leaf, csr))


def _build_bytes_to_sign(label: bytes, mesh_id: Hex, parts: tuple[DER, DER]) -> bytes:
    digests = (hashlib.sha256(der).digest() for der in parts)
    return b"".join((label, mesh_id.encode("ascii"), b"\x00", *digests))
