"""Helpers that issue and revoke SSH certificates in an in-process mesh."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    SSHPrivateKeyTypes,
    load_ssh_public_identity,
)

from broker.common.certfiles.ssh import SSHCertificateInfo, encode_public_key, parse_certificate
from broker.common.certfiles.ssh_proof import format_subject, sign_proof
from broker.common.clock import wall_clock_s
from broker.wire.base import Ack
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.people import ssh as wire
from broker.wire.people.ssh_formats import hash_public_key
from broker.wire.people.ssh_trust import SSHHostKeyProof, SSHHostReport, SSHRevocations, SSHTrust
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode


def make_ssh_public_key() -> str:
    return encode_public_key(Ed25519PrivateKey.generate().public_key())


def prove_key(node: InProcessNode, host: str, key: SSHPrivateKeyTypes) -> SSHHostKeyProof:
    """Return the proof that `ssh enable` on `host`, in the mesh of `node`, makes for a host key."""
    file = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    proof = sign_proof(file, format_subject(node.broker.ledger.mesh().mesh_id, host))
    assert proof is not None
    return proof


def certify_own_keys(mesh: InProcessMesh, host: str, *keys: SSHPrivateKeyTypes) -> str:
    """Prove that the keys belong to `host`, and return a certificate for the first."""
    proofs = tuple(prove_key(mesh.primary(), host, key) for key in keys)
    request = wire.CertifySSHHost(proofs[0].public_key, "", peer=mesh[host].peer, proofs=proofs)
    return mesh.primary().receive(request, wire.SSHHostCertificate).certificate


def certify_host(mesh: InProcessMesh, host: str, key: str, served: str = "") -> SSHCertificateInfo:
    request = wire.CertifySSHHost(key, served, peer=mesh[host].peer)
    answer = mesh.primary().receive(request, wire.SSHHostCertificate)
    certificate = parse_certificate(answer.certificate)
    assert certificate is not None
    return certificate


def sign_user(node: InProcessNode, label: str, key: str, *roles: str) -> wire.SSHUserCertificate:
    request = wire.SignSSHUserKey(label, key, roles or ("admins",), 86_400, "ann")
    return node.ask(Service.CONSOLE, request, wire.SSHUserCertificate)


def revoke_user(
    node: InProcessNode, label: str = "", key_hash: str | None = None, **options: bool
) -> wire.SSHRevocationAnswer:
    request = wire.RevokeSSHUser(label, key_hash, "lost", False, "ann", **options)
    return node.ask(Service.CONSOLE, request, wire.SSHRevocationAnswer)


def get_trust(node: InProcessNode) -> SSHTrust:
    """Return the trusted SSH CA keys and the key revocation lists that the node would write."""
    return node.ask(Service.RENEWAL, wire.GetSSHTrust(), wire.SSHTrustView).trust


def report_ssh(node: InProcessNode, report: SSHHostReport | None) -> None:
    own = node.broker.subsystems.node.own_certificate
    fields = (own.serial, wall_clock_s(), node.peer.not_after, "installed", "", own.roots)
    node.ask(Service.RENEWAL, ReportOwnCertificate(True, *fields, ssh=report), Ack)


def revoke_ca(
    node: InProcessNode, *, current: bool = False, dry_run: bool = False
) -> wire.SSHCARevocationAnswer:
    request = wire.RevokeSSHCA(current, "stolen", dry_run, "ann")
    return node.ask(Service.CONSOLE, request, wire.SSHCARevocationAnswer)


def is_refused(krl: SSHRevocations, certificate: str) -> bool:
    """Return whether OpenSSH would refuse a certificate, given a KRL with these contents."""
    parsed = load_ssh_public_identity(certificate.encode())
    keys = (parsed.public_key(), parsed.signature_key())
    serial = f"{parsed.serial:016x}"
    return (
        any(hash_public_key(encode_public_key(key)) in krl.keys for key in keys)
        or parsed.key_id.decode() in krl.key_ids
        or any(entry.serial == serial for entry in krl.serials)
        or any(entry.first <= serial <= entry.last for entry in krl.ranges)
    )
