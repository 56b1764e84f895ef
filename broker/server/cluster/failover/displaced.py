"""Remember the machines that had this node's name until its restore or reclaim revoked them.

Such a machine took the name after this journal's last row, so the roster does not know it. It was
the mesh's CA for a while, and may have revocations that no other host has seen.
"""

import msgspec

from broker.server.authority.signing import trust
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic.revocations import MEMBER_KIND, make_key
from broker.server.engine.node.state import NodeState
from broker.wire.hosts.roster import KeyHolder, TrustBundleContents

LOCAL_KEY = "displaced"
MACHINES_MAX = 4


class _Displaced(msgspec.Struct, frozen=True):
    holder: KeyHolder
    pin: str


def remember(node: NodeState, batch: Batch, holder: KeyHolder, pin: str) -> None:
    earlier = (one for one in _load(node) if one.holder.member_id != holder.member_id)
    machines = (_Displaced(holder, pin), *earlier)[:MACHINES_MAX]
    batch.set_node_local_value(LOCAL_KEY, msgspec.msgpack.encode(machines))


def list_trusted(node: NodeState) -> list[KeyHolder]:
    """Return the machines whose CA is still trusted, latest first."""
    assert node.membership is not None
    pins = trust.get_root_fingerprints(trust.read_from_membership(node.membership))
    return [one.holder for one in _load(node) if one.pin in pins]


def has_signed(node: NodeState, body: TrustBundleContents) -> bool:
    """Return whether a trust bundle is that of such a machine.

    After a failover, the new primary knows it only as a revoked member that the roster lacks.
    """
    signers = {holder.member_id for holder in body.key_holders if holder.role == "primary"}
    is_unknown = any(
        make_key(MEMBER_KIND, one) in node.mesh_view.revocations.omitted for one in signers
    )
    return is_unknown or any(holder.member_id in signers for holder in list_trusted(node))


def _load(node: NodeState) -> tuple[_Displaced, ...]:
    raw = node.ledger.get_local_value(LOCAL_KEY)
    return msgspec.msgpack.decode(raw, type=tuple[_Displaced, ...]) if raw else ()
