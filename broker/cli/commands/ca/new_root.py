"""Guide `ca reissue` into a rollover, for a domain or network that the root does not permit."""

from collections.abc import Iterator

import click
from msgspec.structs import replace

from broker.cli.commands.ca import rollover, root_key
from broker.cli.context import CLIContext
from broker.common.errors import ConflictError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Wording
from broker.wire.authority.ca import CAInfoView, ReissueIssuingCertificate
from broker.wire.authority.rollover import GetRollover, RolloverPlan, StartRollover
from broker.wire.monitoring.problems import ProblemCode


def start(
    ctx: CLIContext,
    plan: RolloverPlan,
    ca: CAInfoView,
    wanted: ReissueIssuingCertificate,
    *,
    passphrase_file: str | None,
    kit_file: str | None,
) -> int:
    """Explain, ask, and start the rollover. Only `ca rollover finish` makes the values usable."""
    api = ctx.create_api_client(rollover.START_TIMEOUT_MS)
    has_options = _has_other_changes(wanted, ca)
    if plan.is_started and has_options:
        raise ConflictError(
            "the rollover has already been started, so the other options cannot be applied now",
            hint=t"repeat the command when it is over: {Command('certmesh ca rollover status')}",
        )
    if plan.is_started:
        ctx.screen.print_note("the rollover has already been started; nothing was changed")
        rollover.print_with_checklist(ctx, api.call(GetRollover()), changed=False)
        return Exit.WAITING
    if kit_file == passphrase_file == "-":
        raise click.UsageError("--kit-file and --passphrase-file cannot both read stdin")
    _explain(ctx, plan, ca)
    ctx.confirm("Start a rollover to a new root?")
    passphrase = root_key.read_passphrase(ctx, passphrase_file).encode()
    needs_kit = kit_file or not root_key.opens_with_passphrase(ctx)
    kit = root_key.read_kit(ctx, kit_file) if needs_kit else ""
    if plan.inside_root or has_options:
        # What the current root can do must come first, because a rollover blocks a reissue.
        networks = tuple(value for value in plan.inside_root if "/" in value)
        domains = tuple(value for value in plan.inside_root if value not in networks)
        secret = b"" if kit else passphrase
        api.call(replace(wanted, passphrase=secret, kit=kit, domains=domains, networks=networks))
        ctx.screen.print_note("applied the changes that need no new root")
    request = StartRollover(passphrase, names=wanted.domains, networks=wanted.networks, kit=kit)
    rollover.print_with_checklist(ctx, api.call(request), changed=True)
    return Exit.WAITING


def _has_other_changes(wanted: ReissueIssuingCertificate, ca: CAInfoView) -> bool:
    return (
        wanted.narrow
        or wanted.critical not in {None, ca.critical_constraints}
        or (wanted.crl_url is not None and wanted.crl_url.rstrip("/") != ca.crl_url)
    )


def _explain(ctx: CLIContext, plan: RolloverPlan, ca: CAInfoView) -> None:
    values = ", ".join(plan.outside_root)
    ctx.screen.print_note(f"The root does not permit {values}, so this takes a new root.")
    for need in _iter_needs(plan, ca, values):
        ctx.screen.print_note(t"  {need}")
    ctx.screen.print_note("The current CA keeps signing until you finish the rollover yourself.")
    has_network = any("/" in value for value in plan.outside_root)
    ctx.screen.warn(
        ProblemCode.CA_MIXED_NAMES,
        f"a device with only the current root refuses a whole certificate that also has a name in "
        f"{values}, so give new names their own certificates"
        + ("; a host's own certificate gets such an address automatically" if has_network else ""),
    )
    if plan.cut_off:
        ctx.screen.warn(ProblemCode.CA_EARLIER_ROOT, plan.marked_cut_off)
    ctx.screen.warn(
        ProblemCode.CA_SECOND_ROLLOVER,
        "one more rollover after this cuts off every device that has only the current root, so "
        "add all your domains and networks now",
    )


def _iter_needs(plan: RolloverPlan, ca: CAInfoView, values: str) -> Iterator[Wording]:
    yield f"Each browser, phone or other client that will use {values} needs the new root."
    if plan.cut_off:
        yield "So does every client that has only the root from before your last rollover."
    if plan.all_clients_accept:
        yield "Clients that have the current root can keep it for your present names."
    else:
        yield "So do all Go and GnuTLS clients. Others can keep the current root for present names."
    yield "Hosts and their services get the new root and new certificates automatically."
    yield "Each device or person with a certificate from this CA needs a new one afterward."
    if plan.uses_ssh:
        yield "Each host that uses SSH certificates needs `ssh enable` again."
    if ca.outside_root:
        yield f"Clients of {ca.outside_root} may need `ca install` again."
