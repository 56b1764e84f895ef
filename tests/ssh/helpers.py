"""Helpers that issue and revoke SSH certificates in an in-process mesh."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from broker.certfiles.ssh import SSHCertificateInfo, encode_public_key, parse_certificate
from broker.wire import ssh as wire
from broker.wire.ids import Service
from broker.wire.ssh_trust import SSHTrust
from tests.mesh.in_process_mesh import InProcessMesh, InProcessNode


def make_ssh_public_key() -> str:
    return encode_public_key(Ed25519PrivateKey.generate().public_key())


def certify_host(mesh: InProcessMesh, host: str, key: str, served: str = "") -> SSHCertificateInfo:
    request = wire.CertifySSHHost(key, served, mesh[host].peer)
    answer = mesh.primary().ask(Service.GATEWAY, request, wire.SSHHostCertificate)
    certificate = parse_certificate(answer.certificate)
    assert certificate is not None
    return certificate


def sign_user(node: InProcessNode, label: str, key: str, *roles: str) -> wire.SSHUserCertificate:
    request = wire.SignSSHUserKey(label, key, roles or ("admins",), 86_400, "ann")
    return node.ask(Service.CONSOLE, request, wire.SSHUserCertificate)


def revoke_user(
    node: InProcessNode, label: str = "", key_hash: str | None = None
) -> wire.SSHRevocationAnswer:
    request = wire.RevokeSSHUser(label, key_hash, "lost", False, "ann")
    return node.ask(Service.CONSOLE, request, wire.SSHRevocationAnswer)


def get_trust(node: InProcessNode) -> SSHTrust:
    """Return the trusted SSH CA keys and the key revocation lists that the node would write."""
    return node.ask(Service.RENEWAL, wire.GetSSHTrust(), wire.SSHTrustView).trust
