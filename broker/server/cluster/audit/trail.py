"""List and verify the audit log, and copy selected journal entries to the process log.

Entries that another subsystem already logs, and high-volume entries, are not copied. Each log line
includes the sequence number, which locates the full entry in the audit log.
"""

import functools
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import asdict

from broker.common.errors import BusyError, InternalError, MeshError, UnknownKindError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import UnixSeconds
from broker.server.cluster.audit.state import AuditState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.engine.node.ledger_factory import audit_local_ledger
from broker.server.engine.peers import gaps
from broker.server.ledger.journal.audit import AuditReport
from broker.server.ledger.queries.audit_subjects import find_subject_id
from broker.server.ledger.rows import JournalRow
from broker.wire.base import ErrorReply
from broker.wire.cluster.audit import (
    AuditLogEntry,
    AuditVerificationResult,
    AuditView,
    ListAudit,
    VerifyAudit,
)
from broker.wire.codec import convert_error_to_reply, decode_journal_record
from broker.wire.ids import Service
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.journal.hash_chain import decode_record_fields_for_display

PAGE_MAX = 500
PAGE_BYTES_MAX = 524_288
"""Size limit for one reply. Rows can be large when they include the hashed payload."""
HOSTS_MAX = 200
VERIFY_JOB = "trail"
"""Background job name. Only one verification runs at a time, and it never delays an unlock."""

_encoder = msgspec.msgpack.Encoder()


@handler(by=Service.CONSOLE)
def list_audit_entries(
    audit: AuditState, _batch: Batch, _caller: Caller, request: ListAudit
) -> AuditView:
    """Return a page of audit entries, limited by count and by encoded size."""
    rows = audit.ledger.list_audit_rows(request.after, max(1, min(request.limit, PAGE_MAX)))
    newest = request.after < 0
    lines: list[AuditLogEntry] = []
    size = 0
    get_name = functools.cache(audit.ledger.get_subject_name)
    for row in reversed(rows) if newest else rows:
        line = _journal_row_to_audit_entry(row, get_name, full=request.full)
        size += len(_encoder.encode(line))
        if lines and size > PAGE_BYTES_MAX:
            break
        lines.append(line)
    if newest:
        lines.reverse()
    return AuditView(tuple(lines), audit.ledger.head.sequence)


@handler(by=Service.CONSOLE)
def verify_audit_hash_chain(
    audit: AuditState, _batch: Batch, caller: Caller, _request: VerifyAudit
) -> DeferredReply:
    """Verify the hash chain of all committed rows in a background thread.

    Raises:
        BusyError: Another verification is in progress.
    """
    core = audit.core
    settings = audit.settings
    paths = audit.paths

    def send_verification_reply(_batch: Batch, outcome: object) -> None:
        core.resolve_deferred_reply(
            caller.request_id, _build_verification_reply(audit, caller, outcome)
        )

    if caller.request_id not in core.waiting and not core.background.run_unless_already_running(
        VERIFY_JOB, lambda: audit_local_ledger(settings, paths), send_verification_reply
    ):
        raise BusyError("audit log verification is already in progress", retry_after_ms=1000)
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


def list_hosts_reporting_journal_mismatch(audit: AuditState, trail: AuditReport) -> tuple[str, ...]:
    """Return the hosts that report a journal mismatch now or are recorded as having done so."""
    current = {mismatch.host for mismatch in audit.witnesses.list_confirmed_mismatches()}
    if gaps.find_open(audit.ledger):
        current.update(trail.in_gaps)
    return tuple(sorted(current | set(trail.broken)))[:HOSTS_MAX]


