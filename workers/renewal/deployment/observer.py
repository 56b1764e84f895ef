"""Looks at a certificate's ports and unit when that is due. The machine judges what it sees."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.messages import Activity
from workers.renewal.client_paths import ClientPaths
from workers.renewal.deployment import machine, probe_policy
from workers.renewal.deployment.records import DeploymentRecord, DeploymentRules, Observation
from workers.renewal.hookset import HookSet
from workers.renewal.outcomes import ProbeResult
from workers.renewal.probe import WAIT_MS, TLSPortProber
from workers.shared.certificates.versions import LiveCertificate

SLOW_CHECK_MS = 2_000
"""A port check that takes this long has probably run into a timeout."""


class _Check(NamedTuple):
    """One probe of each port. One that is silent has until `grace_ms` to come back."""

    serial: str
    probes: Sequence[ProbeResult]
    grace_ms: int
    ended_ms: int


class DeploymentObserver(msgspec.Struct):
    """Probes the `paths` of one certificate."""

    hooks: HookSet
    prober: TLSPortProber
    rules: DeploymentRules
    paths: Sequence[ClientPaths]
    was_check_slow: bool = False
    _check_ahead: _Check | None = None
    _checked_ms: int | None = None
    _inspected_ms: int = 0
    _grace_ms: int | None = None
    _expects_running: bool = True

    @property
    def awaits_restart(self) -> bool:
        """Whether a port has just gone silent, so that it should be checked again soon."""
        return self._grace_ms is not None

    def observe_after_reload(self, live: LiveCertificate) -> Observation:
        """Wait for the ports of a fast deployment, and probe those of a slow one once."""
        probes = self._probe(live, wait=not self.rules.is_slow, force=True)
        self._checked_ms = self._inspected_ms = boottime_ms()
        self._grace_ms = self._check_ahead = None
        is_last = not self.rules.is_slow or self.hooks.is_reload_skipped
        return Observation((), probes, self._inspect_if_silent(probes), is_last)

    def is_served(self, live: LiveCertificate) -> bool:
        """Probe once, and return whether there are ports and all have the certificate."""
        probes = self._probe(live, wait=False, force=True)
        return bool(probes) and all(probe.served and not probe.is_unverified for probe in probes)

    def is_due(self, state: DeploymentRecord) -> bool:
        if self._get_interval_ms(state) is None:
            self._grace_ms = None
            return False
        return self._is_probe_due(state) or self._is_inspection_due(state)

    def plan_probes_ahead(
        self, live: LiveCertificate, state: DeploymentRecord
    ) -> Callable[[], None] | None:
        """Return the probes of the next `observe`, for `probe.run_together`."""
        grace_ms = self._grace_ms or self.prober.start_deadline_ms()

        def run() -> None:
            self._check_ahead = self._check(live, grace_ms, force=self._is_at_deadline(state))

        return run if self._is_probe_due(state) else None

    def observe(
        self, live: LiveCertificate, state: DeploymentRecord, *, wait: bool
    ) -> Observation | None:
        """Make the observation that is due. Return None if there is nothing to judge yet.

        A port that has just gone silent may only be restarting. A later call decides, so that the
        other certificates are not held up, unless `wait` is set.
        """
        unit = self._inspect() if self._is_inspection_due(state) else None
        check = self._check_if_due(live, state, unit)
        if unit is not None:
            self._expects_running = unit == "running"
        if check is None:
            return None
        probes = check.probes
        was_silent = self.awaits_restart
        self._grace_ms = None
        if self._may_be_restarting(state, probes):
            if wait:
                probes = self._probe(live, wait=True, force=True)
            elif check.ended_ms < check.grace_ms:
                if unit is None and not was_silent:
                    unit = self._inspect()
                if unit != "crashing":
                    self._grace_ms = check.grace_ms
                    return None
        return self._build_observation(state, probes, unit)

    def _check_if_due(
        self, live: LiveCertificate, state: DeploymentRecord, unit: Activity | None
    ) -> _Check | None:
        """Use the check that was made ahead, or make one. A unit that is down forces a new one."""
        grace_ms = self._grace_ms or self.prober.start_deadline_ms()
        check = self._take_check_ahead(live)
        if unit in {"stopped", "crashing"}:
            check = self._check(live, grace_ms, force=True)
        elif check is None and self._is_probe_due(state):
            check = self._check(live, grace_ms, force=self._is_at_deadline(state))
        return check

    def _build_observation(
        self, state: DeploymentRecord, probes: Sequence[ProbeResult], unit: Activity | None
    ) -> Observation:
        """Add the unit's activity where it matters. `unit` is None if it was not inspected yet."""
        if all(probe.served for probe in probes):
            # A service in a crash loop answers now and then, which is no recovery.
            is_current = state.progress.phase == "done" and not state.is_rolled_back
            has_crashed = is_current and state.health.state == "failed"
            return Observation(probes=probes, unit=self._inspect() if has_crashed else "unknown")
        if unit is None and state.progress.is_pending and not self._is_at_deadline(state):
            return Observation(probes=probes)
        return Observation(probes=probes, unit=unit or self._inspect_if_silent(probes))

    def _may_be_restarting(self, state: DeploymentRecord, probes: Sequence[ProbeResult]) -> bool:
        if all(probe.served_serial for probe in probes):
            return False
        return state.health.is_working and not (state.progress.is_pending or self.rules.is_device)

    def _get_interval_ms(self, state: DeploymentRecord) -> int | None:
        if not self.paths and not state.progress.is_pending:
            return None
        return probe_policy.get_check_interval_ms(state, self.rules, wall_clock_s(), boottime_ms())

    def _is_probe_due(self, state: DeploymentRecord) -> bool:
        if self._checked_ms is None or self._check_ahead is not None:
            return True
        if self.awaits_restart or self._is_at_deadline(state):
            return True
        interval_ms = self._get_interval_ms(state) or 0
        if self.was_check_slow and not state.progress.is_pending:  # timeouts hold up the others
            interval_ms = max(interval_ms, probe_policy.CHECK_INTERVAL_MS)
        return boottime_ms() >= probe_policy.get_next_check_ms(self._checked_ms, interval_ms)

    def _is_inspection_due(self, state: DeploymentRecord) -> bool:
        if not self.rules.is_watched:
            return False
        if state.progress.phase == "done":
            return state.health.is_working and self._may_have_stopped_unseen()
        return boottime_ms() >= self._inspected_ms + probe_policy.UNIT_INTERVAL_MS

    def _may_have_stopped_unseen(self) -> bool:
        next_ms = probe_policy.get_next_check_ms(self._inspected_ms, probe_policy.CHECK_INTERVAL_MS)
        if not self._expects_running or boottime_ms() < next_ms or self.hooks.is_process_alive():
            return False
        return any(paths.would_miss_a_stop for paths in self.paths)

    def _is_at_deadline(self, state: DeploymentRecord) -> bool:
        is_open = state.progress.phase != "done"
        return is_open and machine.is_past_deadline(state.progress, self.rules, wall_clock_s())

    def _take_check_ahead(self, live: LiveCertificate) -> _Check | None:
        check = self._check_ahead
        self._check_ahead = None
        if check is None or check.serial != live.serial:
            return None
        return check if boottime_ms() - check.ended_ms <= WAIT_MS else None

    def _check(self, live: LiveCertificate, grace_ms: int, *, force: bool) -> _Check | None:
        """Probe each port once. Return None if their budgets have deferred all of them."""
        started_ms = self._checked_ms = boottime_ms()
        force = force or self.awaits_restart
        if not force and self.paths and all(paths.get_delay_ms() for paths in self.paths):
            return None
        probes = self._probe(live, wait=False, force=force)
        self._expects_running = True
        self.was_check_slow = boottime_ms() - started_ms >= SLOW_CHECK_MS
        return _Check(live.serial, probes, grace_ms, boottime_ms())

    def _probe(self, live: LiveCertificate, *, wait: bool, force: bool) -> Sequence[ProbeResult]:
        until_ms = self.prober.start_deadline_ms() if wait else boottime_ms()
        return [
            one.probe(live.serial, live.sans, until_ms if force else None) for one in self.paths
        ]

    def _inspect_if_silent(self, probes: Sequence[ProbeResult]) -> Activity:
        return "unknown" if all(probe.served_serial for probe in probes) else self._inspect()

    def _inspect(self) -> Activity:
        self._inspected_ms = boottime_ms()
        return self.hooks.observe()
