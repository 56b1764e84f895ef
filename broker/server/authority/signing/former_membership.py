"""Keep the revocations that this host knew of before it left the mesh and joined it again.

Leaving archives the node's ledger. A host often rejoins because the CA was restored from a backup,
and the archived trust bundle may then be the only proof of a revocation. The same holds for the
offline copy of a standby that has moved from PostgreSQL to an empty file.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from broker.common.errors import MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import trust
from broker.server.authority.signing.bundle import LOCAL_BUNDLE
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic import revocations
from broker.server.ledger.local.offline_copy import OfflineCopy
from broker.server.ledger.sqlite.copy import read_local_value
from broker.wire.codec import decode_untagged_struct
from broker.wire.revocation.reports import PROOF_BYTES_MAX, RevocationProof

ARCHIVES_MAX = 4


def recall_revocations(authority: AuthorityState, batch: Batch) -> None:
    """Before the first trust bundle arrives, queue the archived proofs for the primary."""
    node = authority.node
    paths = authority.paths
    memory = node.mesh_view.revocations
    if node.mesh_view.bundle is not None or memory.proofs:
        return
    for ledger, read in _iter_archives(paths):
        try:
            memory = _read_archive(authority, batch, read)
        except MeshError as error:  # as for the archive of another mesh
            log(EventName.ROSTER_REJECTED, level="debug", source=str(ledger), detail=error.detail)
        else:
            revocation_memory.save_remembered_revocations(node, batch, memory)
            return


def _iter_archives(paths: Paths) -> Iterator[tuple[Path, Callable[[str], bytes]]]:
    """Yield each file, newest first, with a function that reads its node-local values."""
    if values := OfflineCopy(paths.offline_copy).values:
        yield paths.offline_copy, lambda key: values.get(key, b"")
    ledgers = sorted(paths.data.glob(f"left-*/{paths.ledger.name}"), reverse=True)
    for ledger in ledgers[:ARCHIVES_MAX]:
        yield ledger, partial(read_local_value, ledger)


def _read_archive(
    authority: AuthorityState, batch: Batch, read: Callable[[str], bytes]
) -> revocations.RememberedRevocations:
    raw = read(LOCAL_BUNDLE)
    body = trust.verify_trust_bundle_from_peer(authority, raw, batch.now)
    memory = revocations.RememberedRevocations()
    if stored := read(revocation_memory.LOCAL_STILL_REVOKED):
        memory = decode_untagged_struct(stored, type(memory), revocation_memory.STORED_BYTES_MAX)
    listed = revocations.list_revocations_in_bundle(body)
    proofs = memory.proofs
    if len(raw) <= PROOF_BYTES_MAX:  # even without revocations, it may prove a standby's removal
        proofs += (
            revocations.StoredRevocationProof(RevocationProof(raw), tuple(listed), body.pin),
        )
    omitted = revocations.keep_newest_revocations(memory.omitted | listed)
    return revocations.RememberedRevocations(
        omitted=omitted, proofs=proofs[-revocations.PROOFS_MAX :]
    )
