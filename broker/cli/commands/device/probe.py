"""`certmesh device probe`: have the CA verify which certificate a device serves."""

from collections.abc import Sequence

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.probe_option import probe_option
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common import sentences
from broker.common.clock import wall_clock_s
from broker.common.display import vocabulary
from broker.common.duration import format_age, format_due_in
from broker.common.errors import ConflictError, DeadlineError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Wording
from broker.wire.certificates.guests import (
    PROBE_PROBLEMS,
    ChangeGuestProbes,
    CheckGuestProbes,
    GetGuest,
    GuestProbe,
    GuestView,
)
from broker.wire.hostname import is_dns_name
from broker.wire.monitoring.problems import ProblemCode

CHECK_TIMEOUT_MS = 90_000
"""Enough for eight targets that time out, two at a time."""

guest_probe_option = probe_option(
    "Have the CA verify what this port serves. Repeatable.", is_local=False
)


@click.command(cls=CommandWithGlobalOptions)
@click.argument("label", metavar="DEVICE")
@probe_option("Check this port every hour. Repeatable.", "--add", "add", is_local=False)
@probe_option("Stop checking this port. Repeatable.", "--remove", "remove", is_local=False)
@pass_session
def probe(ctx: CLIContext, *, label: str, add: tuple[str, ...], remove: tuple[str, ...]) -> int:
    """Check which certificate a device serves.

    Expiry warnings then follow the certificate that the device serves, not the newest one issued.
    Exit status of a check without options: 0 if every target is current, 3 if one needs attention,
    4 if none answers.
    """
    api = ctx.create_api_client()
    changed = False
    if add or remove:
        before = api.call(GetGuest(label)).probes if ctx.json else ()
        after = api.call(ChangeGuestProbes(label, add, remove)).probes
        changed = {each.target for each in before} != {each.target for each in after}
    view = (
        api.call(GetGuest(label)) if remove and not add else _run_guest_probes_and_wait(ctx, label)
    )
    if not view.probes and not remove:
        raise ConflictError(
            f"{label} has no probe targets",
            hint=_format_add_command(ctx, label, view.guest.names),
        )
    if ctx.json:
        ctx.screen.print_json("guest-probe", to_json_value(view) | {"changed": changed})
    elif view.probes:
        print_guest_probe_results(ctx, view.probes)
    else:
        ctx.screen.line(f"{label} is no longer probed")
    states = {target.state for target in view.probes}
    if add or remove or states == {"served"}:
        return Exit.OK
    return Exit.UNREACHABLE if states == {"unreachable"} else Exit.ATTENTION


def _run_guest_probes_and_wait(ctx: CLIContext, label: str) -> GuestView:
    api = ctx.create_api_client()
    api.call(CheckGuestProbes(label))

    def fetch_guest_if_probes_finished() -> GuestView | None:
        view = api.call(GetGuest(label))
        return None if any(target.pending for target in view.probes) else view

    timeout_ms = ctx.get_timeout_ms_or_default(CHECK_TIMEOUT_MS)
    if (view := poll_until_result_or_timeout(fetch_guest_if_probes_finished, timeout_ms)) is None:
        raise DeadlineError(
            "the check has not finished yet",
            hint=t"see whether the validator is running: {ctx.format_command('ps')}",
        )
    return view


def print_guest_probe_results(ctx: CLIContext, probes: Sequence[GuestProbe]) -> None:
    now = wall_clock_s()
    ctx.screen.print_table(
        ("TARGET", "STATE", "EXPIRES IN", "CHECKED"),
        [
            (
                target.target,
                vocabulary.format_deployment(target.state),
                format_due_in(target.not_after, now) if target.not_after else "-",
                format_age(target.checked_at, now) if target.checked_at else "-",
            )
            for target in probes
        ],
    )
    for target in probes:
        problem = f"serves {PROBE_PROBLEMS[target.state]}" if target.state in PROBE_PROBLEMS else ""
        if text := "; ".join(filter(None, (problem, target.detail))):
            ctx.screen.print_note(f"{target.target}: {text}")


def add_or_suggest_probes(
    ctx: CLIContext, label: str, targets: tuple[str, ...], names: Sequence[str], served: str
) -> int:
    """Add the `--probe` targets of a command that has already succeeded, or suggest adding one.

    `served` is as in `GuestListEntry`.
    """
    if targets:
        try:
            ctx.create_api_client().call(ChangeGuestProbes(label, targets))
        except MeshError as error:
            ctx.screen.warn(
                ProblemCode.GUEST_PROBE_FAILED,
                sentences.join(
                    "; ", filter(None, (f"--probe failed: {error.detail}", error.marked_hint))
                ),
                label,
            )
            return Exit.ATTENTION
    if ctx.json or not served:
        return Exit.OK
    if served == "unverified" and not targets:
        command: Wording = _format_add_command(ctx, label, names)
        ctx.screen.print_note(t"to have the CA verify what it serves: {command}")
    else:
        command = ctx.format_command(f"device probe {label}")
        ctx.screen.print_note(t"once it is installed, verify it: {command}")
    return Exit.OK


def _format_add_command(ctx: CLIContext, label: str, names: Sequence[str]) -> Wording:
    host = next(filter(is_dns_name, names), "HOST")
    return ctx.format_command(f"device probe {label} --add tcp://{host}:443")
