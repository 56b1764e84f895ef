"""Proves that a CSR came from this member, by signing it with the live certificate's key."""

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.wire.cluster.signed_statements import CSROwnershipProof
from broker.wire.hosts.renewal_proofs import build_rekey_proof_statement


def sign_csr_ownership_proof(
    key: bytes, leaf: bytes, mesh_id: str, csr: bytes
) -> CSROwnershipProof | None:
    """Sign the rekey statement for a CSR.

    Return None if the key cannot sign it. Only the CA's local workers can then renew this member.

    Args:
        key: The live certificate's private key, in PEM.
        leaf: The live certificate, in DER.
        mesh_id: The mesh to which the proof is bound.
        csr: The CSR, in DER.
    """
    try:
        private = load_pem_private_key(key, password=None)
    except PARSE_ERRORS:
        return None
    if not isinstance(private, ec.EllipticCurvePrivateKey):
        return None
    statement = build_rekey_proof_statement(mesh_id, leaf, csr)
    return CSROwnershipProof(leaf, private.sign(statement, ec.ECDSA(hashes.SHA256())))
