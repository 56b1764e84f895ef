"""`find_earliest_expiry`: which of a host's certificates and CRLs expires first."""

import pytest
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.wire.certificates.expiry_dates import (
    EarliestHostExpiry,
    ExpiringPart,
    ExpiryDates,
    find_earliest_expiry,
)

DAY_S = 86_400
HEALTHY = ExpiryDates(
    certificate=UnixSeconds(30 * DAY_S),
    issuing=UnixSeconds(700 * DAY_S),
    root=UnixSeconds(3_000 * DAY_S),
    crl=UnixSeconds(70 * DAY_S),
    root_crl=UnixSeconds(3_000 * DAY_S),
)


@pytest.mark.parametrize(
    ("field", "part"),
    [
        ("certificate", "certificate"),
        ("issuing", "issuing certificate"),
        ("root", "root certificate"),
        ("crl", "revocation list"),
        ("root_crl", "root revocation list"),
    ],
)
def test_earliest_expiry_returns_the_certificate_or_crl_that_expires_first(
    field: str, part: ExpiringPart
) -> None:
    expiry = find_earliest_expiry(replace(HEALTHY, **{field: UnixSeconds(DAY_S)}))
    assert expiry == EarliestHostExpiry(UnixSeconds(DAY_S), part)


def test_earliest_expiry_names_issuer_when_leaf_expires_at_same_time() -> None:
    """Renewing the leaf would not help, because it cannot outlive the issuing certificate."""
    ends = replace(HEALTHY, issuing=HEALTHY.certificate)
    assert find_earliest_expiry(ends) == EarliestHostExpiry(
        UnixSeconds(30 * DAY_S), "issuing certificate"
    )


def test_earliest_expiry_requires_leaf_date_and_ignores_other_missing_dates() -> None:
    assert find_earliest_expiry(replace(HEALTHY, certificate=None)) is None
    assert find_earliest_expiry(ExpiryDates(certificate=UnixSeconds(5))) == EarliestHostExpiry(
        UnixSeconds(5), "certificate"
    )
