"""`person revoke`: show the plan to end a person's access, and confirm it."""

import shlex
from contextlib import suppress
from typing import Any

import click
from msgspec.structs import replace

from broker.cli.api.client import APIClient
from broker.cli.commands.access import lacks_owner
from broker.cli.commands.ssh import revoke as ssh_revoke
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.revocation import enforcement, site_states
from broker.cli.revocation import options as revoking
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.prompt import ask_yes_no
from broker.common.display import revocation_report
from broker.common.display.revocation_report import format_access
from broker.common.duration import Duration
from broker.common.errors import (
    ConflictError,
    MeshError,
)
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people.access import AccessKind, ListOwners
from broker.wire.people.end_access import NAMES_MAX, EndAccess, EndAccessAnswer

_VERIFIERS: tuple[enforcement.Verifier, ...] = ("ssh", "proxies", "key_holders")
"""Every run asks all of these, because an earlier command may have ended part of the access."""
_AFFECTED: dict[AccessKind | None, tuple[enforcement.Verifier, ...]] = {
    AccessKind.DEVICE: ("proxies",),
    AccessKind.SSH_USER: ("ssh",),
    AccessKind.TOKEN: ("key_holders",),
    AccessKind.SIGN_IN: ("ssh", "proxies"),
    AccessKind.HOST: ("nodes", "proxies"),
    AccessKind.SERVICE: ("proxies",),
}


@click.command(cls=CommandWithGlobalOptions)
@click.argument("person")
@click.option("--also", multiple=True, metavar="NAME", help="End this name too. Repeatable.")
@click.option("--keep", multiple=True, metavar="NAME", help="Spare this match. Repeatable.")
@click.option("--dry-run", is_flag=True, help="Show what would end.")
@ssh_revoke.REASON_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    person: str,
    also: tuple[str, ...],
    keep: tuple[str, ...],
    dry_run: bool,
    reason: str,
    wait: Duration,
) -> int:
    """End all of a person's access.

    This takes them off every site, blocks their sign-in, and revokes their SSH keys, devices,
    dashboard access and API tokens. It ends what PERSON owns, and what is named exactly PERSON or
    an --also NAME. It asks about each similar name without an owner, such as phone-alice, but with
    --yes only lists it. A host ends, with its services, only if PERSON owns it.

    Exits with status 3 if access may remain or nothing matches, and otherwise with 8 if an online
    host does not enforce this yet.
    """
    if not person:  # not a usage error, which would change the released exit status
        raise ConflictError(
            "PERSON is empty; nothing was revoked",
            hint=t"give a name or an email address from: {Command('certmesh person list')}",
        )
    if max(len(also), len(keep)) > NAMES_MAX:
        raise click.UsageError(f"give --also and --keep at most {NAMES_MAX} times each")
    api = ctx.create_api_client()
    request = EndAccess(person, also, keep, reason=reason)
    plan = api.call(replace(request, dry_run=True))
    if unknown := set(keep) - {one.name for one in plan.kept}:
        raise click.UsageError(f"--keep {min(unknown)} matches no access of {person}")
    _note_consequences(ctx, plan)
    request = replace(request, confirmed=tuple(one.key for one in plan.access))
    if plan.similar and ctx.is_interactive and not (ctx.yes or dry_run):
        request = replace(request, confirmed=_ask_about_similar(ctx, plan))
        plan = api.call(replace(request, dry_run=True))
    if not ctx.json and (dry_run or not ctx.yes):
        _print_plan(ctx, plan)
    for problem in revocation_report.iter_plan_warnings(plan, ctx.format_command):
        ctx.screen.warn(problem.code, problem.marked_text, problem.subject)
    _warn_of_suggested(ctx, plan)
    payload = {"person": person, "access": list(map(to_json_value, plan.access)), "changed": False}
    payload |= {"sites": list(plan.sites)} | site_states.to_json({})
    status: int = Exit.ATTENTION if plan.needs_attention else Exit.OK
    if not dry_run:
        if plan.access or plan.unrecorded or plan.sites:
            ctx.confirm(f"End this access of {person}?", "nothing was revoked")
        answer = api.call(request)
        report, status = _report(ctx, request, answer, wait)
        payload |= report | {"changed": answer.changed, "sites": list(answer.sites)}
    enforcement.note_lost_certificates(ctx, plan.gap.restored_at)
    if ctx.json:
        ctx.screen.print_json("person-revoke", payload)
    else:
        _note_unowned_access(ctx, api, plan)
    return status


