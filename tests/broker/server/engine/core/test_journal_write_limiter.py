"""`JournalWriteLimiter`: per-member quotas on journal writes, and the reports that they delay."""

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.logic.write_limits import (
    PENDING_REPORTS_MAX,
    QUOTAS_MAX,
    JournalWriteLimiter,
    RateQuota,
    ServedCertificateReport,
)

QUOTA = RateQuota(3, 1_000)


def make_failed_deployment_report(detail: str) -> ServedCertificateReport:
    """Build a failed deployment report with this detail."""
    return ServedCertificateReport("0a", "failed", detail, UnixSeconds(9), UnixSeconds(1))


def test_quota_allows_burst_then_steady_rate_per_key() -> None:
    limiter = JournalWriteLimiter()
    assert [limiter.try_acquire("nas", Millis(0), QUOTA) for _ in range(5)] == [True] * 3 + [
        False
    ] * 2
    assert limiter.try_acquire("pi", Millis(0), QUOTA)
    assert not limiter.try_acquire("nas", Millis(999), QUOTA)
    assert (
        sum(limiter.try_acquire("nas", Millis(ms), QUOTA) for ms in range(1_000, 11_000, 100)) == 10
    )
    assert [limiter.try_acquire("nas", Millis(90_000), QUOTA) for _ in range(4)] == [True] * 3 + [
        False
    ]


def test_refunded_write_does_not_consume_quota() -> None:
    limiter = JournalWriteLimiter()
    for _ in range(10):
        assert limiter.try_acquire("nas", Millis(0), QUOTA)
        limiter.refund_unused_quota("nas", QUOTA)


def test_limiter_keeps_the_latest_deferred_report_and_counts_its_changes() -> None:
    limiter = JournalWriteLimiter()
    for detail in ("a", "b", "b"):
        limiter.defer_served_cert_report("nas", make_failed_deployment_report(detail))
    assert (
        limiter.get_deferred_cert_report("nas"),
        limiter.count_unjournaled_report_changes("nas"),
    ) == (
        make_failed_deployment_report("b"),
        2,
    )
    limiter.clear_deferred_cert_report("nas", count_written=False)
    assert (
        limiter.get_deferred_cert_report("nas"),
        limiter.count_unjournaled_report_changes("nas"),
    ) == (
        None,
        2,
    )
    limiter.clear_deferred_cert_report("nas", count_written=True)
    assert limiter.count_unjournaled_report_changes("nas") == 0


def test_write_limiter_memory_is_bounded() -> None:
    limiter = JournalWriteLimiter()
    for number in range(2 * QUOTAS_MAX):
        limiter.try_acquire(number, Millis(0), QUOTA)
        limiter.defer_served_cert_report(f"{number:x}", make_failed_deployment_report("a"))
    assert len(limiter._quotas) == QUOTAS_MAX
    assert len(limiter._pending) == PENDING_REPORTS_MAX
