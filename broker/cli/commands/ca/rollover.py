"""`certmesh ca rollover`: replace the CA, with a period in which both roots are trusted.

Exit statuses: 3 if a node blocks the next step, 7 for a wrong passphrase, 8 if --wait times out,
and 9 if the step is not possible in the current phase.
"""

from collections.abc import Iterator
from contextlib import suppress

import click

from broker.cli.commands.ca import root_key
from broker.cli.context import CLIContext
from broker.cli.node.ca_options import choose_root_kind, prompt_for_own_domains
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.prompt import ask_secret, read_secret_from_file_or_stdin
from broker.common.display.formatting import format_date, group_digits
from broker.common.duration import Duration
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import abbreviate_list
from broker.wire.authority.rollover import (
    AbortRollover,
    FinishRollover,
    GetRollover,
    RolloverView,
    StartRollover,
)
from broker.wire.monitoring.problems import ProblemCode

START_TIMEOUT_MS = 90_000
"""Longer than the admin API's own timeout, because key derivation is slow on small boards."""
STEP_TIMEOUT_MS = 40_000
MAX_HOSTS_SHOWN = 20

PHASE_DESCRIPTIONS = {
    "none": "no rollover is in progress",
    "trusting": "the new root is being distributed; the current CA still issues certificates",
    "switched": "the new CA issues certificates; hosts still trust the old root",
}


@click.group(cls=CommandGroup)
def rollover() -> None:
    """Replace the CA without downtime.

    Hosts trust the new root before it is used, and the old root until it is no longer needed.
    """


@rollover.command()
@click.option(
    "--passphrase-file", metavar="PATH|-", help="Read the passphrase from a file or stdin."
)
@click.option(
    "--domain",
    "--name",
    "names",
    multiple=True,
    help="Permit this domain in addition to those in the policy.",
)
@click.option(
    "--network",
    "networks",
    multiple=True,
    help="Permit this network in addition to those in the policy.",
)
@click.option(
    "--limit-root",
    is_flag=True,
    help="Limit the new root to private domains and networks, and those in the policy.",
)
@click.option(
    "--constrain-root",
    is_flag=True,
    help="Limit the new root to only the domains and networks in the policy.",
)
@click.option(
    "--unlimited-root",
    "--no-constrain-root",
    is_flag=True,
    help="Let the new root vouch for any name and purpose.",
)
@root_key.kit_option
@click.option("--without-kit", is_flag=True, help="Proceed even if the old root cannot cross-sign.")
@pass_session
def start(
    ctx: CLIContext,
    /,
    *,
    passphrase_file: str | None,
    kit_file: str | None,
    without_kit: bool,
    names: tuple[str, ...],
    networks: tuple[str, ...],
    **root_flags: bool,
) -> int:
    """Create the new CA and distribute its root certificate.

    The current CA keeps issuing certificates until `ca rollover finish`. That also adds any
    --domain and --network to the policy. If those are all you want, use `ca reissue`, which starts
    a rollover only if it must.

    The new root is limited like the current one, unless an option says otherwise.

    The old root cross-signs the new one. Where the passphrase does not open the root key (see
    `ca show`), that also needs the recovery kit.
    """
    if kit_file and without_kit:
        raise click.UsageError("--kit-file and --without-kit cannot be used together")
    root_kind = choose_root_kind(root_flags)
    if root_kind in {"private", "policy"} and not names:
        names = prompt_for_own_domains(ctx)
    secret = (
        read_secret_from_file_or_stdin(passphrase_file)
        if passphrase_file
        else ask_secret(ctx, "CA passphrase", "--passphrase-file")
    )
    kit = root_key.read_kit(ctx, kit_file) if kit_file else ""
    api = ctx.create_api_client(START_TIMEOUT_MS)
    may_prompt = not (kit_file or without_kit or passphrase_file)
    if may_prompt and root_key.needs_kit(ctx) and api.call(GetRollover()).phase == "none":
        # The kit is optional, because a rollover is also the way out for an owner who has lost it.
        ctx.screen.print_note("cross-signing needs the recovery kit; --without-kit skips it")
        kit = root_key.read_kit(ctx, None)
    request = StartRollover(
        secret.encode(),
        names=names,
        networks=networks,
        root_kind=root_kind,
        kit=kit,
        without_kit=without_kit,
    )
    can_cross_sign = True
    with suppress(MeshError):  # the request reports a node that does not answer
        can_cross_sign = bool(kit) or root_key.opens_with_passphrase(ctx)
    # A pending CA may lack what the options ask for, so "already started" is an error.
    has_options = names or networks or kit or root_kind
    started = api.call(request) if has_options else ctx.unless_done(lambda: api.call(request))
    if started and not can_cross_sign:
        ctx.screen.warn(
            ProblemCode.CA_NOT_CROSS_SIGNED,
            t"the new root is not cross-signed, so clients that trust only the old root will "
            t"reject services after `finish`; to start over with --kit-file, or where the root "
            t"key is: {Command('certmesh ca rollover abort')}",
        )
    print_with_checklist(ctx, started or api.call(GetRollover()), changed=bool(started))
    return Exit.OK


@rollover.command()
@click.option(
    "--wait",
    type=DURATION,
    help="Wait this long for blocking hosts or, after `finish`, for the old CA to be retired.",
)
@pass_session
def status(ctx: CLIContext, *, wait: Duration | None) -> int:
    """Show rollover progress and which hosts block it.

    Exits with status 3 if a host blocks the next step, or 8 if --wait times out.
    """
    api = ctx.create_api_client(STEP_TIMEOUT_MS)

    def is_complete() -> bool | None:
        view = api.call(GetRollover())
        return None if _is_rollover_blocked(view) or view.phase == "switched" else True

    timed_out = wait is not None and not poll_until_result_or_timeout(is_complete, wait.ms)
    view = api.call(GetRollover())
    _print_rollover_status(ctx, view)
    if timed_out:
        return Exit.WAITING
    return Exit.ATTENTION if _is_rollover_blocked(view) else Exit.OK


