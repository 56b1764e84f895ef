"""Process the results of renewal work: renewals, installations and hook runs."""

from broker.common.errors import NotFoundError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.logic.certificate import DEPLOYED_STATES
from broker.server.engine.processes.leases import (
    finish_task_and_reply,
    make_wrong_result_type_error,
)
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.engine.processes.state import LeasableWorkCallbacks
from broker.server.holders.renewal_scheduling import due_renewals, local_retry, rate_limit
from broker.server.holders.renewal_scheduling.authorization import increment_remote_renewal_count
from broker.server.holders.renewal_scheduling.deployment_reports import record_deployment_report
from broker.server.holders.renewal_scheduling.hook_events import record_hook_result
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.rules.policy.renewal_schedule import Backoff
from broker.wire.codec import convert_error_to_reply
from broker.wire.hosts.renewal import CertificateInstallReply, HookTestReply, RekeyCSRReply
from broker.wire.ids import Service
from broker.wire.journal.facts import RenewalFailed
from broker.wire.messages import AnyReply
from broker.wire.monitoring.metrics import Metric
from broker.wire.processes import work

DEFERRALS_MAX = 3
"""Attempts that a busy issuer may defer before that is reported as a failure."""


def apply_work_result(
    renewal: RenewalState, batch: Batch, caller: Caller, grant: WorkLease, result: work.WorkResult
) -> None:
    """Apply the result of one leased work item.

    Raises:
        ForbiddenError: The result type does not match the work item.
    """
    item = grant.item
    if isinstance(item, work.RenewMember | work.RenewOwnCertificate) and isinstance(
        result, work.InstallResult | work.WorkFailed
    ):
        _record_renewal_metrics(renewal, batch, caller, grant, result)
    match item, result:
        case work.GenerateKeyAndCSR() | work.InstallCertificate() | work.DryRunHook(), _:
            finish_task_and_reply(
                renewal.processes, batch, grant, _convert_task_result_to_reply(item, result)
            )
        case work.RenewMember() | work.RenewOwnCertificate(), work.WorkFailed():
            _handle_renewal_failure(renewal, batch, caller, grant, result)
        case work.RenewMember() | work.RenewOwnCertificate(), work.InstallResult():
            _handle_renewal_success(renewal, batch, caller, grant, result)
        case work.RunHooks(), work.RunHooksResult() | work.WorkFailed():
            record_hook_result(renewal, batch, caller, item, result)
        case _:
            raise make_wrong_result_type_error(result)


def get_metric_label(result: work.InstallResult | work.WorkFailed) -> str:
    """Return the metric label for a renewal result. A deferred attempt is not a failure."""
    if isinstance(result, work.WorkFailed):
        return "refused" if result.queued else "failed"
    return "ok" if result.state in DEPLOYED_STATES else "failed"


def _record_renewal_metrics(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    grant: WorkLease,
    result: work.InstallResult | work.WorkFailed,
) -> None:
    meter = renewal.core.meter
    took_ms = caller.now_ms - grant.granted_ms
    outcome = get_metric_label(result)

    def update_metrics() -> None:
        meter.count(Metric.RENEWALS_TOTAL, outcome)
        if outcome == "ok":
            meter.observe_duration_ms(Metric.RENEWAL_DURATION_SECONDS, took_ms)

    batch.after_commit.append(update_metrics)


def _convert_task_result_to_reply(
    item: work.GenerateKeyAndCSR | work.InstallCertificate | work.DryRunHook,
    result: work.WorkResult,
) -> AnyReply:
    """Convert a task's result into the reply for the waiting caller."""
    match item, result:
        case work.GenerateKeyAndCSR(), work.RekeyResult():
            return RekeyCSRReply(result.csr, result.proof)
        case work.InstallCertificate(), work.InstallResult():
            return CertificateInstallReply(
                result.serial, result.state, result.detail, result.hook_ms
            )
        case work.DryRunHook(), work.DryRunHookResult():
            return HookTestReply(result.exit, result.took_ms, result.timed_out)
        case _, work.WorkFailed():
            return convert_error_to_reply(UnavailableError(result.detail))
        case _:
            raise make_wrong_result_type_error(result)


