"""Decides whether a source's pair may replace the deployed one. No I/O.

A deployment never makes things worse: a pair does not take a service back in time, and does not
take a name from it while the deployed certificate can still serve that name.
"""

from typing import NamedTuple

from broker.common.deploy import source_faults
from broker.common.deploy.messages import Source
from broker.common.display.formatting import format_rfc3339
from broker.common.units import DAY_S
from broker.wire.certificates.deployments import SourceFault


class CertificateTerms(NamedTuple):
    """When a certificate is valid, and which of the service's names it covers."""

    not_before: int
    not_after: int
    names: tuple[str, ...]


def find_objection(
    label: str, source: Source, offered: CertificateTerms, deployed: CertificateTerms, now: int
) -> SourceFault | None:
    """Return why `offered` is worse than `deployed`. A shorter lifetime alone is no objection."""
    if offered.not_before < deployed.not_before and offered.not_after < deployed.not_after:
        reason = (
            f"{source.certificate} has gone back to an older certificate, which expires on "
            f"{format_rfc3339(offered.not_after)[:10]}"
        )
        advice = "get a new certificate, or to deploy the older one"
        return source_faults.build(
            "older", reason, advice, source_faults.format_edit(label, source)
        )
    lost = [name for name in deployed.names if name not in offered.names]
    is_last_resort = now >= deployed.not_after - DAY_S and offered.not_after > deployed.not_after
    if lost and not is_last_resort:
        return source_faults.describe_missing_names(label, source, lost)
    return None