def _is_rollover_blocked(view: RolloverView) -> bool:
    return bool(view.lacking or view.standbys_lacking or view.ssh_away)


@rollover.command()
@click.option("--dry-run", is_flag=True, help="Show what would happen without changing anything.")
@click.option(
    "--force", is_flag=True, help="Do not wait for offline SSH hosts; new certificates fail there."
)
@pass_session
def finish(ctx: CLIContext, *, dry_run: bool, force: bool) -> int:
    """Start issuing certificates from the new CA.

    All hosts renew. The old root is removed once no host needs it.
    """
    api = ctx.create_api_client(STEP_TIMEOUT_MS)
    if not dry_run:
        if (
            ctx.is_interactive
            and not ctx.yes
            and (cut_off := api.call(GetRollover()).marked_cut_off)
        ):
            ctx.screen.print_note(cut_off)
        ctx.confirm(
            "Switch to the new CA? All hosts will renew now, and unused invites will be revoked."
        )
    result = ctx.unless_done(lambda: api.call(FinishRollover(dry_run=dry_run, force=force)))
    _print_rollover_status(ctx, result or api.call(GetRollover()), changed=bool(result))
    if result is None:
        return Exit.OK
    if dry_run:
        advice: Wording = "copy a new one to a safe place afterward"
    elif ctx.settings.backup.every.ms:
        advice = "the CA hosts are creating new backups; copy one to a safe place"
    else:
        advice = Sentence(t"create a new one: {Command('certmesh backup create')}")
    ctx.screen.print_note(
        t"earlier backups restore the old CA, which will no longer be trusted; {advice}"
    )
    return Exit.OK


@rollover.command()
@pass_session
def abort(ctx: CLIContext) -> int:
    """Cancel the rollover and destroy the new CA's keys.

    This is possible only before `ca rollover finish`.
    """
    ctx.confirm("Cancel the rollover and destroy the new CA's keys?")
    api = ctx.create_api_client(STEP_TIMEOUT_MS)
    result = ctx.unless_done(lambda: api.call(AbortRollover()))
    if result and not ctx.json:
        ctx.screen.print_note(
            "remove the canceled CA wherever you have installed it: its root from browsers and "
            "other clients, and its SSH keys from machines without a node"
        )
    return _print_rollover_status(ctx, result or api.call(GetRollover()), changed=bool(result))


def print_with_checklist(ctx: CLIContext, view: RolloverView, *, changed: bool) -> None:
    """Print a rollover that has been started, and the steps that are left to the operator."""
    _print_rollover_status(ctx, view, changed=changed)
    if not ctx.json:
        ctx.screen.line()
        for number, step in enumerate(_iter_steps(view), start=1):
            ctx.screen.print_wrapped(f"{number}. ", step)
        ctx.screen.line(t"To cancel before you switch: {Command('certmesh ca rollover abort')}")


def _iter_steps(view: RolloverView) -> Iterator[Wording]:
    export = Command("certmesh ca export --next -o next.pem")
    yield Sentence(t"Give the new root to the clients that need it, as stated above: {export}")
    if view.ssh:
        enable = Command("sudo certmesh ssh enable", on="each host with SSH enabled")
        yield Sentence(t"Have SSH trust the new CA: {enable}")
    yield Sentence(t"Wait for the hosts: {Command('certmesh ca rollover status --wait 5m')}")
    yield Sentence(t"Switch to the new CA: {Command('certmesh ca rollover finish')}")
    yield Sentence(
        t"Renew the certificates that this lists: {Command('certmesh ca rollover status')}"
    )
    yield "Copy a new backup to a safe place, and create open invites again."


def _print_rollover_status(ctx: CLIContext, view: RolloverView, *, changed: bool = False) -> int:
    if ctx.json:
        ctx.screen.print_json("ca-rollover", to_json_value(view) | {"changed": changed})
    else:
        ctx.screen.print_label_value_pairs(_build_rollover_summary_rows(view))
    return Exit.OK


def _build_rollover_summary_rows(view: RolloverView) -> list[tuple[str, Wording]]:
    rows: list[tuple[str, Wording]] = [
        ("phase", f"{view.phase}: {PHASE_DESCRIPTIONS[view.phase]}"),
        ("sha256", group_digits(view.pin)),
    ]
    if view.phase == "none":
        return rows
    if view.phase == "trusting":
        rows.append(("next", group_digits(view.next_pin)))
    if view.started_at is not None:
        rows.append(("started", format_date(view.started_at)))
    if view.additions:
        when = " (usable after `finish`)" if view.phase == "trusting" else ""
        rows.append(("adds", abbreviate_list(view.additions, MAX_HOSTS_SHOWN) + when))
    progress = "trust the new root" if view.phase == "trusting" else "have switched to the new CA"
    rows.append(("hosts", f"{view.trusting} of {view.members} {progress}"))
    for label, hosts in (
        ("waiting for", view.lacking),
        ("offline", view.away),
        ("SSH offline", view.ssh_away),
        ("standbys", view.standbys_lacking),
    ):
        if hosts:
            rows.append((label, abbreviate_list(hosts, MAX_HOSTS_SHOWN)))
    if view.outside:
        rows.append(("elsewhere", view.marked_outside))
    if view.cut_off:
        rows.append(("warning", view.marked_cut_off))
    if view.ssh:
        rows.append(("SSH", view.marked_ssh))
    return [*rows, ("", view.marked_detail)] if view.detail else rows