def _handle_renewal_failure(
    renewal: RenewalState, batch: Batch, caller: Caller, grant: WorkLease, failed: work.WorkFailed
) -> None:
    settings = renewal.settings.renewal
    backoff = renewal.backoff.get(grant.key, Backoff()).compute_next_backoff_after_failure(
        caller.now_ms,
        min_ms=settings.backoff_min.ms,
        max_ms=settings.backoff_max.ms,
        left_s=_get_expiry_of_cert_being_renewed(renewal, grant, caller.now) - caller.now,
    )
    member_id = _get_id_of_member_being_renewed(renewal, grant)
    member = renewal.ledger.member(member_id) if renewal.node.is_active_primary else None
    # A deferred attempt is reported as a failure only if it keeps being deferred.
    is_reportable = not failed.queued or backoff.failures > DEFERRALS_MAX
    if member is not None and member.last_error != failed.detail and is_reportable:
        batch.append(RenewalFailed(member_id, failed.detail), "renewal")

    def store_backoff_and_failure() -> None:
        renewal.backoff[grant.key] = backoff
        if grant.key == rate_limit.OWN_CERTIFICATE_KEY and is_reportable:
            # A forced renewal is a single attempt and must not keep bypassing the backoff.
            renewal.complete_forced_renewal(grant.lease_id)
            renewal.own_failure = failed.detail
            if isinstance(grant.item, work.RenewOwnCertificate) and grant.item.by_old_key:
                renewal.was_valid = False  # the clock may have been corrected during the attempt
        elif grant.key == rate_limit.OWN_CERTIFICATE_KEY and renewal.force_renewal:
            rate_limit.allow_forced_retry(renewal, caller.now_ms)

    batch.after_commit.append(store_backoff_and_failure)


def _handle_renewal_success(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    grant: WorkLease,
    installed: work.InstallResult,
) -> None:
    member_id = _get_id_of_member_being_renewed(renewal, grant)
    node = renewal.node
    if member_id and node.is_active_primary:
        try:
            report = (installed.serial, installed.state, installed.detail)
            record_deployment_report(renewal, batch, member_id, report, source="work")
        except NotFoundError as error:
            _handle_renewal_failure(renewal, batch, caller, grant, work.WorkFailed(error.detail))
            return
    increment_remote_renewal_count(renewal, batch, caller)

    def clear_backoff_and_failure() -> None:
        renewal.backoff.pop(grant.key, None)
        if grant.key == rate_limit.OWN_CERTIFICATE_KEY:
            if installed.state not in DEPLOYED_STATES:
                # Installed with nothing to roll back to: retry the hooks.
                local_retry.extend_backoff(renewal, caller)
            if (
                renewal.own_failure
                and not node.is_active_primary
                and installed.state in DEPLOYED_STATES
            ):
                log(EventName.RENEWAL_RECOVERED, host=node.host, after=renewal.own_failure)
            renewal.complete_forced_renewal(grant.lease_id)
            renewal.own_failure = ""

    batch.after_commit.append(clear_backoff_and_failure)


def _get_expiry_of_cert_being_renewed(
    renewal: RenewalState, grant: WorkLease, now: UnixSeconds
) -> UnixSeconds:
    """Return the expiry of the certificate that the leased work item was to renew."""
    if isinstance(grant.item, work.RenewMember):
        return grant.item.not_after
    return renewal.node.own_certificate.not_after or now


def _get_id_of_member_being_renewed(renewal: RenewalState, grant: WorkLease) -> str:
    if isinstance(grant.item, work.RenewMember):
        return grant.item.member_id
    membership = renewal.node.membership
    return membership.member_id if membership else ""


WORK = LeasableWorkCallbacks(
    service=Service.RENEWAL,
    kinds=(
        work.GenerateKeyAndCSR,
        work.InstallCertificate,
        work.DryRunHook,
        work.RenewOwnCertificate,
        work.RenewMember,
        work.RunHooks,
    ),
    offers=due_renewals.iter_work_for_local_worker,
    on_result=apply_work_result,
    next_poll_ms=due_renewals.get_local_worker_poll_delay_ms,
    has_local_work=due_renewals.has_unclaimed_work_for_this_node,
    on_leased=rate_limit.record_renewal_attempt_start,
    on_released=rate_limit.undo_released_attempt,
)
REMOTE_WORK = LeasableWorkCallbacks(
    service=Service.REMOTE_RENEWAL,
    kinds=(),
    offers=due_renewals.iter_work_for_remote_worker,
    on_result=apply_work_result,
    next_poll_ms=due_renewals.get_remote_worker_poll_delay_ms,
)
"""Work source for remote workers, whose results are handled the same way."""
