"""The steps of every deployment: reload, probe, roll back on failure, and describe the result.

The host certificate, service certificates and the SSH host certificate all go through these
functions once their files are installed. A `Target` supplies what differs between them.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from broker.wire.console_api import HookRun
from broker.wire.deployments import DeploymentStep
from broker.wire.ids import ServedState
from workers.renewal import logic
from workers.renewal.probe_policy import ProbePolicy


class Target(Protocol):
    """The programs that use one newly installed certificate."""

    def reload(self) -> Sequence[HookRun]:
        """Have them load the installed files, and return what failed."""
        ...

    def probe(self, *, wait: bool) -> Sequence[logic.ProbeResult]:
        """Return what their ports serve. With `wait`, give them time to switch."""
        ...

    def roll_back(self, failures: Sequence[HookRun]) -> tuple[str, str]:
        """Restore and reload the previous certificate. Return its serial or "", and any errors."""
        ...

    def finish(self) -> str:
        """Do what follows every attempt, and return any errors. They cause no rollback."""
        ...


class Observation(NamedTuple):
    """What failed during the reload, and what the ports served afterward."""

    failures: Sequence[HookRun]
    probes: Sequence[logic.ProbeResult]


class Result(NamedTuple):
    """How a deployment ended.

    Attributes:
        step: The step that failed, if any.
        is_final: A hook failed or the deployment was rolled back, which no later probe changes.
        is_mismatch: A port serves another certificate.
    """

    state: ServedState
    detail: str
    step: DeploymentStep
    is_final: bool
    is_mismatch: bool


def activate(target: Target, *, wait: bool = True) -> Observation:
    """Reload the target, and probe it unless that failed."""
    failures = target.reload()
    return Observation(failures, () if failures else target.probe(wait=wait))


def conclude(
    target: Target, seen: Observation, policy: ProbePolicy, previous: str, *, was_served: bool
) -> Result:
    """Judge what was seen, and roll back if that calls for it.

    `previous` is the serial to roll back to, or "" if there is none that may be restored.
    """
    outcome = policy.decide_outcome(seen.failures, seen.probes, previous, was_served=was_served)
    restored, errors = target.roll_back(seen.failures) if outcome.roll_back else ("", "")
    errors = errors or target.finish()
    return Result(
        "failed" if restored and policy.is_strict else outcome.state,
        logic.format_deployment_status_message(outcome, restored, errors),
        logic.find_failed_step(seen.failures, seen.probes),
        is_final=bool(restored or errors or seen.failures),
        is_mismatch=outcome.state == "stale",
    )
