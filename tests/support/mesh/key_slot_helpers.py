"""Helpers that manage key slots (ways to unlock the CA key) and exchange key shares with peers."""

import secrets
from pathlib import Path

from broker.client.protocol import error_from_fault
from broker.common.errors import MeshError, PeerUnreachableError
from broker.server.engine.core.dispatch import OutgoingReply
from broker.wire.authority.ca import CAInfoView, GetCAInfo, KeySlotView
from broker.wire.authority.key_slots import (
    AddKeySlot,
    FetchKeyShare,
    GetKeyShareTransferPlan,
    KeyShareReply,
    KeyShareTransferPlan,
    KeySlotChangeReply,
    RemoveKeySlot,
    ReportKeyShareTransfer,
    SlotKind,
    StoreKeyShare,
)
from broker.wire.base import Ack, ErrorReply, Reply, Request
from broker.wire.ids import Service
from broker.wire.node import NodeEndpoint
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.polling import eventually

SECOND_PASSPHRASE = "barman banknote islamic"


def make_add_key_slot_request(
    kind: SlotKind, *, passphrase: str = PASSPHRASE, new: str = "", peer: str = ""
) -> AddKeySlot:
    return AddKeySlot(kind, passphrase.encode(), "ann", new.encode(), peer)


def make_remove_key_slot_request(slot_id: str, passphrase: str = PASSPHRASE) -> RemoveKeySlot:
    return RemoveKeySlot(slot_id, passphrase.encode(), "ann")


def submit_admin_request(
    broker: InProcessBroker, request: Request, request_id: bytes | None = None
) -> list[OutgoingReply]:
    """Send an admin API request and return the immediate replies, if any."""
    identity = broker.register_worker(Service.CONSOLE)
    return broker.dispatch_request_batch(
        [(identity, request, request_id or secrets.token_bytes(16))]
    )


def finish_background_job(broker: InProcessBroker) -> list[OutgoingReply]:
    """Wait for the background job, run its callback, and return the deferred replies."""
    completed = eventually(broker.subsystems.core.background.pop_completed_jobs)
    batch = broker.dispatcher.start_request_batch()
    outgoing: list[OutgoingReply] = []
    for callback, outcome in completed:
        callback(batch, outcome)
    broker.events.extend(broker.dispatcher.finish(batch, outgoing))
    return outgoing


def unwrap_single_reply[R: Reply](outgoing: list[OutgoingReply], kind: type[R]) -> R:
    """Return the only reply. An error reply is raised as a `MeshError`."""
    (entry,) = outgoing
    if isinstance(entry.reply, ErrorReply):
        raise error_from_fault(entry.reply)
    assert isinstance(entry.reply, kind), entry.reply
    return entry.reply


def send_key_slot_request(broker: InProcessBroker, request: Request) -> KeySlotChangeReply:
    """Send a key slot request and wait for its reply."""
    return unwrap_single_reply(
        submit_admin_request(broker, request) or finish_background_job(broker), KeySlotChangeReply
    )


def list_key_slots(broker: InProcessBroker) -> tuple[KeySlotView, ...]:
    """Return the CA key slots as the admin API lists them."""
    return broker.ask(Service.CONSOLE, GetCAInfo(), CAInfoView).slots


def key_slot_kinds(broker: InProcessBroker) -> list[str]:
    """Return the kinds of the CA key slots, oldest first."""
    return [slot.kind for slot in list_key_slots(broker)]


def get_newest_key_slot_id(broker: InProcessBroker, kind: str) -> str:
    """Return the ID of the newest key slot of this kind."""
    return [slot.slot_id for slot in list_key_slots(broker) if slot.kind == kind][-1]


def list_unlock_credential_files(broker: InProcessBroker) -> set[str]:
    """Return the file names in the directory of CA unlock credentials."""
    directory = broker.paths.ca_unlock_secret_file.parent
    return {path.name for path in directory.iterdir()} if directory.exists() else set()


def get_permission_bits(path: Path) -> int:
    """Return the permission bits."""
    return path.stat().st_mode & 0o777


def exchange_key_shares(
    mesh: InProcessMesh, node: InProcessNode
) -> tuple[KeyShareTransferPlan, list[OutgoingReply]]:
    """Simulate the roster-sync worker storing and fetching key shares at peers.

    Returns:
        The final unlock plan and any deferred replies to other requests.
    """
    deferred: list[OutgoingReply] = []
    for _ in range(20):
        ours, *others = _send_as_roster_sync(node, GetKeyShareTransferPlan())
        deferred += others
        plan = unwrap_single_reply([ours], KeyShareTransferPlan)
        if plan.errand == "none" or plan.peer is None:
            return plan, deferred
        ours, *others = _send_as_roster_sync(node, _transfer_key_share(mesh, node, plan, plan.peer))
        deferred += others
        unwrap_single_reply([ours], Ack)
    raise AssertionError("the key share exchange did not finish")


def _send_as_roster_sync(node: InProcessNode, request: Request) -> list[OutgoingReply]:
    identity = node.broker.register_worker(Service.ROSTER_SYNC)
    return node.broker.dispatch_request_batch([(identity, request, secrets.token_bytes(16))])


def _transfer_key_share(
    mesh: InProcessMesh, node: InProcessNode, plan: KeyShareTransferPlan, peer: NodeEndpoint
) -> ReportKeyShareTransfer:
    share = b""
    try:
        if not mesh.can_reach(node.host, peer.host):
            raise PeerUnreachableError("no route")
        gateway = mesh[peer.host]
        if plan.errand == "give":
            gateway.receive(
                StoreKeyShare(peer=node.peer, slot_id=plan.slot_id, half=plan.half), Ack
            )
        else:
            ask = FetchKeyShare(peer=node.peer, slot_id=plan.slot_id)
            share = gateway.receive(ask, KeyShareReply).half
    except MeshError as error:
        return ReportKeyShareTransfer(plan.slot_id, peer.host, problem=error.detail)
    return ReportKeyShareTransfer(plan.slot_id, peer.host, share)


def add_peer_key_slot(mesh: InProcessMesh, owner: str, peer: str) -> str:
    """Add a CA key slot on node `owner` that needs a key share from node `peer` to unlock.

    Store the share on `peer` and return the slot ID.
    """
    node = mesh[owner]
    assert submit_admin_request(node.broker, make_add_key_slot_request("peer", peer=peer)) == []
    assert finish_background_job(node.broker) == []
    _, deferred = exchange_key_shares(mesh, node)
    return unwrap_single_reply(deferred, KeySlotChangeReply).slot_id


def remove_credential_slot(broker: InProcessBroker) -> None:
    """Leave only the passphrase, so that the CA is locked after a restart."""
    slot_id = get_newest_key_slot_id(broker, "credential")
    send_key_slot_request(broker, make_remove_key_slot_request(slot_id))
