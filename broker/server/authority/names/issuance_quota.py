"""The rate limit for the certificates that a host obtains for its services and for SSH."""

from broker.common.errors import ThrottledError
from broker.common.units import Millis
from broker.server.engine.core.logic.write_limits import JournalWriteLimiter, RateQuota
from broker.server.rules.policy.renewal_schedule import compute_min_interval_ms

ISSUANCE_QUOTA = RateQuota(8, 600_000)
"""The quota refills faster for a short lifetime, by the same rule as a host certificate's.

Retries after a failed deployment reuse the certificate. A revoked one is always replaced.
"""


def take(
    limiter: JournalWriteLimiter, holder_id: str, name: str, lifetime_s: int, now_ms: Millis
) -> None:
    """Count one certificate, or raise `ThrottledError`."""
    burst = ISSUANCE_QUOTA.burst
    every_ms = compute_min_interval_ms(ISSUANCE_QUOTA.every_ms, lifetime_s)
    if not limiter.try_acquire(("issuance", holder_id), now_ms, RateQuota(burst, every_ms)):
        raise ThrottledError(
            f"rate limit exceeded: {name} was issued {burst} certificates in a short time",
            retry_after_ms=every_ms,
        )
