"""Transfer the CA key from the primary to a standby.

The key is only ever sent encrypted to an ephemeral key held in the receiver's memory, and bound to
the mesh, both nodes' certificates and the term. An existing standby must also sign the ephemeral
key with its machine key, because a certificate is not enough (see `authority.keys.machine_key`).
"""

from broker.common.errors import ConflictError, KeyRejectedError, NotPrimaryError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.server.authority.keys import machine_key, rollover_keys
from broker.server.authority.keys.inactive_ca_keys import store_inactive_ca
from broker.server.authority.keys.vault import (
    install_ca_key_directory,
    load_ca_key_directory,
    write_key_slot_secret,
)
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import trust
from broker.server.authority.signing.unlock import load_unlocked_keys
from broker.server.cluster.replication.standbys import require_standby_nomination
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.peers.peer_auth import authorize_member
from broker.server.ledger.rows import MemberRow
from broker.server.rules.pki import key_transfer, seal
from broker.server.rules.pki.authority import compute_sha256_fingerprint, pem_to_der
from broker.wire.base import Ack
from broker.wire.cluster.replication import EncryptedCAKeyPackage, FetchCAKey, InstallCAKey
from broker.wire.events import CALockStateChanged
from broker.wire.ids import Service

AWAITING_ROW_HINT = "no action needed: this host retries after replicating the next rows"


@handler(by=Service.GATEWAY)
def send_ca_key(
    replication: ReplicationState, batch: Batch, caller: Caller, request: FetchCAKey
) -> EncryptedCAKeyPackage:
    """Encrypt a CA key to the requester's ephemeral key, bound to both certificates and the term.

    A nominated member can obtain the active CA's key, and a standby also the inactive CA's.

    Raises:
        ConflictError: The requester is not nominated, or the requested key is not available.
        BadCredentialError: The requester's machine key proof is invalid.
        CALockedError: The CA is locked.
    """
    authority = replication.authority
    node = replication.node
    mesh = node.require_active_primary_role()
    authority.get_unlocked_issuer_or_raise()
    node.require_no_other_primary_possible(caller.now_ms)
    member = _authorize_key_request(replication, batch, caller, request)
    own_certificate = replication.ledger.certificate(node.own_certificate.serial)
    vault = authority.keys.vault
    opened = authority.keys.opened
    if own_certificate is None or vault is None or opened is None:
        raise ConflictError("this primary does not have a certificate yet", retry_after_ms=1000)
    sender_fingerprint = own_certificate[1].fingerprint
    unattended = mesh.policy.unattended
    if request.pin in {"", mesh.pin}:
        chain = {"root": vault.root, "issuing": vault.issuing}
        material = key_transfer.collect_ca_keys_for_transfer(
            vault.sealed, opened, **chain, unattended=unattended
        )
    elif member.role == "standby":
        material = rollover_keys.export_for_standby(authority, request.pin, unattended=unattended)
    else:
        raise ConflictError(
            f"{member.host} is not a standby yet", hint="the request is retried automatically"
        )
    machine_key.register_machine_key(batch, member, request.holder_key)
    binding = key_transfer.KeyTransferContext(
        mesh.mesh_id, sender_fingerprint, request.peer.fingerprint, replication.ledger.term
    )
    detail = f"sent the encrypted key of CA {compute_sha256_fingerprint(material.root)[:16]}"
    log(EventName.STANDBY_NOMINATED, host=member.host, detail=detail)
    return EncryptedCAKeyPackage(
        key_transfer.encrypt_key_material(material, request.public_key, binding),
        replication.ledger.term,
        sender_fingerprint,
        revocation_memory.list_expired_serials(node, caller.now),
    )


def _authorize_key_request(
    replication: ReplicationState, batch: Batch, caller: Caller, request: FetchCAKey
) -> MemberRow:
    """Authenticate the requester and check that it may receive a CA key."""
    member = authorize_member(replication.node, batch, caller, request.peer)
    if member.role == "standby":
        needs_proof = not machine_key.is_trusted_on_first_use(replication.authority, member)
    else:
        require_standby_nomination(replication, member, caller.now)
        needs_proof = bool(member.holder_key)
    if needs_proof:
        signed_parts = (request.public_key, request.pin.encode())
        machine_key.verify_machine_key_signature(
            replication.authority, member, "accept", signed_parts, request.proof
        )
    return member


