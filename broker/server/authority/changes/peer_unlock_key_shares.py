"""Unlock the CA key with a secret that is split between this node and a peer (a peer slot).

On the CA node that owns the slot, this module tells the roster-sync worker which share to deliver
or fetch. The peer stores shares in its ledger's local table. It releases a share only to the member
that deposited it, only if it knows of no revocation of that member, and only a few times per hour.
Every release is logged. A stolen machine alone stays locked, and once it is revoked, a peer that
knows of the revocation withholds its share. An attacker who steals both machines has both shares. A
disconnected peer relies on the newest trust bundle it has.
"""

import re
from typing import Annotated, override

from msgspec import Meta

from broker.common import errors
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.server.authority.changes import key_slot_handlers
from broker.server.authority.keys.key_slot_secret_files import read_slot_secret
from broker.server.authority.keys.state import AuthorityState, KeySlotChange
from broker.server.authority.signing import key_changes
from broker.server.authority.signing.unlock import (
    activate_unlocked_keys,
    get_key_share_peer_hostname,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.peers import peer_auth
from broker.server.rules.pki.seal import unlock_ca_keys_with_slot_secret
from broker.server.rules.pki.seal_format import KeySlot
from broker.server.rules.pki.slots import PeerUnlockKeyShares
from broker.wire.authority import key_slots
from broker.wire.base import Ack, Body
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.ids import Hex, Host, Service, Text, UnixSeconds
from broker.wire.journal.facts import AuthorityUnlockFailed, UnlockKeyShareSentToPeer
from broker.wire.node import NodeEndpoint
from broker.wire.reasons import Reason

LOCAL_HALVES = "unlock.halves"
SHARES_PER_OWNER_MAX = 4
"""Maximum shares stored per owner; the newest are kept.

An owner needs one per peer, plus a few left over from failed attempts.
"""
SHARES_MAX = 64
RELEASES_MAX = 6
RELEASE_WINDOW_S = 3600
"""A share is released at most `RELEASES_MAX` times per window, enough for repeated reboots."""
_SLOT_ID = re.compile(r"[0-9a-f]{16}")


class StoredPeerKeyShare(Body, frozen=True):
    """A key share stored for another node, with the times of its recent releases."""

    slot_id: Text
    member_id: Hex
    host: Host
    half: key_slots.KeyShare
    given: Annotated[tuple[UnixSeconds, ...], Meta(max_length=64)] = ()

    @override
    def __repr__(self) -> str:
        return f"KeptHalf(slot_id={self.slot_id!r}, host={self.host!r})"


class StoredPeerKeyShares(Body, frozen=True):
    """All key shares stored on this node, oldest first."""

    halves: tuple[StoredPeerKeyShare, ...] = ()


@handler(by=Service.ROSTER_SYNC)
def plan_key_share_transfer(
    authority: AuthorityState,
    _batch: Batch,
    caller: Caller,
    _request: key_slots.GetKeyShareTransferPlan,
) -> key_slots.KeyShareTransferPlan:
    """Tell the worker whether to deliver a key share to a peer or fetch one from it.

    Shares are fetched only after a boot: a CA that was locked on purpose stays locked.
    """
    change = key_changes.get_pending(authority, caller.now_ms)
    if change is not None and change.new_slot is not None and change.new_slot.peer_share:
        slot = change.new_slot.slot
        endpoint = _find_holder_endpoint(authority, slot)
        if endpoint is not None:
            return key_slots.KeyShareTransferPlan(
                "give", slot.slot_id, endpoint, change.new_slot.peer_share
            )
        key_changes.abort(
            authority, change, errors.NotFoundError(f"{slot.peer} is no longer an active host")
        )
    keys = authority.keys
    if keys.vault is None or keys.issuer is not None or keys.locks:
        return key_slots.KeyShareTransferPlan("none")
    slots = keys.vault.sealed.list_key_slots_of_kinds("peer")
    if not slots:
        return key_slots.KeyShareTransferPlan("none")
    slot = min(
        slots, key=lambda candidate: keys.peer_backoff.get_next_attempt_time_ms(candidate.slot_id)
    )
    wait_ms = keys.peer_backoff.get_next_attempt_time_ms(slot.slot_id) - caller.now_ms
    if wait_ms > 0:
        return key_slots.KeyShareTransferPlan("none", retry_in_ms=wait_ms)
    endpoint = _find_holder_endpoint(authority, slot)
    if endpoint is None or not _has_local_key_share(authority, slot):
        keys.peer_backoff.record_failure(slot.slot_id, caller.now_ms)
        return key_slots.KeyShareTransferPlan("none", retry_in_ms=1)
    return key_slots.KeyShareTransferPlan("ask", slot.slot_id, endpoint)


@handler(by=Service.ROSTER_SYNC)
def handle_key_share_transfer_result(
    authority: AuthorityState,
    batch: Batch,
    caller: Caller,
    request: key_slots.ReportKeyShareTransfer,
) -> Ack:
    """Handle the result of a share transfer: complete the new slot, or unlock the CA."""
    change = key_changes.get_pending(authority, caller.now_ms)
    if _is_pending_share_delivery(authority, change, request):
        assert change is not None
        _handle_delivery_result(authority, batch, change, request)
        return Ack()
    vault = authority.keys.vault
    slot = vault.sealed.find_slot(request.slot_id) if vault is not None else None
    if (
        slot is None
        or slot.kind != "peer"
        or get_key_share_peer_hostname(authority, slot) != request.host
    ):
        return Ack()
    if authority.keys.issuer is None and not authority.keys.locks:
        _handle_key_share_fetch_result(authority, batch, caller, slot, request)
    return Ack()


@handler(by=Service.GATEWAY)
def store_key_share(
    authority: AuthorityState, batch: Batch, caller: Caller, request: key_slots.StoreKeyShare
) -> Ack:
    """Store a key share for a key holder of this mesh.

    Raises:
        NotAMemberError, RevokedError: The caller is not a key holder.
        ConflictError: The slot ID is malformed or belongs to another member.
        BusyError: This node already stores the maximum number of shares.
    """
    holder = peer_auth.authorize_key_holder(authority.node, batch, caller, request.peer)
    member_id = _get_ca_node_member_id(authority, holder.host)
    shares = _load_stored_key_shares(authority)
    if _SLOT_ID.fullmatch(request.slot_id) is None or any(
        stored_share.slot_id == request.slot_id and stored_share.member_id != member_id
        for stored_share in shares
    ):
        raise errors.ConflictError("the slot ID is invalid or belongs to another host")
    others = [stored_share for stored_share in shares if stored_share.slot_id != request.slot_id]
    from_owner = [stored_share for stored_share in others if stored_share.member_id == member_id]
    excess = from_owner[: max(0, len(from_owner) - SHARES_PER_OWNER_MAX + 1)]
    others = [stored_share for stored_share in others if stored_share not in excess]
    if len(others) >= SHARES_MAX:
        raise errors.BusyError(
            f"{authority.node.host} already stores {len(others)} key shares and cannot accept more"
        )
    share = StoredPeerKeyShare(request.slot_id, member_id, holder.host, request.half)
    batch.set_node_local_value(
        LOCAL_HALVES, encode_untagged_struct(StoredPeerKeyShares((*others, share)))
    )
    log(EventName.CA_HALF_KEPT, host=holder.host, slot=request.slot_id)
    return Ack()


@handler(by=Service.GATEWAY)
def send_key_share_to_its_host(
    authority: AuthorityState, batch: Batch, caller: Caller, request: key_slots.FetchKeyShare
) -> key_slots.KeyShareReply:
    """Send a CA node the secret share stored here for it, so that it can unlock its CA key once.

    Raises:
        NotAMemberError, RevokedError: The caller is not a key holder, or not the share's owner.
        NotFoundError: No share is stored for that slot ID.
        ThrottledError: The share was released too often in the last hour.
    """
    holder = peer_auth.authorize_key_holder(authority.node, batch, caller, request.peer)
    shares = _load_stored_key_shares(authority)
    stored = next(
        (stored_share for stored_share in shares if stored_share.slot_id == request.slot_id), None
    )
    if stored is None:
        raise errors.NotFoundError(
            f"{authority.node.host} has no key share for slot {request.slot_id[:64]!r}",
            hint="unlock with the passphrase, then remove the slot and add it again",
        )
    if stored.member_id != _get_ca_node_member_id(authority, holder.host):
        raise errors.NotAMemberError(
            f"the key share was stored for a different host than the current {holder.host}",
            hint="unlock with the passphrase, then add the slot again",
            reason=Reason.KEY_SHARE_OTHER_MEMBER,
        )
    release_times = _limit_release_rate(authority, stored, caller.now)
    updated = StoredPeerKeyShare(
        stored.slot_id, stored.member_id, holder.host, stored.half, release_times
    )
    new_shares = tuple(
        updated if stored_share is stored else stored_share for stored_share in shares
    )
    batch.set_node_local_value(
        LOCAL_HALVES, encode_untagged_struct(StoredPeerKeyShares(new_shares))
    )
    if authority.node.is_active_primary:
        batch.append(UnlockKeyShareSentToPeer(holder.host, stored.slot_id), holder.host)
    log(EventName.CA_HALF_GIVEN, host=holder.host, slot=stored.slot_id)
    return key_slots.KeyShareReply(stored.half, stored.slot_id)


def _limit_release_rate(
    authority: AuthorityState, stored: StoredPeerKeyShare, now: UnixSeconds
) -> tuple[UnixSeconds, ...]:
    """Return the share's release times in the last hour, including this one.

    These are wall-clock times, so that the limit survives a restart.

    Raises:
        ThrottledError: This release would exceed the limit.
    """
    # A future time comes from a clock error and must not lock out the owner for long.
    recent = tuple(at for at in stored.given if abs(now - at) < RELEASE_WINDOW_S)
    if len(recent) >= RELEASES_MAX:
        wait_s = max(1, RELEASE_WINDOW_S - abs(now - recent[0]))
        raise errors.ThrottledError(
            f"{authority.node.host} has already released this key share {len(recent)} times in "
            "the last hour",
            hint=t"wait {wait_s} s, or unlock with the passphrase: {Command('certmesh ca unlock')}",
            retry_after_ms=wait_s * 1000,
        )
    return (*recent, now)


def _handle_delivery_result(
    authority: AuthorityState,
    batch: Batch,
    change: KeySlotChange,
    request: key_slots.ReportKeyShareTransfer,
) -> None:
    if request.problem:
        detail = f"cannot store the key share on {request.host}: {request.problem}"
        key_changes.abort(
            authority,
            change,
            errors.PeerUnreachableError(detail, hint="no slot was added; try again"),
        )
    else:
        assert change.new_slot is not None
        key_slot_handlers.journal_and_install(authority, batch, change, change.new_slot)


def _handle_key_share_fetch_result(
    authority: AuthorityState,
    batch: Batch,
    caller: Caller,
    slot: KeySlot,
    request: key_slots.ReportKeyShareTransfer,
) -> None:
    vault = authority.keys.vault
    method = f"peer:{request.host}"
    assert vault is not None
    problem = request.problem
    if not problem:
        try:
            peer_shares = PeerUnlockKeyShares(read_slot_secret(authority.paths, slot), request.half)
            unlocked = unlock_ca_keys_with_slot_secret(
                vault.sealed, "peer", peer_shares.secret, slot.slot_id
            )
        except (errors.MeshError, ValueError) as error:
            problem = error.detail if isinstance(error, errors.MeshError) else str(error)
            if authority.node.is_active_primary:
                batch.append(AuthorityUnlockFailed(method), "broker")
        else:
            activate_unlocked_keys(authority, batch, unlocked, by=method, operator="broker")
            return
    authority.keys.peer_backoff.record_failure(slot.slot_id, caller.now_ms)
    log(EventName.CA_UNLOCK_FAILED, slot=method, detail=problem)


def _is_pending_share_delivery(
    authority: AuthorityState,
    change: KeySlotChange | None,
    request: key_slots.ReportKeyShareTransfer,
) -> bool:
    new_slot = change.new_slot if change is not None else None
    if new_slot is None or request.half:
        return False
    return (new_slot.slot.slot_id, get_key_share_peer_hostname(authority, new_slot.slot)) == (
        request.slot_id,
        request.host,
    )


def _has_local_key_share(authority: AuthorityState, slot: KeySlot) -> bool:
    try:
        read_slot_secret(authority.paths, slot)
    except errors.LedgerDamagedError as error:
        log(EventName.CA_UNLOCK_FAILED, slot=slot.slot_id, detail=error.detail, hint=error.hint)
        return False
    return True


def _find_holder_endpoint(authority: AuthorityState, slot: KeySlot) -> NodeEndpoint | None:
    member = (
        authority.ledger.member(slot.peer_id) if authority.node.get_mesh_row() is not None else None
    )
    return member.endpoint if member is not None and member.state == "active" else None


def _get_ca_node_member_id(authority: AuthorityState, host: str) -> str:
    """Return a key holder's member ID. Its host name may later pass to another machine.

    Raises:
        ConflictError: This node has neither the roster nor a bundle yet.
    """
    node = authority.node
    has_roster = node.get_mesh_row() is not None and node.role in {"primary", "standby"}
    member = authority.ledger.member_by_host(host) if has_roster else None
    if member is not None:
        return member.member_id
    bundle = node.mesh_view.bundle
    for holder in bundle.key_holders if bundle is not None else ():
        if holder.endpoint.host == host:
            return holder.member_id
    raise errors.ConflictError(
        f"{node.host} has not received the host list yet",
        hint="try again in a few seconds",
        retry_after_ms=5000,
    )


def _load_stored_key_shares(authority: AuthorityState) -> tuple[StoredPeerKeyShare, ...]:
    raw = authority.ledger.get_local_value(LOCAL_HALVES)
    return decode_untagged_struct(raw, StoredPeerKeyShares).halves if raw else ()
