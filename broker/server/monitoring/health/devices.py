"""The problems of devices whose TLS port serves the wrong certificate.

Devices sleep, so only a port that has answered since the fault began raises an alert. The alert
ends when the ledger shows no fault, so a new primary neither repeats nor loses it.
"""

from collections.abc import Iterator

from broker.common.units import UnixSeconds
from broker.server.holders.guests import served
from broker.server.monitoring.health.finding import DEVICE_PREFIX, Finding, Notice, Outcome, attach
from broker.server.monitoring.health.state import HealthState
from broker.wire.certificates.guests import PROBE_PROBLEMS
from broker.wire.monitoring.problems import ProblemCode, build_action, build_problem

DEVICES_MAX = 256
FOREIGN_CHECKS_MIN = 2


def iter_problems(health: HealthState, now: UnixSeconds) -> Iterator[Finding]:
    """Yield one problem per port. An expired certificate is left to the expiry warnings."""
    for label, guest_id in health.ledger.list_guests_not_serving_active_cert(DEVICES_MAX):
        for row in health.ledger.list_probes_of_guest(guest_id):
            state = served.get_probe_state_if_alert_is_due(health.ledger, guest_id, row, now)
            if state not in {"", "expired"}:
                part = "full chain" if state == "untrusted" else "certificate"
                problem = build_problem(
                    ProblemCode.GUEST_NOT_DEPLOYED,
                    f"device {label} serves {PROBE_PROBLEMS[state]} at {row.target}",
                    build_action(
                        f"certmesh device probe {label}",
                        advice=f"install its newest {part}, then run",
                    ),
                    label,
                )
                yield attach(problem, alert_mismatch(health, guest_id, label))


def alert_mismatch(health: HealthState, guest_id: str, label: str) -> tuple[Notice, ...]:
    """Return the alert about the worst fault that the device's ports have shown, if any."""
    notices = []
    for row in health.ledger.list_probes_of_guest(guest_id):
        check = health.guests.probes.checks.get((guest_id, row.target))
        if check and check.fault and not 0 < check.foreign_count < FOREIGN_CHECKS_MIN:
            detail = f"{row.target} serves {PROBE_PROBLEMS[check.fault]}"
            step = 1 if check.fault == "stale" else 2
            notices.append(Notice("served.mismatch", DEVICE_PREFIX + guest_id, label, detail, step))
    return tuple(sorted(notices, key=lambda notice: notice.step)[-1:])


def judge_recovery(health: HealthState, about: str, now: UnixSeconds) -> Outcome:
    ledger = health.ledger
    guest_id = about.removeprefix(DEVICE_PREFIX)
    guest = ledger.get_guest(guest_id)
    rows = ledger.list_probes_of_guest(guest_id) if guest is not None and guest.is_active else []
    states = {
        served.get_last_observed_certificate_state(ledger, guest_id, row, now)
        for row in rows
        if row.was_own
    }
    if not states:
        return "obsolete"
    return "fixed" if states == {"served"} else "open"
