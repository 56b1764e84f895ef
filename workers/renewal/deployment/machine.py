"""The state machine of every deployment: host, service and SSH, fast or slow. No I/O.

    reloading -> waiting -> watching -> done
        |           |          |         ^
        +-----------+----------+-> rolling_back

The phase tells the caller what to do next. In `waiting`, the ports have until the deadline to serve
the certificate. In `watching` they do, but a crash before the deadline still counts.

1. Only an observation changes `DeploymentHealth`, and a fault lasts until the ports pass a probe.
2. An attempt that breaks a served port is rolled back, unless someone has stopped the service.
   One that asked nothing to load the files has broken nothing while the ports serve the old ones.
3. Retries back off, and one certificate disturbs a service in vain only a bounded number of times.
"""

from msgspec.structs import replace

from broker.common.units import DAY_S, compute_backoff_ms
from workers.renewal import outcomes
from workers.renewal.deployment.records import (
    DeploymentHealth,
    DeploymentProgress,
    DeploymentRecord,
    DeploymentRules,
    Observation,
)

STRIKES_MAX = 3
LAST_CHANCES_S = (DAY_S, 60, 0)
"""After giving up, try again this long before the certificate in use expires."""
STABLE_S = 3600
"""A fault after this long without one is a new fault, with its own retries."""
CRASHING = "the service has crashed or keeps crashing"
RESTART_FOR_HOST = "restart that service, or add a hook that reloads it"


def begin(state: DeploymentRecord, attempt: DeploymentProgress) -> DeploymentRecord:
    """Start an attempt. If it replaces one that is under way, it inherits the way back."""
    health = state.health
    earlier = state.progress
    is_same = attempt.serial == earlier.serial
    was_served = health.is_working or health.is_partial
    if earlier.phase != "done" or health.is_final:
        was_served = was_served or earlier.was_served
    attempt = replace(attempt, before=health)
    if earlier.phase in {"reloading", "waiting"} or (is_same and earlier.phase != "done"):
        attempt = replace(
            attempt, previous=earlier.previous or attempt.previous, before=earlier.before
        )
    added = attempt.ports - (earlier.ports or attempt.ports)
    progress = replace(
        attempt,
        new_ports=(added | earlier.new_ports) & attempt.ports,
        phase="reloading",
        was_served=was_served,
        attempts=earlier.attempts + 1 if is_same else 1,
        strikes=earlier.strikes if is_same else 0,
    )
    return DeploymentRecord(health, progress)


def note_reload(state: DeploymentRecord, now: int, *, is_skipped: bool) -> DeploymentRecord:
    """Start the wait. A reload that was skipped cannot have broken anything."""
    was_served = state.progress.was_served and not is_skipped
    progress = replace(state.progress, phase="waiting", reloaded_at=now, was_served=was_served)
    return DeploymentRecord(state.health, progress)


