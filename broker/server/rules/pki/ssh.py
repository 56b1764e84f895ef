"""Sign SSH certificates with two Ed25519 keys that are derived from the issuing key.

Every key holder derives the same keys, so they need no storage, transfer or backup, and a CA
rollover replaces them. The labels must never change.
"""

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import SSHCertificateBuilder, SSHCertificateType

from broker.common.certfiles import ssh
from broker.common.errors import InternalError
from broker.server.rules.pki.issuer import Issuer
from broker.wire.people.ssh_trust import SSHUsage

_LABELS = {"host": b"certmesh ssh host ca 1", "user": b"certmesh ssh user ca 1"}
USER_EXTENSIONS = (
    b"permit-X11-forwarding",
    b"permit-agent-forwarding",
    b"permit-port-forwarding",
    b"permit-pty",
    b"permit-user-rc",
)
"""The defaults of ssh-keygen. Without them a user gets no terminal."""


class SSHProfile(msgspec.Struct, frozen=True):
    """The contents of one certificate. sshd logs `key_id` at every login."""

    usage: SSHUsage
    key_id: str
    serial: str
    principals: tuple[str, ...]
    not_before: int
    not_after: int


def get_ssh_ca_public_key(issuer: Issuer, usage: SSHUsage) -> str:
    """Return the public key of the host CA or the user CA, in hex."""
    return _derive_ca_key(issuer, usage).public_key().public_bytes_raw().hex()


def sign_ssh_certificate(issuer: Issuer, key: ssh.SSHPublicKey, profile: SSHProfile) -> str:
    """Return a certificate as a line of a `-cert.pub` file.

    Raises:
        InternalError: The profile has no principals or a wildcard, which OpenSSH may treat as valid
            for any name; or the signed certificate failed verification.
    """
    if not profile.principals or any({"*", "?"} & set(name) for name in profile.principals):
        raise InternalError("an SSH certificate needs at least one principal and no wildcard")
    is_user = profile.usage == "user"
    builder = (
        SSHCertificateBuilder()
        .public_key(key.key)
        .type(SSHCertificateType.USER if is_user else SSHCertificateType.HOST)
        .key_id(profile.key_id.encode())
        .serial(int(profile.serial, 16))
        .valid_principals([name.encode() for name in profile.principals])
        .valid_after(profile.not_before)
        .valid_before(profile.not_after)
    )
    for extension in USER_EXTENSIONS if is_user else ():
        builder = builder.add_extension(extension, b"")
    line = builder.sign(_derive_ca_key(issuer, profile.usage)).public_bytes().decode()
    period = (profile.not_before, profile.not_after)
    expected = ssh.SSHCertificateInfo(profile.serial, key.key_hash, profile.principals, *period)
    if ssh.parse_certificate(line) != expected:
        raise InternalError("the signed SSH certificate failed verification and was discarded")
    return line


def _derive_ca_key(issuer: Issuer, usage: SSHUsage) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(issuer.derive_secret(_LABELS[usage]))
