"""Formats and logs the results of CA-initiated certificate renewals."""

import msgspec

from broker.common.errors import MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.processes.work import InstallResult, WorkFailed, WorkResult

DETAIL_LENGTH_MAX = 1024
"""The maximum length of a wire `Text` field."""

RENEWED = "Certificate renewed"
RENEWED_HOOK_FAILED = "Certificate renewed but hook failed"
RENEWAL_FAILED = "Certificate renewal failed"
CHECK_COMPLETE = "Renewal check complete"


class RenewalStats(msgspec.Struct):
    """Counts the successful and failed member renewals of one pass."""

    renewed: int = 0
    failed: int = 0

    def count_result(self, result: WorkResult) -> None:
        """Count a result that the broker accepted."""
        if isinstance(result, InstallResult):
            self.renewed += 1
        else:
            self.failed += 1

    def log_summary(self) -> None:
        """Log the totals, unless no member was processed."""
        if self.renewed or self.failed:
            log(
                EventName.CERTIFICATE_RENEWED,
                message=CHECK_COMPLETE,
                count=self.renewed,
                failed=self.failed,
            )


def format_error_with_hint(error: MeshError) -> str:
    """Format an error and its hint as one message for the operator."""
    return append_hint(error.detail, error.hint)


def append_hint(cause: str, hint: str) -> str:
    """Return the `detail` that logs, scripts and older nodes get, which includes the remedy."""
    text = f"{cause} ({hint})" if hint else cause
    return text[:DETAIL_LENGTH_MAX]


def get_renewal_log_message(result: InstallResult | WorkFailed) -> str:
    """Return the fixed log message for a renewal result."""
    if isinstance(result, WorkFailed):
        return RENEWAL_FAILED
    return RENEWED_HOOK_FAILED if result.state == "failed" else RENEWED


def log_renewal_result(host: str, result: WorkResult) -> None:
    """Log the result of renewing `host`. Results of other kinds of work are ignored."""
    if isinstance(result, WorkFailed):
        log(
            EventName.CERTIFICATE_RENEWAL_FAILED,
            message=get_renewal_log_message(result),
            host=host,
            detail=result.detail,
        )
    elif isinstance(result, InstallResult):
        log(
            EventName.CERTIFICATE_RENEWED,
            level="warning" if result.state in {"failed", "stale"} else "info",
            message=get_renewal_log_message(result),
            host=host,
            serial=result.serial,
            state=result.state,
            detail=result.detail,
        )