@handler(by=Service.ROSTER_SYNC)
def install_received_ca_key(
    replication: ReplicationState, batch: Batch, caller: Caller, request: InstallCAKey
) -> Ack:
    """Decrypt and verify a received CA key, and store it under this node's key slots.

    Raises:
        KeyRejectedError: The key cannot be decrypted or does not belong to the pinned CA.
    """
    authority = replication.authority
    node = replication.node
    membership = node.membership
    key = replication.transfer
    leader = node.get_remote_primary_endpoint()
    if membership is None or leader is None or request.source != leader.host:
        raise NotPrimaryError(f"{request.source} is not the primary that this host follows")
    if key is None:
        raise KeyRejectedError(
            "this host did not request a CA key", hint="the request is retried automatically"
        )
    replication.transfer = None  # each ephemeral key is used at most once
    receiver_fingerprint = _read_node_certificate_fingerprint(replication)
    package = request.package
    if package.term != node.term:
        raise KeyRejectedError(
            f"the key package is from term {package.term}, but this host is in term {node.term}"
        )
    binding = key_transfer.KeyTransferContext(
        membership.mesh_id, package.giver, receiver_fingerprint, package.term
    )
    material = key_transfer.decrypt_key_material(package.sealed, key, binding)
    # During a rollover, the primary may be one step ahead of this node's pin.
    trusted = trust.get_root_fingerprints(trust.read_from_membership(membership))
    offered = compute_sha256_fingerprint(material.root)
    pin = offered if offered in trusted else membership.pin
    key_transfer.verify_key_material(
        material, pin=key.pin or pin, mesh_id=membership.mesh_id, now=caller.now
    )
    revocation_memory.add_expired_serials(node, batch, package.expired_serials, caller.now)
    row = node.rollover()
    is_retiring = row is not None and (row.phase, row.retiring_pin) == ("switched", key.pin)
    if material.link is not None or is_retiring:  # an early release's rollover made no link
        _store_inactive_ca_key(replication, material)
        return Ack()
    mesh = node.get_mesh_row()
    if key.pin and (mesh is None or mesh.pin != key.pin):
        # Installed before the rollover row arrives, this vault would be treated as one to roll
        # back.
        raise KeyRejectedError(
            "the next CA is already active, but this host has not replicated the switch yet",
            hint=AWAITING_ROW_HINT,
        )
    unattended = replication.settings.standby.unattended and material.unattended
    secret = replication.core.random_bytes(seal.CREDENTIAL_BYTES) if unattended else None
    sealed = seal.encrypt_ca_keys_for_standby_storage(
        material, credential=secret, entropy=replication.core.random_bytes, now=caller.now
    )
    if (
        authority.keys.vault is not None
        and compute_sha256_fingerprint(authority.keys.vault.root) != offered
    ):
        # The old vault may hold the only copy of its root key.
        store_inactive_ca(replication.paths.authority, authority.keys.vault)
    install_ca_key_directory(
        replication.paths.authority, material.root, material.issuing, sealed, replace=True
    )
    if secret is not None:
        write_key_slot_secret(replication.paths.ca_unlock_secret_file, secret)
    else:
        replication.paths.ca_unlock_secret_file.unlink(missing_ok=True)
    _load_received_ca_keys(replication, material)
    node.mesh_view.key_taken = True
    log(EventName.STANDBY_KEY_RECEIVED, source=request.source, term=package.term)
    batch.publish(CALockStateChanged(authority.keys.state))
    return Ack()


def _store_inactive_ca_key(
    replication: ReplicationState, material: seal.PlaintextCAKeyMaterial
) -> None:
    """Store the next or the retiring CA's key, if the journal still shows it as such.

    Raises:
        KeyRejectedError: It does not, or this node lacks the active CA's key.
    """
    vault = replication.authority.keys.vault
    pin = compute_sha256_fingerprint(material.root)
    if vault is None or pin != rollover_keys.get_inactive_pin(replication.authority):
        raise KeyRejectedError(f"CA {pin[:16]} is no longer the next CA or the retiring one")
    rollover_keys.store_received_ca(replication.authority, vault, material)
    log(EventName.STANDBY_KEY_RECEIVED, detail=f"received the key of the inactive CA, {pin[:16]}")


def _load_received_ca_keys(
    replication: ReplicationState, material: seal.PlaintextCAKeyMaterial
) -> None:
    """Load the newly installed CA key directory and unlock it with the received key."""
    vault = load_ca_key_directory(replication.paths.authority)
    assert vault is not None
    replication.authority.keys.vault = vault
    slot = vault.sealed.slots[-1].slot_id
    opened = seal.DecryptedCAKeys(
        slot, material.issuing_key, material.totp_secret, material.wrapping_key
    )
    load_unlocked_keys(replication.authority, vault, opened)
    replication.authority.keys.opened_by = slot


def _read_node_certificate_fingerprint(replication: ReplicationState) -> str:
    """Return the fingerprint of the certificate that this node presents on the mesh port."""
    live = replication.paths.certificates / replication.node.host / "live" / "cert.pem"
    try:
        return compute_sha256_fingerprint(pem_to_der(live.read_text(encoding="ascii")))
    except OSError, UnicodeDecodeError:
        raise ConflictError("this host does not have a certificate", retry_after_ms=1000) from None
