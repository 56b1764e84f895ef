"""The compliance request handler, which collects the inputs for the compliance rules."""

from collections.abc import Iterator
from itertools import islice

from broker.common.errors import BusyError, InternalError, MeshError
from broker.server.cluster.audit.trail import VERIFY_JOB, list_hosts_reporting_journal_mismatch
from broker.server.cluster.backup.schedule import get_last_backup_time
from broker.server.cluster.replication.standbys import describe_standbys
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.engine.node.ledger_factory import audit_local_ledger
from broker.server.ledger.journal.audit import AuditReport
from broker.server.ledger.rows import MemberRow, MeshRow
from broker.server.monitoring.health.findings import list_deployment_overview
from broker.server.monitoring.health.outage import build_outage_tolerance_view
from broker.server.monitoring.status.logic.compliance import ComplianceInputs, evaluate_compliance
from broker.server.monitoring.status.state import StatusState
from broker.server.rules.policy.rules import find_disallowed_sans
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS
from broker.wire.base import ErrorReply
from broker.wire.cluster.audit import ComplianceView, GetComplianceReport
from broker.wire.codec import convert_error_to_reply
from broker.wire.ids import Service

PAGE_SIZE = 500
MEMBERS_MAX = 10_000
"""Members whose names are checked, at about 20 µs each. No larger mesh is supported."""
REPORTED_HOSTS_MAX = 200


@handler(by=Service.CONSOLE)
def evaluate_compliance_request(
    status: StatusState, _batch: Batch, caller: Caller, _request: GetComplianceReport
) -> DeferredReply:
    """Evaluate the compliance rules, after verifying the hash chain in the background.

    Raises:
        NotPrimaryError: This node is a plain member and has no roster.
        BusyError: The hash chain is already being verified for another request.
    """
    core = status.core
    status.node.require_key_holder_role()
    settings = status.settings
    paths = status.paths

    def reply_after_chain_verification(_batch: Batch, outcome: object) -> None:
        core.resolve_deferred_reply(
            caller.request_id, _build_compliance_reply(status, caller, outcome)
        )

    if caller.request_id not in core.waiting and not core.background.run_unless_already_running(
        VERIFY_JOB, lambda: audit_local_ledger(settings, paths), reply_after_chain_verification
    ):
        raise BusyError("the audit log is already being verified", retry_after_ms=1000)
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


def _build_compliance_reply(
    status: StatusState, caller: Caller, outcome: object
) -> ComplianceView | ErrorReply:
    if not isinstance(outcome, AuditReport):
        failure = outcome if isinstance(outcome, MeshError) else InternalError(f"{outcome!r}")
        return convert_error_to_reply(failure)
    try:
        mesh = status.node.require_key_holder_role()
    except MeshError as error:
        return convert_error_to_reply(error)  # the node's role changed during verification
    results = evaluate_compliance(
        _collect_compliance_inputs(status, caller, mesh, outcome), caller.now
    )
    return ComplianceView(mesh.name, mesh.policy.profile, results)


def _collect_compliance_inputs(
    status: StatusState, caller: Caller, mesh: MeshRow, trail: AuditReport
) -> ComplianceInputs:
    vault = status.authority.keys.vault
    slots = tuple(slot.kind for slot in vault.sealed.slots) if vault is not None else ()
    standbys = [
        standby
        for standby in describe_standbys(status.replication, caller.now_ms, caller.now)
        if standby.role == "standby"
    ]
    expired = tuple(
        row.host
        for row, _ in status.ledger.list_members_expiring_before(caller.now + 1, REPORTED_HOSTS_MAX)
    )
    expired += tuple(
        f"{entry.name} on {entry.host}"
        for entry in list_deployment_overview(status, caller.now)
        if entry.state == "expired" and entry.kind != "host"
    )
    return ComplianceInputs(
        policy=mesh.policy,
        enrollment_open=mesh.enrollment_open,
        slots=slots,
        unattended=tuple(kind for kind in slots if kind in UNATTENDED_SLOT_KINDS),
        locked=status.authority.keys.issuer is None,
        is_primary=status.node.is_active_primary,
        members=status.ledger.member_count(),
        standbys=tuple(standby.host for standby in standbys),
        ready=tuple(standby.host for standby in standbys if standby.state == "ready"),
        last_backup_at=get_last_backup_time(status.backups),
        outage=build_outage_tolerance_view(status, mesh, caller.now),
        expired=expired,
        outside=_find_hosts_with_disallowed_names(status, mesh),
        clock_off_s=status.node.clock_off_s,
        clock_limit_s=status.settings.failover.skew_refuse.s,
        reviews=status.ledger.count_open_reviews(),
        rows=trail.chain.rows,
        first_bad=trail.chain.first_bad,
        witnesses=status.audit.witnesses.count_members_with_matching_head(caller.now),
        contradicted_by=list_hosts_reporting_journal_mismatch(status.audit, trail),
    )


def _find_hosts_with_disallowed_names(status: StatusState, mesh: MeshRow) -> tuple[str, ...]:
    """Return the hosts that have a name that the policy does not allow."""
    members = _iter_active_members(status)
    hosts = (
        member.host
        for member in members
        if find_disallowed_sans(mesh.policy, mesh.domain, member.sans)
    )
    return tuple(islice(hosts, REPORTED_HOSTS_MAX))


def _iter_active_members(status: StatusState) -> Iterator[MemberRow]:
    after = ""
    for _ in range(MEMBERS_MAX // PAGE_SIZE):
        page = status.ledger.list_members_page(after, PAGE_SIZE)
        yield from (row for row, _ in page if row.state == "active")
        if len(page) < PAGE_SIZE:
            return
        after = page[-1][0].host
