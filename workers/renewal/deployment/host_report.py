"""What a node tells its broker about its own certificate."""

from broker.common.clock import wall_clock_s
from broker.common.units import UnixSeconds
from broker.wire.hosts.renewal import ReportOwnCertificate
from workers.renewal.deployment.records import DeploymentHealth
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import LiveCertificate

ROOTS_MAX = 4
"""Maximum number of roots in a report. A node trusts at most two."""


def build(store: CertificateStore, health: DeploymentHealth | None) -> ReportOwnCertificate:
    """Build the report of this node's deployed certificate and its deployment state.

    A new certificate is reported only once its deployment has finished. While any worker is
    still running hooks or probes, the previous one is reported.
    """
    live, record = _load_last_deployed(store, health)
    damage = store.describe_newest_version_damage()
    if live is None:
        return ReportOwnCertificate(
            present=False,
            serial="",
            not_before=UnixSeconds(0),
            not_after=UnixSeconds(0),
            state="unknown",
            detail="",
            damage=damage,
        )
    return ReportOwnCertificate(
        present=True,
        serial=live.serial,
        not_before=live.not_before,
        not_after=live.not_after,
        state=record.state if record else "installed",
        detail=record.detail if record else "",
        roots=live.trusted_root_fingerprints()[:ROOTS_MAX],
        issuing=live.read_issuing_certificate(),
        damage=damage,
    )


def _load_last_deployed(
    store: CertificateStore, health: DeploymentHealth | None
) -> tuple[LiveCertificate | None, DeploymentHealth | None]:
    live = store.load_live_certificate()
    if live is None or health is None or health.serial == live.serial:
        return live, health
    previous = store.version(store.get_previous_version_name())
    if previous and previous.serial == health.serial and previous.not_after >= wall_clock_s():
        return previous, health
    return live, health if health.has_fault else None
