"""Tell members which copy of the backup to fetch and which to delete, and admit downloads.

A copy with rows that this primary lacks is deleted only if an operator turns copies off later.
"""

from pathlib import Path

from broker.common import errors
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.cluster.backup import fresh_copy, keepers
from broker.server.cluster.backup.state import BackupState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import former_primaries, held_copies, peer_auth, presence
from broker.server.ledger.rows import MemberRow
from broker.wire.cluster.backup_copies import CopyOffer, CopyReport, HeldCopy
from broker.wire.hosts.roster import AuthenticatedPeer


def answer_report(
    backups: BackupState, member: MemberRow, report: CopyReport, now: UnixSeconds
) -> CopyOffer | None:
    """On the active primary, return what a member should do with its copies, if anything."""
    keepers.record_uptime(backups, member.member_id, now)
    if not report.held and member.member_id not in backups.copies.saved.keepers:
        return None
    current = keepers.list_current(backups)
    if all(keeper.member_id != member.member_id for keeper in current):
        unneeded = tuple(
            one.digest for one in report.held if _is_unneeded(backups, one, current, now)
        )
        return CopyOffer(supersedes=unneeded) if unneeded else None
    offered = fresh_copy.get_offered(backups)
    if offered is None:
        return None
    others = (one for one in report.held if one.digest != offered.digest)
    superseded = tuple(one.digest for one in others if _contains(backups.node, offered, one))
    return CopyOffer(offered.digest, offered.size_bytes, superseded)


def authorize_download(
    backups: BackupState, batch: Batch, caller: Caller, peer: AuthenticatedPeer, digest: str
) -> Path:
    """Return the file of the offered copy, if the peer is a keeper.

    Raises:
        ForbiddenError: The peer is a member, but not a keeper.
        NotFoundError: This copy is no longer offered.
    """
    backups.node.require_active_primary_role()
    member = peer_auth.authorize_member(backups.node, batch, caller, peer)
    if member.member_id not in {keeper.member_id for keeper in keepers.list_current(backups)}:
        raise errors.ForbiddenError(
            f"{member.host} was not chosen to keep copies of the backup",
            hint=Command("certmesh backup copies", on="the primary"),
        )
    offered = fresh_copy.get_offered(backups)
    if offered is None or offered.digest != digest:
        raise errors.NotFoundError(
            "this copy of the backup is no longer offered", hint="wait for the next heartbeat"
        )
    return Path(offered.path)


def _contains(node: NodeState, newer: HeldCopy, older: HeldCopy) -> bool:
    if _was_merged(node, older) and held_copies.is_in_journal(node, newer):
        return node.ledger.get_last_merged_sequence() <= newer.sequence
    is_one_history = all(held_copies.is_in_journal(node, one) for one in (newer, older))
    return is_one_history and older.sequence <= newer.sequence


def _was_merged(node: NodeState, copy: HeldCopy) -> bool:
    """Return whether the copy has unreplicated rows that a former primary has all returned."""
    return (
        not held_copies.is_in_journal(node, copy)
        and node.ledger.has_journal_entry_including_merged(copy.sequence, copy.head_hash)
        and not former_primaries.list_absent(node)
    )


def _is_online(node: NodeState, member: MemberRow, now: UnixSeconds) -> bool:
    beat = node.presence.get(member.member_id)
    return beat is not None and not presence.is_unconfirmed(
        node, member.member_id, beat.seen_at, now
    )


def _is_unneeded(
    backups: BackupState, copy: HeldCopy, current: list[MemberRow], now: UnixSeconds
) -> bool:
    """Return whether a host that is not a keeper should delete this copy."""
    node = backups.node
    setting = node.get_backup_copies_setting()
    if setting.mode == "off":
        # A restore can bring back an `off` that is older than the copy.
        return held_copies.is_in_journal(node, copy) or copy.term < setting.term
    # An offline keeper's report may describe a disk that is gone.
    is_confirmed = any(_is_online(node, keeper, now) for keeper in current)
    reports = [held_copies.get_report(node, keeper.member_id) for keeper in current]
    return is_confirmed and all(
        any(_contains(node, theirs, copy) for theirs in report.held) for report in reports
    )
