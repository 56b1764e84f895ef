"""Proof that a member has the private half of an SSH host key.

Public host keys are public, so naming one proves nothing. The proof is a signature over the mesh
and the member's host name, which no other member can use. Its prefix keeps it apart from anything
that sshd signs.
"""

import base64

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from broker.common.certfiles.ssh import encode_public_key, parse_public_key
from broker.common.errors import FileRejectedError
from broker.wire.people.ssh_trust import SSHHostKeyProof

_CONTEXT = b"certmesh ssh host key 1\x00"


def format_subject(mesh_id: str, host: str) -> str:
    return f"{mesh_id} {host}"


def sign_proof(private_key: bytes, subject: str) -> SSHHostKeyProof | None:
    """Sign `subject` with the contents of a host key file, or return None if it is unusable."""
    message = _CONTEXT + subject.encode()
    is_openssh = b"BEGIN OPENSSH PRIVATE KEY" in private_key
    load = serialization.load_ssh_private_key if is_openssh else serialization.load_pem_private_key
    try:
        key = load(private_key, None)
    except ValueError, TypeError, NotImplementedError, UnsupportedAlgorithm:
        return None
    if isinstance(key, ed25519.Ed25519PrivateKey):
        signature = key.sign(message)
    elif isinstance(key, rsa.RSAPrivateKey):
        signature = key.sign(message, padding.PKCS1v15(), hashes.SHA256())
    elif isinstance(key, ec.EllipticCurvePrivateKey):
        signature = key.sign(message, ec.ECDSA(hashes.SHA256()))
    else:
        return None
    try:
        line = encode_public_key(key.public_key())
    except ValueError:  # a curve that SSH does not have
        return None
    return SSHHostKeyProof(line, base64.b64encode(signature).decode())


def verify_proof(proof: SSHHostKeyProof, subject: str) -> str | None:
    """Return the hash of the key that signed `subject`, or None if the proof is invalid."""
    message = _CONTEXT + subject.encode()
    try:
        public = parse_public_key(proof.public_key, "the host key")
        key = public.key
        signature = base64.b64decode(proof.signature)
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, message, padding.PKCS1v15(), hashes.SHA256())
        elif isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, message, ec.ECDSA(hashes.SHA256()))
        else:
            key.verify(signature, message)
    except FileRejectedError, InvalidSignature, ValueError:
        return None
    return public.key_hash