def observe(
    state: DeploymentRecord, seen: Observation, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    """Return the state that follows from an observation."""
    state = _note_working_ports(state, seen)
    progress = state.progress
    if progress.phase == "done":
        return _check(state, seen, rules, now)
    if seen.failures or seen.unit == "crashing":
        return _fail(state, seen, rules, now)
    if progress.phase == "watching":
        return _watch(state, seen, rules, now)
    if seen.has_passed:
        progress = replace(progress, phase="watching" if rules.is_watched else "done")
        return DeploymentRecord(_judge(state, seen, rules, now), progress)
    if seen.probes is None:
        return state
    if seen.is_last or seen.unit == "stopped" or is_past_deadline(progress, rules, now):
        return _fail(state, seen, rules, now)
    if state.health.has_fault:
        return state
    return DeploymentRecord(_build_unconfirmed(state), progress)


def note_rollback(
    state: DeploymentRecord, restored: str, errors: str, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    """End an attempt. `restored` is the serial that is live again, or "" if that has failed."""
    health = state.progress.cause
    before = state.progress.before
    if restored:
        serial = f"serial {restored[:16]}"
        target = "that certificate" if serial in health.detail else serial
        health = replace(
            health,
            serial=restored,
            in_use=before.in_use,
            in_use_until=before.in_use_until,
            state="stale" if health.state != "failed" and not rules.is_strict else "failed",
            detail=_join(health.detail, f"rolled back to {target}"),
        )
    health = replace(health, detail=_join(health.detail, errors), is_final=True)
    progress = replace(state.progress, phase="done", cause=DeploymentHealth())
    return _schedule_retry(health, progress, rules, now)


def note_post_hook_errors(state: DeploymentRecord, errors: str) -> DeploymentRecord:
    health = replace(state.health, detail=_join(state.health.detail, errors), is_final=True)
    return DeploymentRecord(health, state.progress)


def reset_retries(state: DeploymentRecord) -> DeploymentRecord:
    return DeploymentRecord(state.health, replace(state.progress, attempts=0, strikes=0))


def may_retry(progress: DeploymentProgress, now: int) -> bool:
    """Return whether to deploy again unasked. Attempts that disturbed nothing may come early."""
    if progress.is_pending:
        return False
    return not progress.strikes or (progress.retry_at is not None and now >= progress.retry_at)


def has_given_up(state: DeploymentRecord) -> bool:
    return state.health.needs_retry and state.progress.strikes >= STRIKES_MAX


def is_paused(state: DeploymentRecord, serial: str, now: int) -> bool:
    """Return whether a caller with its own backoff has to skip the retry of a certificate."""
    progress = state.progress
    return progress.serial == serial and has_given_up(state) and not may_retry(progress, now)


def is_past_deadline(progress: DeploymentProgress, rules: DeploymentRules, now: int) -> bool:
    """Return whether the wait is over. Setting the clock back does not make it endless."""
    return abs(now - progress.reloaded_at) * 1000 >= rules.wait_ms


def _note_working_ports(state: DeploymentRecord, seen: Observation) -> DeploymentRecord:
    if seen.probes is None:
        return state
    failing = {probe.target for probe in seen.probes if not (probe.served or probe.is_partial)}
    progress = replace(state.progress, new_ports=state.progress.new_ports & failing)
    return DeploymentRecord(state.health, progress)


def _omit_unopened_ports(
    progress: DeploymentProgress, seen: Observation
) -> list[outcomes.ProbeResult]:
    """A new port that is still silent says nothing about what the service has loaded."""
    return [p for p in seen.probes or () if p.served_serial or p.target not in progress.new_ports]


def _watch(
    state: DeploymentRecord, seen: Observation, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    progress = state.progress
    is_over = seen.probes is not None and is_past_deadline(progress, rules, now)
    if is_over and seen.is_silent and seen.unit == "running":
        # Someone may have restarted it just now, and that start may take as long as ours.
        is_hung = abs(now - progress.reloaded_at) * 1000 >= 2 * rules.wait_ms
        return _fail(state, seen, rules, now) if is_hung else _check(state, seen, rules, now)
    if is_over or seen.unit == "stopped":
        state = DeploymentRecord(state.health, replace(progress, phase="done"))
    return _check(state, seen, rules, now)


def _fail(
    state: DeploymentRecord, seen: Observation, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    health = _judge(state, seen, rules, now)
    progress = state.progress
    must_roll_back = not health.needs_restart and _must_roll_back(progress, seen, rules)
    if must_roll_back or health.needs_retry:
        progress = replace(progress, strikes=progress.strikes + _count_strikes(health, seen, rules))
    if must_roll_back:
        return DeploymentRecord(state.health, replace(progress, phase="rolling_back", cause=health))
    return _schedule_retry(health, replace(progress, phase="done"), rules, now)


def _must_roll_back(
    progress: DeploymentProgress, seen: Observation, rules: DeploymentRules
) -> bool:
    if not seen.fallback:
        return False
    if seen.failures:
        return True
    if seen.unit in {"stopped", "crashing"}:
        return seen.unit == "crashing" and progress.was_served
    faults = [probe for probe in seen.probes or () if not probe.served and probe.rollback_helps]
    if not faults:
        return False
    has_worked = progress.was_served and any(p.target not in progress.new_ports for p in faults)
    is_broken = has_worked and not rules.is_device
    return rules.is_strict or is_broken or any(p.served_serial == seen.fallback for p in faults)


def _count_strikes(health: DeploymentHealth, seen: Observation, rules: DeploymentRules) -> int:
    """Return all strikes for a futile restart, and one for what may have been a restart."""
    if health.step == "copy":
        return 0
    if seen.failures and seen.unit != "crashing":
        return 1 if rules.restarts else 0
    return STRIKES_MAX if rules.restarts else 1


def _schedule_retry(
    health: DeploymentHealth, progress: DeploymentProgress, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    expiry = health.in_use_until or 0
    retry_at = None
    if health.needs_retry and progress.strikes < STRIKES_MAX:
        longest_ms = rules.backoff_max_ms
        if expiry > now:
            longest_ms = min(longest_ms, max(rules.backoff_min_ms, (expiry - now) * 1000 // 4))
        delay_ms = compute_backoff_ms(progress.attempts - 1, rules.backoff_min_ms, longest_ms)
        retry_at = now + max(1, delay_ms // 1000)
    elif health.needs_retry and health.in_use != progress.serial:
        retry_at = next((expiry - lead for lead in LAST_CHANCES_S if expiry - lead > now), None)
    return DeploymentRecord(health, replace(progress, retry_at=retry_at))


def _check(
    state: DeploymentRecord, seen: Observation, rules: DeploymentRules, now: int
) -> DeploymentRecord:
    """Apply a routine probe of a certificate whose deployment has a result."""
    before = state.health
    if state.is_rolled_back and (probes := _omit_unopened_ports(state.progress, seen)):
        restored = "served" if all(p.served or p.is_partial for p in probes) else "unserved"
        return DeploymentRecord(replace(before, restored=restored), state.progress)
    if seen.probes is None or (before.is_final and (before.has_fault or seen.has_passed)):
        return state
    health = _judge(state, seen, rules, now)
    if seen.is_silent and seen.unit != "crashing":
        if before.has_fault and _silence_is_no_news(before, seen, rules):
            return state
        # Not `stale`, because a retry might start a service that was stopped on purpose.
        health = replace(health, state="installed")
        if rules.is_device:
            health = _build_unconfirmed(state)
    if replace(health, at=before.at) == before:
        return state
    if health.needs_retry == before.needs_retry:
        return DeploymentRecord(health, state.progress)
    if before.is_working and now - before.at >= STABLE_S:
        state = reset_retries(state)
    return _schedule_retry(health, state.progress, rules, now)


def _silence_is_no_news(fault: DeploymentHealth, seen: Observation, rules: DeploymentRules) -> bool:
    if fault.state == "failed":
        return seen.unit != "stopped"  # a service in a crash loop runs now and then
    return rules.is_device or (rules.is_strict and not fault.is_partial)


def _judge(
    state: DeploymentRecord, seen: Observation, rules: DeploymentRules, now: int
) -> DeploymentHealth:
    before = state.health
    progress = state.progress
    probes = seen.probes or ()
    outcome = outcomes.decide_deployment_outcome(seen.failures, probes, may_roll_back=False)
    health = replace(
        _build_unconfirmed(state),
        state=outcome.state,
        detail=_join(outcome.detail),
        step=outcomes.find_failed_step(seen.failures, probes),
        is_final=bool(seen.failures),
        is_partial=outcomes.is_partly_served(_omit_unopened_ports(progress, seen)),
        is_unverified=outcomes.is_unverified(probes),
    )
    if seen.unit == "crashing" and rules.is_watched and health.step != "copy":
        detail = _join(CRASHING, health.detail)
        step = health.step or "probe"
        health = replace(_build_unconfirmed(state), state="failed", detail=detail, step=step)
    elif seen.is_silent and not rules.is_strict:
        health = replace(health, state="installed")
    elif _needs_restart(before, seen):
        detail = _join(health.detail, RESTART_FOR_HOST if rules.is_strict else "")
        health = replace(health, needs_restart=True, detail=detail)
    loads_at_start = progress.is_pending and health.state == "installed"
    if not health.has_fault or health.is_partial or loads_at_start:
        health = replace(health, in_use=progress.serial, in_use_until=progress.not_after)
    return replace(health, at=before.at if health.state == before.state else now)


def _needs_restart(before: DeploymentHealth, seen: Observation) -> bool:
    """Return whether the only fault is that nobody has told the service of its new files."""
    faults = [probe for probe in seen.probes or () if not probe.served]
    earlier = {before.in_use, seen.fallback} - {""}
    is_unchanged = all(
        probe.served_serial in earlier
        and (probe.served_serial != probe.expected_serial or probe.has_previous_chain)
        and not probe.is_partial
        for probe in faults
    )
    return seen.lacks_reload and bool(faults) and is_unchanged


def _build_unconfirmed(state: DeploymentRecord) -> DeploymentHealth:
    """Return the health of a certificate that is neither known to be served nor at fault."""
    before = state.health
    serial = state.progress.serial
    return DeploymentHealth(
        serial, "installed", "", before.at, "", before.in_use, before.in_use_until
    )


def _join(*parts: str) -> str:
    return "; ".join(filter(None, parts))[: outcomes.DETAIL_LENGTH_MAX]