def _build_verification_reply(
    audit: AuditState, caller: Caller, outcome: object
) -> AuditVerificationResult | ErrorReply:
    if isinstance(outcome, AuditReport):
        chain = outcome.chain
        audit.damage = chain.detail if chain.first_bad is not None else ""
        return AuditVerificationResult(
            rows=chain.rows,
            head_hash=chain.head_hash.hex(),
            first_bad=chain.first_bad,
            detail=chain.detail,
            witnesses=audit.witnesses.count_members_with_matching_head(caller.now),
            contradicted_by=list_hosts_reporting_journal_mismatch(audit, outcome),
        )
    if isinstance(outcome, MeshError):
        return convert_error_to_reply(outcome)
    return convert_error_to_reply(InternalError(f"audit log verification failed: {outcome!r}"))


def _journal_row_to_audit_entry(
    row: JournalRow, get_name: Callable[[str, str], str], *, full: bool
) -> AuditLogEntry:
    fields = decode_record_fields_for_display(row.payload)
    merged_fields = _decode_merged_fields(row)
    subject_id = find_subject_id(merged_fields or fields)
    line = AuditLogEntry(
        sequence=row.sequence,
        term=row.term,
        at=UnixSeconds(row.at),
        actor=row.actor,
        event=row.event,
        fields=fields,
        hash=row.hash.hex(),
        about=get_name(*subject_id) if subject_id else "",
        merged_fields=merged_fields,
    )
    if not full:
        return line
    return msgspec.structs.replace(
        line,
        node=row.node,
        incarnation=row.incarnation,
        previous_hash=row.previous_hash.hex(),
        payload=row.payload,
    )


def _decode_merged_fields(row: JournalRow) -> dict[str, object]:
    if row.event == "merge.adopted":
        record = decode_journal_record(row.payload)
        assert isinstance(record, facts.RecordMergedFromFormerPrimary)
        with suppress(UnknownKindError):  # written by a newer release
            return decode_record_fields_for_display(record.payload)
    return {}


LOGGED_FACTS: dict[type[AnyFact], EventName] = {
    facts.InviteCreated: EventName.INVITE_CREATED,
    facts.ReusableInviteCreated: EventName.INVITE_REUSABLE_CREATED,
    facts.InviteUsed: EventName.INVITE_USED,
    facts.InviteRevoked: EventName.INVITE_REVOKED,
    facts.EnrollmentOpened: EventName.ENROLLMENT_OPENED,
    facts.EnrollmentClosed: EventName.ENROLLMENT_CLOSED,
    facts.JoinRefused: EventName.JOIN_REFUSED,
    facts.ApprovalRequested: EventName.APPROVAL_PENDING,
    facts.ApprovalGranted: EventName.APPROVAL_GRANTED,
    facts.ApprovalDenied: EventName.APPROVAL_DENIED,
    facts.ApprovalExpired: EventName.APPROVAL_EXPIRED,
    facts.CertificateIssued: EventName.CERTIFICATE_ISSUED,
    facts.MemberJoined: EventName.MEMBER_JOINED,
    facts.MemberRevoked: EventName.MEMBER_REVOKED,
    facts.RevokedHostNameUnblocked: EventName.MEMBER_REINSTATED,
    facts.APITokenCreated: EventName.TOKEN_CREATED,
    facts.TokenRevoked: EventName.TOKEN_REVOKED,
    facts.MergeConflict: EventName.MERGE_CONFLICT,
}


LOGGED_FIELDS = (
    "host",
    "name",
    "method",
    "source",
    "code",
    "operator",
    "reason",
    "cause",
    "rule",
    "subject",
)
"""Fields that are safe to log. Excludes secret hashes, keys and CSRs."""


def copy_journal_entry_to_process_log(fact: AnyFact, row: JournalRow) -> None:
    """Write a committed journal entry to the process log if its type is in `LOGGED_FACTS`."""
    if type(fact) not in LOGGED_FACTS:
        return
    values = asdict(fact)
    fields = {name: values[name] for name in LOGGED_FIELDS if values.get(name)}
    log(LOGGED_FACTS[type(fact)], actor=row.actor, term=row.term, sequence=row.sequence, **fields)
