"""The list of demo steps, their dependencies, and the loop that runs them."""

from collections.abc import Callable

import msgspec

from broker.cli.demo.checks import StepError, sleep_between_polls
from broker.cli.demo.context import DemoContext
from broker.cli.demo.steps import failover
from broker.cli.demo.steps.crash import kill_worker_and_wait_for_restart
from broker.cli.demo.steps.join import join_with_invite, join_with_totp_and_approval
from broker.cli.demo.steps.revocation import revoke_member_and_check_rejected, verify_audit_log
from broker.cli.demo.steps.serve import check_mutual_tls, check_renewal_reloads_service
from broker.cli.demo.steps.start import check_new_ca_constraints_and_keys, start_nodes
from broker.common.clock import boottime_ms


class DemoStep(msgspec.Struct, frozen=True):
    """A demo step: its stable number and name, its prerequisites, and the function to run."""

    number: int
    name: str
    needs: tuple[int, ...]
    run: Callable[[DemoContext], str]


class StepResult(msgspec.Struct, frozen=True):
    """The outcome of one demo step."""

    number: int
    name: str
    passed: bool
    took_s: float
    detail: str


STEPS = (
    DemoStep(1, "start nodes", (), start_nodes),
    DemoStep(2, "create mesh", (1,), check_new_ca_constraints_and_keys),
    DemoStep(3, "node-b joins", (2,), join_with_invite),
    DemoStep(4, "node-c joins", (2,), join_with_totp_and_approval),
    DemoStep(5, "mutual TLS", (3, 4), check_mutual_tls),
    DemoStep(6, "renewal + hook", (3, 4), check_renewal_reloads_service),
    DemoStep(7, "kill a worker", (1,), kill_worker_and_wait_for_restart),
    DemoStep(8, "hot standby", (3,), failover.nominate_and_verify_standby),
    DemoStep(9, "kill the primary", (4, 8), failover.kill_primary_and_wait_for_failover),
    DemoStep(10, "renew at the heir", (5, 9), failover.renew_at_new_primary),
    DemoStep(11, "node-a returns", (9,), failover.restart_old_primary),
    DemoStep(12, "revoke node-c", (4,), revoke_member_and_check_rejected),
    DemoStep(13, "audit", (2,), verify_audit_log),
)


def select_steps(only: frozenset[int]) -> tuple[DemoStep, ...]:
    """Return the requested steps and their prerequisites in order; all if `only` is empty."""
    selected = only or frozenset(step.number for step in STEPS)
    for step in reversed(STEPS):
        if step.number in selected:
            selected |= frozenset(step.needs)
    return tuple(step for step in STEPS if step.number in selected)


def run_steps(ctx: DemoContext) -> list[StepResult]:
    """Run the selected steps, stopping at the first failure."""
    results: list[StepResult] = []
    for step in select_steps(ctx.options.only):
        results.append(_run_step(ctx, step))
        if not results[-1].passed:
            break
        if ctx.options.slow_s:
            sleep_between_polls(ctx.options.slow_s)
    return results


def _run_step(ctx: DemoContext, step: DemoStep) -> StepResult:
    started_ms = boottime_ms()
    try:
        detail = step.run(ctx)
    except StepError as error:
        took_s = (boottime_ms() - started_ms) / 1000
        ctx.display.print_step_failed(step.number, step.name, error, took_s)
        return StepResult(step.number, step.name, passed=False, took_s=took_s, detail=error.reason)
    took_s = (boottime_ms() - started_ms) / 1000
    ctx.display.print_step_passed(step.number, step.name, detail, took_s)
    return StepResult(step.number, step.name, passed=True, took_s=took_s, detail=detail)
