"""`python -m bench.scale`: estimate the meshes needed for 10^5 to 10^7 certificates.

The model simulates jittered renewals in one-hour slots and computes the load on the primary's
single core. Unit costs come from the saved report, or from `DEFAULTS` if missing.
"""

import random
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from bench.report import OUT, BenchmarkReport, read
from broker.authority.crl import CRL_BYTES_MAX
from broker.policy.renewal_schedule import compute_renewal_due_time
from broker.units import UnixSeconds

SITES = (100_000, 1_000_000, 10_000_000)
SAMPLE = 20_000
"""Number of certificates simulated. Results are scaled up from this sample."""
SLOT_S = 3_600
LIFETIME_S = 30 * 86_400
FRACTION, JITTER = 2 / 3, 0.05
HEARTBEAT_INTERVALS_S = (10, 300)
"""Values of `heartbeat.interval`: the default, and one for large sites."""
REVOKED_SHARE = 0.02
"""Fraction of certificates revoked per lifetime. A serial stays in the CRL until it expires."""
CRL_ENTRY_BYTES = 37
LEDGER_BYTES = 2_600
"""Journal and table size for one member with two renewals."""
BUSY_MAX = 0.25
"""Fraction of a core that a mesh may normally use, leaving headroom for renewal storms and
failover."""
DEFAULTS = {"cost_renew_1m_us": 400.0, "cost_heartbeat_1m_us": 110.0}


@dataclass(frozen=True, slots=True)
class MeshCapacityEstimate:
    """The number of meshes needed for a given certificate count, and the load on each mesh.

    Rates are per second in the busiest hour, and `busy` is a fraction of one core.
    """

    certificates: int
    beat_s: int
    meshes: int
    renewals: float
    beats: float
    busy: float
    crl_mb: float
    ledger_mb: float


def peak_hour_renewal_fraction(seed: int, *, enrolled_s: int) -> float:
    """Return the fraction of all certificates renewed in the busiest hour.

    Args:
        seed: Seeds the jitter and the enrollment times.
        enrolled_s: The length of the enrollment period. A shorter one produces a higher peak.
    """
    rng, slots = random.Random(seed), [0] * (4 * LIFETIME_S // SLOT_S)  # noqa: S311 (simulation only)
    for _ in range(SAMPLE):
        begin = int(rng.random() * enrolled_s)
        while True:
            end = UnixSeconds(begin + LIFETIME_S)
            jitter = JITTER * rng.random()
            begin = compute_renewal_due_time(
                UnixSeconds(begin), end, fraction=FRACTION, jitter=jitter
            )
            if begin // SLOT_S >= len(slots):
                break
            slots[begin // SLOT_S] += 1
    return max(slots) / SAMPLE


def estimate_required_meshes(
    certificates: int, beat_s: int, costs: Mapping[str, float]
) -> MeshCapacityEstimate:
    """Return the estimate with the fewest meshes that stay within the CPU and CRL limits."""
    share = peak_hour_renewal_fraction(certificates, enrolled_s=7 * 86_400)
    meshes = 1
    while True:
        each = certificates / meshes
        renewals, beats = each * share / SLOT_S, each / beat_s
        busy = (renewals * costs["cost_renew_1m_us"] + beats * costs["cost_heartbeat_1m_us"]) / 1e6
        crl_bytes = each * REVOKED_SHARE * CRL_ENTRY_BYTES
        if busy <= BUSY_MAX and crl_bytes <= CRL_BYTES_MAX:
            ledger_mb = each * LEDGER_BYTES / 1e6
            return MeshCapacityEstimate(
                certificates, beat_s, meshes, renewals, beats, busy, crl_bytes / 1e6, ledger_mb
            )
        meshes += 1


def _format_cells(site: MeshCapacityEstimate) -> tuple[str, ...]:
    return (
        f"{site.certificates:,}",
        f"{site.beat_s} s",
        f"{site.meshes}",
        f"{site.renewals:.2f}",
        f"{site.beats:,.0f}",
        f"{site.busy:.0%}",
        f"{site.crl_mb:.2f} MB",
        f"{site.ledger_mb:,.0f} MB",
    )


def get_operation_costs_us(report: BenchmarkReport | None) -> dict[str, float]:
    """Return each operation's cost in microseconds, falling back to `DEFAULTS`."""
    measured = {row.name: row.value for row in report.results} if report else {}
    return {name: measured.get(name, value) for name, value in DEFAULTS.items()}


def format_sizing_table(costs: Mapping[str, float]) -> str:
    """Return the unit costs and the sizing table as Markdown."""
    assumed = ", ".join(f"`{name}` {value:.0f}" for name, value in costs.items())
    lines = [
        f"CPU time in microseconds: {assumed}. Rates, CPU load and sizes are per mesh.",
        "",
        "| Certificates | Heartbeat | Meshes | Renewals/s | Heartbeats/s | CPU | CRL | Ledger |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for beat_s in HEARTBEAT_INTERVALS_S:
        lines += [
            f"| {' | '.join(_format_cells(estimate_required_meshes(count, beat_s, costs)))} |"
            for count in SITES
        ]
    return "\n".join(lines)


def main() -> int:
    """Print the sizing table."""
    print(format_sizing_table(get_operation_costs_us(read() if OUT.exists() else None)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
