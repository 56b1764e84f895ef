"""Messages for reading and verifying the audit log (the journal)."""

from typing import Annotated, Literal

from msgspec import Meta, field

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, Request, with_schema_name
from broker.wire.command_spans import Commands, Marked
from broker.wire.ids import Count, Hex, Host, Sequence, Term, Text, UnixSeconds

VERIFY_TIMEOUT_MS = 60_000
"""Verifying a million entries takes seconds, and longer on a single-board computer."""
EMPTY_BYTES_TEXT = "0 bytes"
"""How `AuditLogEntry.fields` shows an empty binary field, such as an absent certificate."""


@with_schema_name("AuditLine")
class AuditLogEntry(Body, frozen=True):
    """One audit log entry. `fields` holds the journal record as a flat mapping, without secrets.

    `node`, `incarnation`, `previous_hash` and `payload` are included only on request. They allow
    the hash to be recomputed; see `wire.journal.hash_chain`. `payload` is the record exactly as
    hashed.

    `about` is the present name of the host, device, service or request that the record identifies
    by an ID. `merged_fields` is the record inside a `merge.adopted` entry. The node adds both when
    it lists the entry, so they are not hashed or exported.
    """

    sequence: Sequence
    term: Term
    at: UnixSeconds
    actor: Text
    event: Text
    fields: dict[str, object]
    hash: Hex
    node: Text = ""
    incarnation: Hex = ""
    previous_hash: Hex = ""
    payload: bytes = b""
    about: str = ""
    merged_fields: dict[str, object] = field(default_factory=dict)


class ListAudit(Request, frozen=True, tag="list-audit"):
    """List the audit entries after sequence `after`, or the last `limit` if it is negative.

    `full` includes everything that the hash covers. The page is then cut short if it would be too
    large.
    """

    after: Annotated[int, Meta(ge=-1, lt=1 << 53)] = -1
    limit: Count = 100
    full: bool = False


class AuditView(Reply, frozen=True, tag="audit-view"):
    """Audit log entries in sequence order.

    Only a search sets `next_before`. Unless it is 0, the entries before it were not searched.
    """

    rows: tuple[AuditLogEntry, ...]
    head_sequence: Sequence
    next_before: Sequence = 0


@endpoint(
    "GET /v1/audit/verify",
    "Verify the hash chain and compare it with the heads that hosts recorded.",
    scope="audit",
    timeout_ms=VERIFY_TIMEOUT_MS,
)
class VerifyAudit(APIRequest["AuditVerificationResult"], frozen=True, tag="verify-audit"):
    """Verify the journal's hash chain from the first row."""


@with_schema_name("AuditVerdict")
class AuditVerificationResult(Reply, frozen=True, tag="audit-verdict"):
    """The result of verifying the audit log's hash chain.

    `first_bad` is null if the chain is intact. Members store a signed copy of the journal's latest
    position and hash. `witnesses` counts the members whose copy matches this journal, and
    `contradicted_by` lists those whose copy does not.
    """

    rows: Count
    head_hash: Hex
    first_bad: Sequence | None
    detail: Text
    witnesses: Count = 0
    contradicted_by: tuple[Host, ...] = ()


@endpoint(
    "GET /v1/compliance",
    "Run the compliance checks and return their results.",
    scope="audit",
    timeout_ms=VERIFY_TIMEOUT_MS,
)
class GetComplianceReport(APIRequest["ComplianceView"], frozen=True, tag="get-compliance"):
    """Check the mesh against the compliance rules."""


@with_schema_name("ComplianceLine")
class ComplianceRuleResult(Body, frozen=True):
    """One compliance rule and its result. `hint` says how to fix a violation."""

    rule: Text
    state: Literal["ok", "warn", "fail"]
    detail: Text
    hint: Text = ""
    hint_commands: Commands = None

    marked_hint = Marked("hint")


class ComplianceView(Reply, frozen=True, tag="compliance-view"):
    """The result of each compliance rule."""

    mesh_name: Text
    profile: Text
    lines: tuple[ComplianceRuleResult, ...]
