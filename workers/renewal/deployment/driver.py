"""Does what the state machine asks for. A target supplies what differs between certificates."""

from collections.abc import Callable, Sequence
from typing import Protocol

from broker.common.clock import wall_clock_s
from broker.wire.console_api import HookRun
from workers.renewal.deployment import machine
from workers.renewal.deployment.records import DeploymentRecord, DeploymentRules, Observation


class DeploymentTarget(Protocol):
    """The programs that use one newly installed certificate."""

    @property
    def is_reload_skipped(self) -> bool:
        """Whether `reload` has left them alone."""
        ...

    def reload(self) -> Sequence[HookRun]:
        """Have them load the installed files, and return what failed."""
        ...

    def observe(self, failures: Sequence[HookRun]) -> Observation:
        """Look at them after a reload. This may block while they switch."""
        ...

    def roll_back(self, cause: str) -> tuple[str, str]:
        """Restore and reload the previous certificate. Return its serial or "", and any errors."""
        ...

    def finish(self) -> str:
        """Do what follows every attempt, and return any errors. They cause no rollback."""
        ...


def run(
    target: DeploymentTarget,
    state: DeploymentRecord,
    rules: DeploymentRules,
    save: Callable[[DeploymentRecord], None],
    seen: Observation | None = None,
) -> DeploymentRecord:
    """Advance a deployment by one observation, which is made here unless `seen` is given.

    Each phase is saved before its work begins, so that another process can continue it.
    """
    was_pending = state.progress.is_pending
    errors = ""
    if state.progress.phase == "reloading":
        save(state)
        if failures := target.reload():
            seen = target.observe(failures)
        else:
            state = machine.note_reload(state, wall_clock_s(), is_skipped=target.is_reload_skipped)
            save(state)
    if state.progress.phase != "rolling_back":
        state = machine.observe(state, seen or target.observe(()), rules, wall_clock_s())
    if state.progress.phase == "rolling_back":
        save(state)
        restored, errors = target.roll_back(state.progress.cause.detail)
        state = machine.note_rollback(state, restored, errors, rules, wall_clock_s())
    has_ended = was_pending and not state.progress.is_pending
    if has_ended and not errors and (errors := target.finish()):
        state = machine.note_post_hook_errors(state, errors)
    save(state)
    return state
