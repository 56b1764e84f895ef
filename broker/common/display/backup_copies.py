"""Say which hosts have a copy of the CA's backup, and how old it is. No I/O."""

from broker.common.display import standby_text
from broker.common.duration import format_age
from broker.common.text import abbreviate_list
from broker.common.units import DAY_S
from broker.wire.cluster.backup_copies import BackupCopies, CopyHolder
from broker.wire.node import StatusView

OUTDATED_S = 7 * DAY_S
"""A keeper that is on gets a new copy within a day of any change."""


def summarize(view: StatusView) -> str:
    """Return the sentence for `status` and the dashboard, or "" if there is nothing to say."""
    copies = view.backup_copies
    standbys = {one.host for one in standby_text.list_standbys(view.standbys)}
    if view.kept_backup_at is not None and view.node.role == "member":
        return (
            f"This host keeps a copy of the CA's backup (made "
            f"{format_age(view.kept_backup_at, view.now)}), so do not store the recovery kit on it."
        )
    holders = {one.host for one in copies.holders} if copies else set()
    if copies and copies.mode == "auto" and standbys and holders <= standbys:
        return ""  # no member could keep one, and the CA is on a second disk anyway
    return describe(copies, view.now)


def describe(copies: BackupCopies | None, now: int) -> str:
    """Say who has a copy, or why nobody does. Return "" if copies are not in use."""
    if copies is None:
        return ""
    if held := [_describe_holder(holder, now) for holder in copies.holders if holder.copies]:
        return f"The CA's backup is copied to {abbreviate_list(held)}."
    if copies.mode == "off":
        return ""
    return "No member has a copy of the CA's backup" + (
        f": {copies.note}." if copies.note else " yet."
    )


def has_usable(copies: BackupCopies | None) -> bool:
    """Return whether a keeper has a copy that the current recovery kit opens."""
    return bool(_list_usable(copies))


def has_recent(copies: BackupCopies | None, now: int) -> bool:
    """Return whether such a copy is current, or at least not long out of date."""
    usable = _list_usable(copies)
    return any(one.is_current or now - one.copies[0].created_at < OUTDATED_S for one in usable)


def is_kept_current(view: StatusView) -> bool:
    """Return whether a host other than the primary has a copy that follows the CA's changes.

    Every change is followed by a pending update, so that counts. A member knows only the age of
    its own copy.
    """
    if view.node.role == "member":
        return view.kept_backup_at is not None and view.now - view.kept_backup_at < OUTDATED_S
    usable = _list_usable(view.backup_copies)
    return any(one.is_current or _is_being_updated(one, view.now) for one in usable)


def _is_being_updated(holder: CopyHolder, now: int) -> bool:
    is_recent = now - holder.copies[0].created_at < OUTDATED_S
    return is_recent and holder.is_online and not holder.failure


def _list_usable(copies: BackupCopies | None) -> list[CopyHolder]:
    holders = copies.holders if copies else ()
    return [one for one in holders if one.is_keeper and one.copies and not one.needs_other_kit]


def describe_state(holder: CopyHolder) -> str:
    if not holder.is_keeper:
        return "no longer updated"
    if not holder.is_online:
        return "offline"
    if holder.is_current:
        return "current"
    return "update failed" if holder.failure else "update pending"


def _describe_holder(holder: CopyHolder, now: int) -> str:
    newest = holder.copies[0]
    age = format_age(newest.created_at, now)
    kit = f", opens only with recovery kit {newest.kit_id}" if holder.needs_other_kit else ""
    return f"{holder.host} ({describe_state(holder)}, made {age}{kit})"
