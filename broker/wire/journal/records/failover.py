"""Journal records about standbys, failover, and merging after a split brain."""

from broker.wire import ids
from broker.wire.base import Body, JournalRecord


class StandbyNominated(JournalRecord, frozen=True, tag="standby.nominated"):
    """A member was nominated as a standby.

    It was offered the CA's issuing key but has not received it yet.
    """

    member_id: ids.Hex
    host: ids.Host


class StandbyReady(JournalRecord, frozen=True, tag="standby.ready"):
    """A nominated member received and verified the issuing key."""

    member_id: ids.Hex
    host: ids.Host


class StandbyRemoved(JournalRecord, frozen=True, tag="standby.removed"):
    """A standby was removed, or its nomination was withdrawn."""

    member_id: ids.Hex
    host: ids.Host
    reason: ids.Text


RESTORE_CAUSE = "restored"
ROLLBACK_CAUSE = "rollback"
TWIN_CAUSE = "copy"
"""The primary has started a new term to supersede a machine with a copy of its disk."""
RECOVERY_CAUSES = frozenset({RESTORE_CAUSE, ROLLBACK_CAUSE})
"""Values of `FailoverPromoted.cause` after which the journal may lack issued certificates."""


class FailoverPromoted(JournalRecord, frozen=True, tag="failover.promoted"):
    """A node became the primary; this is the first row of its term.

    The row records the cause and the evidence, and turns every other primary in the roster into a
    standby.
    """

    member_id: ids.Hex
    host: ids.Host
    cause: ids.Text
    evidence: ids.Text
    caretaker: bool = False


class ProvisionalPrimaryConfirmed(JournalRecord, frozen=True, tag="failover.confirmed"):
    """A provisional (caretaker) primary was confirmed and gained full authority.

    An operator confirmed it, or the other CA key holder did after coming back online. Enrollment,
    policy and role changes are no longer blocked.
    """

    host: ids.Host
    reason: ids.Text


class PrimarySteppedDown(JournalRecord, frozen=True, tag="failover.demoted"):
    """The primary stepped down voluntarily; this is the last journal record of its term."""

    host: ids.Host
    cause: ids.Text
    successor: ids.Text


class RecordOrigin(Body, frozen=True):
    """Identifies the original journal entry of a record copied in a split-brain merge.

    It holds that entry's logical timestamp, actor and hash.
    """

    term: ids.Term
    sequence: ids.Sequence
    node: ids.Host
    incarnation: ids.Hex
    at: ids.UnixSeconds
    actor: ids.Text
    hash: ids.Hex


class RecordMergedFromFormerPrimary(JournalRecord, frozen=True, tag="merge.adopted"):
    """A record copied from a former primary's journal after a split brain.

    It keeps its original logical timestamp.
    """

    origin: RecordOrigin
    event: ids.Text
    payload: bytes


class ConflictSide(Body, frozen=True):
    """One of two journal records that conflict after a split brain.

    It gives the node that wrote the record, the time, and the affected member or value.
    """

    by: ids.Host
    at: ids.UnixSeconds = ids.UnixSeconds(0)
    member_id: ids.Hex = ""
    value: ids.Text = ""


ROLLBACK_RULE = "rollback"
RECOVERED_RULE = "recovered"
RECOVERY_RULES = frozenset({ROLLBACK_RULE, RECOVERED_RULE})
"""Values of `MergeConflict.rule` that report lost journal entries rather than a merge.

`kept` then lists the revocations that were recovered, and `lost` describes the gap.
"""
GAP_RULE = "gap"
GAP_RULES = RECOVERY_RULES | {GAP_RULE}
"""Values of `MergeConflict.rule` for a gap; see `ledger.features.gaps`."""
GAP_ACTOR = "gap-check"
"""The actor of the rows that open a gap, record its evidence, or close it automatically."""
RESTORED_SERVICE_RULE = "restored-service"
"""The `MergeConflict.rule` for a service that was revoked because its host was restored.

`subject` is `SERVICE@HOST`. `kept` and `lost` are the commands that grant and deploy it again.
"""
LOST_LIST_RULE = "lost-list"
"""The `MergeConflict.rule` for a list that ended because its host got a new identity.

`subject` is `SERVICE@HOST`. See `authority.sites.lost_lists`.
"""
THEFT_RULE = "theft"
THEFT_STEP_RULE = "theft-step"
THEFT_RULES = frozenset({THEFT_RULE, THEFT_STEP_RULE})
"""Values of `MergeConflict.rule` for a stolen key holder, and for a step of the response.

See `ledger.features.thefts`.
"""


class MergeConflict(JournalRecord, frozen=True, tag="merge.conflict"):
    """A split-brain merge chose between two conflicting records; an operator should review it.

    `kept_side` and `lost_side` are structured forms of `kept` and `lost`. Older certmesh versions
    omit them.
    """

    review_id: ids.Hex
    rule: ids.Text
    subject: ids.Text
    kept: ids.Text
    lost: ids.Text
    kept_side: ConflictSide | None = None
    lost_side: ConflictSide | None = None


class MergeConflictReviewed(JournalRecord, frozen=True, tag="merge.reviewed"):
    """An operator reviewed a conflict that a split-brain merge resolved automatically."""

    review_id: ids.Hex


class RequestForwarded(JournalRecord, frozen=True, tag="request.forwarded"):
    """The preceding change, or its rejection, was requested on the standby `host`.

    `primary` handled it. `action` is the request's kind. `code` is the error code if the
    request was rejected.
    """

    host: ids.Host
    primary: ids.Host
    action: ids.Text
    request_id: ids.Hex
    code: ids.Text = ""
