"""The checks of a restore that need no recovery kit. A new backup must pass them too."""

from pathlib import Path

from broker.common import errors
from broker.server.authority.keys.vault import StoredCA, load_ca_key_directory
from broker.server.cluster.backup.file import AUTHORITY, MEMBERSHIP
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MeshRow
from broker.server.rules.pki import backup_format
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.json_files import decode_json
from broker.wire.node import Membership


def verify_files(workdir: Path, header: backup_format.BackupHeader) -> tuple[Membership, StoredCA]:
    """Check the extracted membership and keys against each other and the header."""
    try:
        membership = decode_json((workdir / MEMBERSHIP).read_bytes(), Membership)
        vault = load_ca_key_directory(workdir / AUTHORITY)
    except (OSError, errors.MalformedMessageError, errors.LedgerDamagedError) as error:
        raise errors.BackupRejectedError(f"the backup contains an unusable file: {error}") from None
    if vault is None:
        raise errors.BackupRejectedError("the backup contains no CA")
    pins = {header.pin, membership.pin, compute_sha256_fingerprint(vault.root)}
    meshes = {header.mesh_id, membership.mesh_id, vault.sealed.mesh_id}
    hosts = {header.host, membership.host}
    if (len(pins), len(meshes), len(hosts)) != (1, 1, 1) or vault.issuing != header.issuing:
        raise errors.BackupRejectedError("the files in this backup belong to different meshes")
    if not vault.sealed.list_key_slots_of_kinds("recovery"):
        raise errors.BackupRejectedError(
            "this backup cannot be restored, because its host had no recovery slot",
            hint="use an earlier backup, or one of another key holder",
        )
    return membership, vault


def verify_ledger(
    ledger: Ledger, header: backup_format.BackupHeader, membership: Membership
) -> MeshRow:
    """Check a backup's ledger against its header and membership file; return the mesh record."""
    mesh = ledger.mesh()
    head = ledger.head
    if (head.term, head.sequence, head.hash) != (header.term, header.sequence, header.head_hash):
        raise errors.BackupRejectedError("the journal in this backup does not match the header")
    if mesh is None or mesh.mesh_id != header.mesh_id or mesh.pin != header.pin:
        raise errors.BackupRejectedError("the journal in this backup belongs to a different mesh")
    if mismatched := ledger.find_corrupt_derived_tables():
        raise errors.BackupRejectedError(f"these tables do not match the journal: {mismatched}")
    if ledger.member(membership.member_id) is None:
        raise errors.BackupRejectedError(
            "the backed-up node is not a member in this backup's journal"
        )
    return mesh
