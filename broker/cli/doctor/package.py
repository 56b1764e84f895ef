"""Report the age of a package's own Python and OpenSSL, which the distribution does not update."""

import ssl
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common.runtime import bundle, openssl_support

NAME = "package"
HINT = "install a newer package, or build one: make lock; make dist REVISION=N"
AGE_MAX = timedelta(days=180)


def check_age(node: DoctorContext) -> Iterator[Finding]:
    """Warn of an OpenSSL without support. Age alone must not fail a health check."""
    if (package := bundle.read()) is None:
        return
    today = datetime.fromtimestamp(node.now, UTC).date()
    version = ssl.OPENSSL_VERSION.split()[1]
    series = openssl_support.find(version)
    if series is not None and today >= series.ends_on:
        detail = f"the bundled OpenSSL {version} has had no security updates since {series.ends_on}"
        yield Finding(
            NAME, "warn", detail, "install a newer release" if series.is_long_term else HINT
        )
        return
    detail = f"the bundled Python and OpenSSL date from {package.locked_on}"
    if package.locked_on >= (today - AGE_MAX).isoformat():
        support = f"; OpenSSL {series.name} is supported until {series.ends_on}" if series else ""
        yield Finding(NAME, "ok", detail + support)
    else:
        yield Finding(NAME, "skip", f"{detail}, and may lack security updates", HINT)
