"""Decide when a deployed certificate is checked. Each port's budget may defer a probe. No I/O."""

from workers.renewal.deployment.records import DeploymentRecord, DeploymentRules

CHECK_INTERVAL_MS = 40_000
"""Leaves time for a failure to reach the primary's alerts within a minute."""
DEVICE_CHECK_INTERVAL_MS = 600_000
DEVICE_RETRY_MS = 60_000
UNIT_INTERVAL_MS = 5_000
"""How often a unit or container is inspected until a deployment's deadline."""
SETUP_MS = 600_000
SETUP_INTERVAL_MS = 5_000
"""A server that lacks its first certificate is checked this often, while its owner sets it up."""
BOOT_MS = 60_000
"""For this long after a boot, services may not have started yet."""


def get_check_interval_ms(
    state: DeploymentRecord, rules: DeploymentRules, now: int, uptime_ms: int
) -> int | None:
    """Return how often to probe the ports, or None for not at all."""
    health = state.health
    progress = state.progress
    if progress.phase in {"reloading", "rolling_back"}:
        return None
    waited_ms = abs(now - progress.reloaded_at) * 1000
    is_from_this_boot = progress.phase != "done" and waited_ms <= uptime_ms
    if (
        uptime_ms < BOOT_MS
        and not is_from_this_boot
        and (progress.is_pending or not health.has_fault)
    ):
        return None
    if progress.phase == "waiting":
        return min(waited_ms // 4, UNIT_INTERVAL_MS)
    if health.is_final and health.has_fault and (rules.is_strict or not state.is_rolled_back):
        return None
    if rules.is_device:
        usual_ms = DEVICE_RETRY_MS if health.has_fault else DEVICE_CHECK_INTERVAL_MS
    elif health.has_fault:
        # Someone is probably fixing a new fault, and waits for the result.
        age_ms = abs(now - health.at) * 1000
        is_first = not progress.previous and waited_ms < SETUP_MS
        is_being_set_up = is_first and health.state != "failed"
        usual_ms = min(age_ms // 2, SETUP_INTERVAL_MS if is_being_set_up else CHECK_INTERVAL_MS)
    else:
        usual_ms = CHECK_INTERVAL_MS
    # The budget enforces a longer interval, and ends it early if the port's listener disappears.
    return min(usual_ms, rules.interval_ms or usual_ms)


def get_next_check_ms(checked_ms: int, interval_ms: int) -> int:
    """Align the usual intervals to their multiples, because checks cost less together."""
    if interval_ms < CHECK_INTERVAL_MS:
        return checked_ms + interval_ms
    return (checked_ms // interval_ms + 1) * interval_ms
