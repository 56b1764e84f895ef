"""The records that the deployment state machine reads and returns. Times are Unix seconds."""

from collections.abc import Sequence
from typing import Literal

import msgspec

from broker.wire.certificates.deployments import DeploymentStep
from broker.wire.console_api import HookRun
from broker.wire.ids import Count, Hex, ServedState, Text, UnixSeconds
from workers.renewal.outcomes import HookEvent, ProbeResult

Phase = Literal["reloading", "waiting", "watching", "rolling_back", "done"]


class DeploymentHealth(msgspec.Struct, frozen=True):
    """What was last observed.

    Attributes:
        serial: The certificate that was live then, or "" before the first observation.
        at: When `state` last changed.
        step: The step that failed, if any.
        in_use: The certificate that the service last loaded. It is older than the live one if the
            deployment failed and could not be rolled back.
        is_final: A hook failed or the deployment was rolled back, which no passing probe undoes.
        is_partial: The service has loaded the certificate, but some clients get another.
        is_unverified: The ports show no fault, and `detail` says what they could not confirm.
        restored: What the ports have done with the certificate that a rollback restored.
        needs_restart: The ports still serve `in_use`, and nothing asks the service to load another.
    """

    serial: Hex = ""
    state: ServedState = "unknown"
    detail: Text = ""
    at: int = 0
    step: DeploymentStep = ""
    in_use: Hex = ""
    in_use_until: UnixSeconds | None = None
    is_final: bool = False
    is_partial: bool = False
    is_unverified: bool = False
    restored: Literal["unknown", "served", "unserved"] = "unknown"
    needs_restart: bool = False

    @property
    def is_working(self) -> bool:
        """Whether the ports answered, and showed no fault."""
        return self.state == "served" or self.is_unverified

    @property
    def has_fault(self) -> bool:
        return bool(self.step) or self.state in {"failed", "stale"}

    @property
    def needs_retry(self) -> bool:
        """Whether deploying again may help. It does not help a service that is merely down."""
        if self.state == "failed":
            return self.is_final
        return self.state == "stale" and not self.is_partial


class DeploymentProgress(msgspec.Struct, frozen=True):
    """How far the deployment of the certificate `serial` has come.

    Attributes:
        previous: The version to roll back to, or "".
        before: The health before the deployment, which names the certificate then in use.
        was_served: The ports worked before the deployment.
        reloaded_at: When the ports' time to switch began.
        cause: The failure that is being rolled back.
        attempts: How often the certificate was deployed. The backoff grows with it.
        strikes: How much those attempts have disturbed the service in vain.
        retry_at: When to deploy it again, or None for not at all.
        ports: The probe targets.
        new_ports: Those that have not worked since they were added, and so cannot be broken.
    """

    phase: Phase = "done"
    serial: Hex = ""
    not_after: UnixSeconds | None = None
    event: HookEvent = "renewed"
    previous: str = ""
    before: DeploymentHealth = DeploymentHealth()
    was_served: bool = False
    reloaded_at: int = 0
    cause: DeploymentHealth = DeploymentHealth()
    attempts: Count = 0
    strikes: Count = 0
    retry_at: int | None = None
    ports: frozenset[str] = frozenset()
    new_ports: frozenset[str] = frozenset()

    @property
    def is_pending(self) -> bool:
        """Whether the attempt has no result yet."""
        return self.phase not in {"watching", "done"}


class DeploymentRecord(msgspec.Struct, frozen=True):
    """All that is known about one deployment."""

    health: DeploymentHealth = DeploymentHealth()
    progress: DeploymentProgress = DeploymentProgress()

    @property
    def is_rolled_back(self) -> bool:
        return self.progress.phase == "done" and self.health.serial != self.progress.serial


class Observation(msgspec.Struct, frozen=True):
    """One look at a service.

    Attributes:
        failures: What failed during the reload.
        probes: One result for each port, or None if they were not probed.
        is_last: There is no point in waiting longer for the ports to switch.
        fallback: The serial that a rollback would restore, or "" if none may be restored.
        lacks_reload: No command, unit or container is asked to load the files.
    """

    failures: Sequence[HookRun] = ()
    probes: Sequence[ProbeResult] | None = None
    unit: Literal["running", "stopped", "crashing", "unknown"] = "unknown"
    is_last: bool = False
    fallback: str = ""
    lacks_reload: bool = False

    @property
    def has_passed(self) -> bool:
        return self.probes is not None and all(probe.served for probe in self.probes)

    @property
    def is_silent(self) -> bool:
        """Whether some port does not respond, and the others have no fault."""
        faults = [probe for probe in self.probes or () if not probe.served]
        return bool(faults) and not any(probe.served_serial for probe in faults)


class DeploymentRules(msgspec.Struct, frozen=True):
    """What differs between deployments. The defaults are for the host and SSH certificates.

    Attributes:
        is_strict: A port need not have worked to cause a rollback, and the state is then `failed`.
            Otherwise a service that was stopped or is not configured yet keeps the new certificate.
        is_device: The ports are on another machine, which may just be switched off.
        is_watched: It has ports, and a unit or container that tells a crash from a stop.
        restarts: Each reload is known to be a restart.
        wait_ms: How long the ports may take to serve a new certificate.
        is_slow: That is too long to block the worker, so later iterations probe them.
        interval_ms: The time between routine probes, or 0 for the default.
    """

    is_strict: bool = True
    is_device: bool = False
    is_watched: bool = False
    restarts: bool = False
    wait_ms: int = 10_000
    is_slow: bool = False
    interval_ms: int = 0
    backoff_min_ms: int = 30_000
    backoff_max_ms: int = 3_600_000