def _note_consequences(ctx: CLIContext, plan: EndAccessAnswer) -> None:
    found = (*plan.access, *plan.similar)
    if any(one.kind is AccessKind.SSH_USER for one in found):
        ctx.screen.print_note(
            "a revoked SSH key is refused for good, even in authorized_keys, but only by hosts "
            "that accept certificate logins"
        )
    for one in () if ctx.json else found:
        if one.kind is AccessKind.DEVICE and enforcement.may_have_dashboard_grant(ctx, one.name):
            ctx.screen.print_note(f"revoking the device {one.name} also ends its dashboard access")


def _warn_of_suggested(ctx: CLIContext, plan: EndAccessAnswer) -> None:
    for person in plan.suggested:
        command = ctx.format_command(f"person revoke {shlex.quote(person)}")
        text = f"no person has exactly this name; if you mean {person}, end their access: "
        ctx.screen.warn(ProblemCode.ACCESS_REMAINS, text + command, person)


def _ask_about_similar(ctx: CLIContext, plan: EndAccessAnswer) -> tuple[str, ...]:
    added = [one for one in plan.similar if ask_yes_no(ctx, f"Include the {format_access(one)}?")]
    return tuple(one.key for one in (*plan.access, *added))


def _print_plan(ctx: CLIContext, plan: EndAccessAnswer) -> None:
    for one in plan.access:
        ctx.screen.line(f"to end: {format_access(one, plan.person)}")
    for site in plan.sites:
        ctx.screen.line(f"to end: access to the site {site}")
    for one in plan.unrecorded:
        ctx.screen.line(f"to end, in case it exists: {one.what} {one.name}")
    for one in plan.similar:
        option = f"--also {shlex.quote(one.name)}, or spare it with --keep"
        ctx.screen.line(f"uncertain: {format_access(one)} (include it with {option})")
    for one in (*plan.forbidden, *plan.servers):
        ctx.screen.line(f"to keep: {format_access(one, plan.person)}")
    for one in plan.sessions:
        ctx.screen.line(f"may remain: {format_access(one)} on {one.host}")


def _print_result(ctx: CLIContext, answer: EndAccessAnswer) -> None:
    doubtful = {one.subject for one in answer.problems}
    for one in answer.ended:
        if one.kind is AccessKind.SIGN_IN:
            ctx.screen.line(f"blocked {one.name} from signing in")
        else:
            ctx.screen.line(f"ended the access of the {format_access(one, answer.person)}")
    if answer.sites:
        ctx.screen.line(f"took {answer.person} off {', '.join(answer.sites)}")
    for one in answer.unrecorded:
        if one.name not in doubtful:
            ctx.screen.line(f"revoked, in case it exists: {one.what} {one.name}")


def _report(
    ctx: CLIContext, request: EndAccess, answer: EndAccessAnswer, wait: Duration
) -> tuple[dict[str, Any], int]:
    """Print what ended and where that holds. Return the JSON fields and the exit status."""
    if not ctx.json:
        _print_result(ctx, answer)
    ctx.screen.report_all(answer.problems)
    affected = {name for one in answer.access + answer.unrecorded for name in _AFFECTED[one.kind]}
    reporter = enforcement.Report(
        ctx,
        wait.ms,
        has_match=answer.has_match,
        keep=request.keep,
        affected=affected,
        knows_sites=True,
    )
    verifiers = (*_VERIFIERS, *affected.intersection(["nodes"]))
    states = site_states.wait_for_withdrawal(ctx, answer.sites, wait.ms)
    report = reporter.finish(verifiers, request.person, request.also)
    report |= site_states.to_json(states)
    site_states.report_withdrawal(ctx, states, answer.person, "the new lists")
    if "ssh" in affected or ctx.verbose:
        ctx.screen.print_note("open SSH sessions are not ended")
    # The final search misses what only the ended access led to.
    listed = {one.key for one in reporter.remaining or ()}
    missed = [one for one in answer.similar + answer.forbidden if one.key not in listed]
    for one in missed:
        enforcement.report_remaining(ctx, one)
    if reporter.remaining is None:
        return report, Exit.ATTENTION
    remaining = [*reporter.remaining, *missed]
    report["enforcement"]["other_access"] = list(map(to_json_value, remaining))
    if answer.needs_attention or any(one.name not in request.keep for one in remaining):
        return report, Exit.ATTENTION
    return report, Exit.WAITING if site_states.is_unenforced(states) else reporter.get_exit_status()


def _note_unowned_access(ctx: CLIContext, api: APIClient, plan: EndAccessAnswer) -> None:
    """Access without an owner may be the person's under any name."""
    seen = {(one.kind, one.name) for one in (*plan.access, *plan.similar, *plan.kept)}
    with suppress(MeshError):
        unowned = filter(lacks_owner, api.call(ListOwners()).access)
        if any((one.kind, one.name) not in seen for one in unowned):
            ctx.screen.print_note(
                f"other access has no owner; check whether any belongs to {plan.person}: "
                + ctx.format_command("person list")
            )
