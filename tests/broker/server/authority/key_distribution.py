"""Inspect which CA keys each node of an in-process mesh can open."""

import msgspec

from broker.server.authority.keys.vault import StoredCA, load_ca_key_directory, read_key_slot_secret
from broker.server.rules.pki.seal import DecryptedCAKeys, unlock_ca_keys_with_credential_file
from broker.server.rules.pki.seal_format import EncryptedBlob, decrypt_blob
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.rollover_mesh import RolloverMesh

PURPOSES = ("issuing-key", "totp", "totp rotated", "wrapping-key")


def load_node_ca_keys(node: InProcessNode) -> StoredCA:
    """Load the CA key directory from a node's disk."""
    vault = load_ca_key_directory(node.broker.paths.authority)
    assert vault is not None
    return vault


def unlock_with_credential(node: InProcessNode) -> DecryptedCAKeys:
    """Return the keys that the node's credential file unlocks, with no passphrase."""
    credential = read_key_slot_secret(node.broker.paths.ca_unlock_secret_file)
    assert credential is not None
    return unlock_ca_keys_with_credential_file(load_node_ca_keys(node).sealed, credential)


def find_decryptable_journal_secrets(key: bytes, node: InProcessNode) -> list[bytes]:
    """Return every secret in the node's journal that this wrapping key can decrypt."""
    mesh_id = load_node_ca_keys(node).sealed.mesh_id
    facts = [
        msgspec.msgpack.decode(r.payload) for r in node.broker.ledger.list_audit_rows(0, 10_000)
    ]
    boxes = [
        EncryptedBlob(fact["nonce"], fact["ciphertext"]) for fact in facts if fact.get("ciphertext")
    ]
    found = (decrypt_blob(key, mesh_id, purpose, box) for box in boxes for purpose in PURPOSES)
    return [secret for secret in found if secret is not None]


def fail_over_to_standby(mesh: RolloverMesh) -> None:
    """Wait for replication, then stop atlas and wait until borea is the primary."""
    mesh.run(3_000)
    mesh["atlas"].down = True
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    mesh.run(
        20_000,
        until=lambda: mesh["borea"].broker.subsystems.node.get_remote_primary_endpoint() is None,
    )
