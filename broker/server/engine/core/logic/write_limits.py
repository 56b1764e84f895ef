"""Rate-limit the journal entries that peers can cause, using bounded memory."""

from collections import OrderedDict
from collections.abc import Hashable
from typing import NamedTuple

from broker.common.runtime.throttle import PerKeyIntervalThrottle, TokenBuckets
from broker.common.units import Millis, UnixSeconds
from broker.wire.ids import Hex, ServedState

QUOTAS_MAX = 16_384
"""Maximum number of tracked quotas. An evicted key starts again with a full quota."""
PENDING_REPORTS_MAX = 4_096
"""Maximum number of members with a report that is not yet in the journal."""


class RateQuota(NamedTuple):
    """A token bucket quota: up to `burst` journal entries at once, then one every `every_ms`."""

    burst: int
    every_ms: int


class ServedCertificateReport(NamedTuple):
    """A member's report of the certificate that it serves, with its expiry and the report time."""

    serial: Hex
    state: ServedState
    detail: str
    not_after: UnixSeconds
    at: UnixSeconds


class JournalWriteLimiter(PerKeyIntervalThrottle):
    """Rate-limits journal rows caused by peer reports.

    Reports over the quota are held in memory.

    The journal is permanent, so a member whose reports keep changing must not be able to fill it.
    Nothing here is persisted: a restart resets all quotas.
    """

    def __init__(self) -> None:
        super().__init__()
        self._quotas = TokenBuckets(QUOTAS_MAX)
        self._pending: OrderedDict[Hex, tuple[int, ServedCertificateReport | None]] = OrderedDict()

    def try_acquire(self, key: Hashable, now_ms: Millis, quota: RateQuota) -> bool:
        """Take one journal entry from the quota for `key`.

        Return False if the quota is exhausted.
        """
        return self._quotas.take_token_or_get_wait_ms(key, now_ms, *quota) == 0

    def refund_unused_quota(self, key: Hashable, quota: RateQuota) -> None:
        """Refund the quota for a journal entry that was not written after all."""
        self._quotas.refund_token(key, quota.every_ms)

    def defer_served_cert_report(self, member_id: Hex, report: ServedCertificateReport) -> None:
        """Hold a member's latest served-certificate report in memory instead of journaling it."""
        changes, previous = self._pending.pop(member_id, (0, None))
        changed = previous is None or previous[:3] != report[:3]
        self._pending[member_id] = (changes + changed, report if changed else previous)
        if len(self._pending) > PENDING_REPORTS_MAX:
            self._pending.popitem(last=False)

    def get_deferred_cert_report(self, member_id: Hex) -> ServedCertificateReport | None:
        """Return the member's latest report if it is not in the journal yet."""
        return self._pending.get(member_id, (0, None))[1]

    def count_unjournaled_report_changes(self, member_id: Hex) -> int:
        """Return how often a member's served-certificate report has changed.

        Only changes since this count was last written to the journal are included.
        """
        return self._pending.get(member_id, (0, None))[0]

    def clear_deferred_cert_report(self, member_id: Hex, *, count_written: bool) -> None:
        """Drop a member's in-memory certificate report once the journal is up to date.

        The count of report changes is reset only if `count_written` says that it was journaled too.
        """
        changes = 0 if count_written else self.count_unjournaled_report_changes(member_id)
        self._pending.pop(member_id, None)
        if changes:
            self._pending[member_id] = (changes, None)
