"""Keep the primary from writing journal records that a standby's release cannot read.

`Batch.append` checks every record. A handler that writes several should call `require_support`
first, and a periodic task should ask `list_below`. Both take a type of record and never a level, so
closing a level cannot change what a feature requires.

A standby that already cannot read the journal blocks nothing: refusing would not bring it back in
sync, and would break features that are in use. It is reported as not ready instead.
"""

from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch, StandbyTooOldError
from broker.server.engine.node.state import NodeState
from broker.server.ledger.rows import MemberRow
from broker.wire.base import Body
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.hosts.roster import HeartbeatAnswer
from broker.wire.journal import fact_levels
from broker.wire.journal.facts import AnyFact

LOCAL_PRIMARY_LEVEL = "primary-level"


class PrimaryJournalFormatLevel(Body, frozen=True):
    """The journal format version (fact level) of the last primary that this node followed.

    `since` is when this node learned it.

    A primary sends no heartbeats, so this is all that its successor knows about its release.
    """

    host: str
    level: int
    since: UnixSeconds
    release: str = ""


def record_primary_level(
    node: NodeState, batch: Batch, host: str, answer: HeartbeatAnswer, now: UnixSeconds
) -> None:
    """Store the primary's release and fact level from its heartbeat reply, if they changed."""
    if answer.primary is None or answer.primary.host != host:
        return
    level = fact_levels.infer_node_level(
        answer.fact_level, has_guests_release_field=answer.tells is not None
    )
    known = load_primary_level(node)
    # A primary omits `tells` while it hands over, which does not make it an older release.
    if (
        known is None
        or (known.host, known.release) != (host, answer.release)
        or level not in {known.level, fact_levels.BASE_LEVEL}
    ):
        report = PrimaryJournalFormatLevel(host, level, now, answer.release)
        batch.set_node_local_value(LOCAL_PRIMARY_LEVEL, encode_untagged_struct(report))


def load_primary_level(node: NodeState) -> PrimaryJournalFormatLevel | None:
    raw = node.ledger.get_local_value(LOCAL_PRIMARY_LEVEL)
    return decode_untagged_struct(raw, PrimaryJournalFormatLevel) if raw else None


def get_member_level(node: NodeState, member: MemberRow) -> int:
    """Return the newest journal format version (fact level) that a member can read.

    A member that was never heard from is assumed to run the current release.
    """
    if member.host == node.host:
        return fact_levels.CURRENT_LEVEL
    if primary := find_report_as_primary(node, member):
        return primary.level
    presence = node.presence.get(member.member_id)
    if presence is None:
        return fact_levels.CURRENT_LEVEL
    return fact_levels.infer_node_level(
        presence.fact_level, has_guests_release_field=presence.next_key is not None
    )


def find_report_as_primary(node: NodeState, member: MemberRow) -> PrimaryJournalFormatLevel | None:
    """Return what a member reported as the primary, unless it has sent a heartbeat since."""
    primary = load_primary_level(node)
    presence = node.presence.get(member.member_id)
    heard_at = presence.seen_at if presence is not None else 0
    if primary is not None and primary.host == member.host and heard_at < primary.since:
        return primary
    return None


def member_supports_journal_format(node: NodeState, member: MemberRow) -> bool:
    """Return whether a member's release can read every record written so far."""
    level = get_member_level(node, member)
    return level >= fact_levels.CURRENT_LEVEL or level >= _get_highest_in_journal(node)


def list_below(node: NodeState, record: type[AnyFact], field: str = "") -> tuple[str, ...]:
    """Return the standbys, including nominated ones, too old for `record`, or for its `field`."""
    return _list_below_level(node, fact_levels.get_level_for_type(record, field))


def _list_below_level(node: NodeState, level: int) -> tuple[str, ...]:
    if level <= fact_levels.BASE_LEVEL:
        return ()
    return tuple(
        member.host
        for member in (*node.ledger.list_ca_key_holders(), *node.ledger.list_nominated_standbys())
        if get_member_level(node, member) < level and member_supports_journal_format(node, member)
    )


def require_support(node: NodeState, feature: str, record: type[AnyFact], field: str = "") -> None:
    """Raise `StandbyTooOldError` unless the standbys can replicate `record`, or its `field`.

    `feature` is a noun phrase for the error.
    """
    _refuse_if_any(list_below(node, record, field), feature)


def _refuse_if_any(hosts: tuple[str, ...], feature: str) -> None:
    if hosts:
        names = ", ".join(hosts)
        subject = f"standby {names} runs" if len(hosts) == 1 else f"standbys {names} run"
        raise StandbyTooOldError(
            f"{subject} an older certmesh release that cannot replicate {feature}",
            hint=t"upgrade certmesh on {names} and restart it, then try again; if a standby is "
            t"gone for good: {Command(f'certmesh standby remove {hosts[0]}')}",
        )


def require_replicable(node: NodeState, fact: AnyFact) -> None:
    """Raise `StandbyTooOldError` unless the standbys can replicate this record."""
    hosts = _list_below_level(node, fact_levels.get_format_level_for_record(fact))
    _refuse_if_any(hosts, f"this change ({fact.__struct_config__.tag})")


def require_member_supports_journal_format(node: NodeState, member: MemberRow) -> None:
    """Raise `StandbyTooOldError` if a member's release is too old for it to become a standby."""
    if not member_supports_journal_format(node, member):
        raise StandbyTooOldError(
            f"{member.host} runs an older certmesh release that cannot replicate the features "
            "this mesh uses",
            hint=f"upgrade certmesh on {member.host} and restart it, then try again",
        )


def _get_highest_in_journal(node: NodeState) -> int:
    """Return the highest format version (fact level) of any record in the journal.

    Only the rows added since the last call are read.
    """
    ledger = node.ledger
    (sequence, row_hash, level) = node.journal_level
    if ledger.get_row_hash_at_sequence(sequence) != row_hash:
        sequence = level = 0  # a rollback or a fork removed that row
    level = max(level, ledger.find_highest_record_format_level(sequence))
    node.journal_level = (ledger.head.sequence, ledger.head.hash, level)
    return level
