"""Keep this node's sealed keys in step with the recovery kit that the journal names.

Each key holder makes its own slot for a new kit, and must be unlocked to do so. The journal cannot
carry the slot, because the kit would then open a database dump.

A trust bundle lists replaced kits among its revocations. If a restore, a rollback or a failover
loses a replacement, the CA therefore learns that its kit is obsolete, and encrypts nothing more for
it. It does not learn the next kit that way, because whoever has a leaked kit and an old backup can
sign a bundle.
"""

from broker.common import errors
from broker.common.clock import wall_clock_s
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence
from broker.server.authority.keys import vault as vaults
from broker.server.authority.keys.state import AuthorityState
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic.revocations import make_key
from broker.server.engine.node.state import NodeState
from broker.server.ledger.rows import MeshRow
from broker.server.rules.pki import recovery_slots
from broker.server.rules.pki.seal_format import CASecretEncryptor, KeySlot
from broker.wire.authority.recovery_kit import REVOCATION_KIND, format_kit_id

LOCAL_REMOVED = "slots.removed-kit"
"""Ledger key for the kit whose slot an operator has removed from this node."""


def is_revoked(node: NodeState, recovery_key: str) -> bool:
    key = make_key(REVOCATION_KIND, recovery_key)
    bundle = node.mesh_view.newest_bundle
    is_in_bundle = bundle is not None and key in bundle.other_revocations
    return is_in_bundle or key in node.mesh_view.revocations.omitted


def require_unrevoked(node: NodeState, mesh: MeshRow) -> None:
    if is_revoked(node, mesh.recovery_key):
        raise errors.ConflictError(
            f"recovery kit {format_kit_id(mesh.recovery_key)} was replaced, but {node.host} has "
            "no record of the new one",
            hint=_format_command(node)
            if node.role == "primary"
            else Command("certmesh standby sync"),
        )


def require_usable(authority: AuthorityState, mesh: MeshRow) -> None:
    """Raise `ConflictError` unless the current kit could restore a backup of this node."""
    node = authority.node
    if not mesh.recovery_key:
        raise errors.ConflictError(
            "this mesh has no recovery kit, which is required to decrypt a backup",
            hint=_format_command(node),
        )
    require_unrevoked(node, mesh)
    assert authority.keys.vault is not None
    kit = authority.ledger.get_replacement_kit()
    if recovery_slots.find(authority.keys.vault.sealed, kit) is not None:
        return
    if authority.keys.opened is None and _is_slot_wanted(authority, kit):
        raise errors.ConflictError(
            f"{node.host} cannot switch to the new recovery kit while its CA key is locked",
            hint=Command("certmesh ca unlock", on=node.host, host_last=True),
        )
    raise errors.ConflictError(
        f"the recovery kit does not unlock the CA key on {node.host}, so it could not restore a "
        "backup",
        hint=_format_command(node),
    )


def record_slot_removal(batch: Batch, slot: KeySlot) -> None:
    batch.set_node_local_value(LOCAL_REMOVED, slot.recovery_key.encode())


def sync_slots(authority: AuthorityState) -> None:
    """Remove what other kits open on this node, and add the current kit's slot if possible.

    Raises:
        StorageError: A write failed; it is safe to retry.
    """
    keys = authority.keys
    mesh = authority.node.get_mesh_row()
    if mesh is None or keys.vault is None or keys.change is not None or authority.node.is_cut_off:
        return
    if authority.trust.synced_kit == (mesh.recovery_key, keys.vault, keys.state):
        return
    if is_revoked(authority.node, mesh.recovery_key):
        return  # the journal is behind, and the slots may be newer
    kit = authority.ledger.get_replacement_kit()
    # The first kit's slot is never made again, so without it another kit's is better than none.
    if kit or recovery_slots.find(keys.vault.sealed, kit) is not None:
        for directory, stored in vaults.iter_siblings(authority.paths.authority, mesh.mesh_id):
            vaults.update(directory, stored, recovery_slots.remove_others(stored.sealed, kit))
        keys.vault = _switch_active_vault(authority, keys.vault, kit)
    authority.trust.synced_kit = (mesh.recovery_key, keys.vault, keys.state)


def _switch_active_vault(
    authority: AuthorityState, vault: vaults.StoredCA, kit: str
) -> vaults.StoredCA:
    opened = authority.keys.opened
    sealed = recovery_slots.remove_others(vault.sealed, kit)
    if opened is None or recovery_slots.find(sealed, kit) or not _is_slot_wanted(authority, kit):
        return vaults.update(authority.paths.authority, vault, sealed)
    sealer = CASecretEncryptor(sealed.mesh_id, authority.core.random_bytes, wall_clock_s())
    slot = recovery_slots.create(kit, opened.wrapping_key, sealer)
    updated = vaults.update(authority.paths.authority, vault, recovery_slots.add(sealed, slot))
    log(EventName.CA_SLOT_ADDED, slot=slot.slot_id, kind=slot.kind)
    return updated


def _is_slot_wanted(authority: AuthorityState, kit: str) -> bool:
    return bool(kit) and authority.ledger.get_local_value(LOCAL_REMOVED) != kit.encode()


def _format_command(node: NodeState) -> Sentence:
    primary = node.get_remote_primary_endpoint()
    return Command(
        "certmesh ca slot add recovery", on=primary.host if primary else "", host_last=True
    )
