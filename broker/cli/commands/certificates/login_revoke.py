"""`certmesh login revoke`: end every kind of access that one person has.

A similar name may be somebody else's, and most revocations are permanent. Access therefore ends
only if the operator typed its exact name, or answered a question about that one item.
"""

import re
import shlex
from functools import partial
from typing import Any

import click

from broker.cli.api.client import APIClient
from broker.cli.commands import enforcement
from broker.cli.commands.certificates import ssh_revoke
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.prompt import ask_yes_no
from broker.display.duration import Duration
from broker.errors import (
    ConflictError,
    MalformedMessageError,
    MeshError,
    NotFoundError,
    NotPrimaryError,
)
from broker.runtime.exit_codes import Exit
from broker.wire.enforcement import Access, AccessView, ListAccess
from broker.wire.guests import RevokeGuest
from broker.wire.hostname import is_dns_name
from broker.wire.login import BlockPerson
from broker.wire.problems import ProblemCode
from broker.wire.reasons import Reason
from broker.wire.ssh import NAME_PATTERN, RevokeSSHUser
from broker.wire.tokens import RevokeToken

_GROUPS = frozenset({"login", "ssh", "guest", "token"})
"""The command groups that manage the access that ends here, as `Access.command` names them."""
_LOST_SSH_USER, _LOST_DEVICE = "unrecorded SSH user", "unrecorded device"
_VERIFIERS: tuple[enforcement.Verifier, ...] = ("ssh", "proxies", "key_holders")
"""Every run asks all of these, because an earlier command may have ended part of the access."""


@click.command(cls=CommandWithGlobalOptions)
@click.argument("person")
@click.option("--also", multiple=True, metavar="NAME", help="End this name too. Repeatable.")
@click.option("--keep", multiple=True, metavar="NAME", help="Spare this match. Repeatable.")
@click.option("--dry-run", is_flag=True, help="Show what would end.")
@ssh_revoke.REASON_OPTION
@ssh_revoke.WAIT_OPTION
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

    This blocks their sign-in, and revokes their SSH keys, devices, dashboard access and API tokens.
    It ends what is named exactly PERSON or an --also NAME. It asks about each similar name, such as
    phone-alice, but with --yes only lists it. Hosts and services are always only listed.

    Exits with status 3 if access may remain or nothing matches, and otherwise with 8 if an online
    host does not enforce this yet.
    """
    api = ctx.create_api_client()
    view = _list_access(api, person)
    names = {person.lower() if "@" in person else person, person, *also}
    found = [*view.access, *_list_sign_ins(view, person, names)]
    is_known = any(one.name not in keep for one in found)
    for name in filter(None, also):
        found += [one for one in _list_access(api, name).access if one not in found]
    if unknown := set(keep) - {one.name for one in found}:
        raise click.UsageError(f"--keep {min(unknown)} matches no access of {person}")
    found = [one for one in found if one.name not in keep]
    chosen = _choose(ctx, found, names, dry_run=dry_run)
    _require_exact_blocks(api, chosen)
    lost = _list_lost_ssh_users(view, names - set(keep), chosen)
    lost += _list_lost_devices(view, names - set(keep), found)
    if lost and not ctx.json:
        listed = ", ".join(f"{one.what} {one.name}" for one in lost)
        ctx.screen.line(f"to end, in case they exist: {listed}")
    unmatched = sorted(set(also) - {one.name for one in chosen})
    for name in unmatched if is_known else dict.fromkeys((person, *unmatched)):
        _warn_of_unknown_name(ctx, name, lost)
    may_sign_in = view.has_sign_in and not any(_get_group(one) == "login" for one in found)
    if may_sign_in:
        _report_open_sign_in(ctx, view, person)
    payload = {"person": person, "access": list(map(to_json_value, chosen)), "changed": False}
    status: int = Exit.OK if is_known and not unmatched and not may_sign_in else Exit.ATTENTION
    if not dry_run:
        if chosen or lost:
            ctx.confirm(f"End this access of {person}?", "nothing was revoked")
        results = [_try_end(ctx, api, one, reason) for one in (*chosen, *lost)]
        blind = sum(one["code"] == ProblemCode.LOGIN_BLOCK_UNMATCHED for one in ctx.screen.problems)
        has_ended = all(results) and len(chosen) > blind
        reporter = enforcement.Report(ctx, wait.ms, has_match=has_ended, keep=keep)
        report = reporter.finish(_VERIFIERS, person, also)
        parts = report["enforcement"]
        remains = _report_rest(ctx, [one for one in found if one not in chosen], parts, keep)
        lists = map(ctx.format_command, ("cert list --all", "ssh list", "token list"))
        ctx.screen.print_note(f"check for access under other names: {'; '.join(lists)}")
        ctx.screen.print_note("open SSH sessions and connections are not ended")
        repeated = [one for one in chosen if one.what == "person" and one.name in view.blocked]
        payload |= report | {"changed": sum(results) > len(repeated)}
        if status != Exit.OK or remains or not all(results) or _may_have_lost_records(view):
            status = Exit.ATTENTION
        elif any(parts[v] and (parts[v]["lacking"] or parts[v]["ignoring"]) for v in _VERIFIERS):
            status = Exit.WAITING
    _report_lost_devices(ctx, view, person)
    if ctx.json:
        ctx.screen.print_json("login-revoke", payload)
    return status


def _warn_of_unknown_name(ctx: CLIContext, name: str, lost: list[Access]) -> None:
    text = f"found no access to end for {name}"
    if any(one.name == name for one in lost):
        text = f"the CA has no record of {name}; this revokes the name, in case the record was lost"
    ctx.screen.warn(ProblemCode.ACCESS_NOT_FOUND, text, name)


def _report_lost_devices(ctx: CLIContext, view: AccessView, person: str) -> None:
    enforcement.note_lost_certificates(ctx, view.restored_at)
    if view.restored_at is not None or view.primary_lost_at is not None:
        when = "after its backup" if view.restored_at else "just before its primary was lost"
        ctx.screen.warn(
            ProblemCode.ACCESS_REMAINS,
            f"the CA cannot list devices that were added {when}; if {person} has one under "
            "another name: " + ctx.format_command("device revoke DEVICE --force"),
            person,
        )


def _list_access(api: APIClient, person: str) -> AccessView:
    advice = (
        "upgrade the primary if it runs an older release, or use `login block`, `ssh revoke`, "
        "`device revoke` and `token revoke`"
    )
    try:
        return api.call(ListAccess(person))
    except NotPrimaryError as error:
        if error.reason == Reason.PRIMARY_ELSEWHERE:
            error.hint += f"; {advice}"
        raise
    except (MalformedMessageError, NotFoundError) as error:
        raise ConflictError(
            f"the primary cannot search for the access of {person[:80]!r}: {error.detail}",
            hint=advice,
        ) from None


def _list_sign_ins(view: AccessView, person: str, names: set[str]) -> list[Access]:
    """Return the named people who hold no certificate: they are blocked, or have not signed in."""
    labels, address = [label for label in view.blocked if label in names], person.lower()
    known = (one.name for one in view.access if one.what in {"person", "service"})
    is_unknown = address not in {*view.blocked, *known}
    # An address that matches nothing at all is more likely a typing error.
    if view.has_sign_in and view.access and is_unknown and "@" in address:
        labels.append(address)
    return [Access("person", label, f"login block {shlex.quote(label)}") for label in labels]


def _report_open_sign_in(ctx: CLIContext, view: AccessView, person: str) -> None:
    address = shlex.quote(person) if "@" in person else "ADDRESS"
    also = ", or use a sign-in that the CA has lost" if _may_have_lost_records(view) else ""
    text = f"{person} may still sign in{also}; to refuse that: "
    text += ctx.format_command(f"login block {address} --force")
    if view.blocked:
        text = f"unless {person} is {' or '.join(view.blocked)}, who is blocked, {text}"
    ctx.screen.warn(ProblemCode.ACCESS_REMAINS, text, person)


def _get_group(access: Access) -> str:
    return access.command.partition(" ")[0]


def _can_end(access: Access) -> bool:
    return _get_group(access) in _GROUPS and access.what != "service"


def _choose(
    ctx: CLIContext, found: list[Access], names: set[str], *, dry_run: bool
) -> list[Access]:
    """Return the access that the operator has named or now confirms, and print the plan."""
    if any(_get_group(one) == "ssh" for one in found):
        ctx.screen.print_note(
            "a revoked SSH key is refused for good, even in authorized_keys, but only by hosts "
            "that accept certificate logins"
        )
    for one in () if ctx.json else found:
        if one.what == "device" and enforcement.may_have_dashboard_grant(ctx, one.name):
            ctx.screen.print_note(f"revoking the device {one.name} also ends its dashboard access")
    may_ask = ctx.is_interactive and not (ctx.yes or dry_run)
    chosen = [
        one
        for one in filter(_can_end, found)
        if one.name in names or (may_ask and ask_yes_no(ctx, f"Include the {one.what} {one.name}?"))
    ]
    for one in () if ctx.json else found:
        if one in chosen:
            ctx.screen.line(f"to end: {one.what} {one.name}")
        elif _can_end(one):
            option = f"--also {shlex.quote(one.name)}, or spare it with --keep"
            ctx.screen.line(f"uncertain: {one.what} {one.name} (include it with {option})")
        elif one.what != "dashboard session":  # the final report names those that outlive a grant
            ctx.screen.line(f"to keep: {one.what} {one.name}")
    return chosen


def _may_have_lost_records(view: AccessView) -> bool:
    return bool(view.restored_at or view.primary_lost_at or view.unmerged)


def _list_lost_ssh_users(view: AccessView, names: set[str], chosen: list[Access]) -> list[Access]:
    """Return the named SSH users that the CA may have signed and lost."""
    if not (view.has_ssh and _may_have_lost_records(view)):
        return []
    groups = {(_get_group(one), one.name) for one in chosen}
    return [
        Access(_LOST_SSH_USER, name, f"ssh revoke {name} --force")
        for name in sorted(names)
        if re.fullmatch(NAME_PATTERN, name) and ("ssh", name) not in groups
        # This would also block an address, which must have matched for that.
        if "@" not in name or ("login", name) in groups
    ]


def _list_lost_devices(view: AccessView, names: set[str], found: list[Access]) -> list[Access]:
    """Return the named devices that the CA may have lost. A dashboard certificate is one too."""
    if not (view.restored_at or view.primary_lost_at):
        return []
    known = {one.name for one in found if _get_group(one) not in {"login", "ssh", "token"}}
    return [
        Access(_LOST_DEVICE, name, f"guest revoke {name} --force")
        for name in sorted(names - known)
        if is_dns_name(name) and name.islower()
    ]


def _require_exact_blocks(api: APIClient, chosen: list[Access]) -> None:
    """A block covers every account that has used the name, so all of them must be chosen."""
    people = {one.name for one in chosen if _get_group(one) == "login"}
    for name in sorted(people):
        accounts = api.call(BlockPerson(name, force=True, dry_run=True)).accounts or ()
        for other in sorted(set(accounts) - people):
            if api.call(BlockPerson(other, dry_run=True)).changed:
                raise ConflictError(
                    f"blocking {name} would also block {other}, who has used that name; "
                    "nothing was revoked",
                    hint=f"repeat this with --also {shlex.quote(other)}; if that is someone else, "
                    f"then run: certmesh login unblock {shlex.quote(other)}",
                )


def _report_rest(
    ctx: CLIContext, spared: list[Access], parts: dict[str, Any], keep: tuple[str, ...]
) -> bool:
    """Add matches that the final search missed. Return whether unwanted access may remain."""
    rest = list(parts["other_access"] or ())
    for one in filter(_can_end, spared):
        if to_json_value(one) not in rest:
            enforcement.report_remaining(ctx, one)
            rest.append(to_json_value(one))
    if parts["other_access"] is None:
        return True
    parts["other_access"] = rest
    return any(one["name"] not in keep for one in rest) or any(
        one["code"] == ProblemCode.SSH_KEYS_NOT_REVOKED for one in ctx.screen.problems
    )


def _try_end(ctx: CLIContext, api: APIClient, access: Access, reason: str) -> bool:
    """End one kind of access. A failure is reported, and does not spare the others."""
    try:
        is_complete = ctx.unless_done(partial(_end, ctx, api, access, reason)) is not False
    except MeshError as error:
        text = f"cannot revoke the {access.what} {access.name}: {error.detail}"
        text += f"; {error.hint}" if error.hint else ""
        ctx.screen.report(ProblemCode.ACCESS_REMAINS, text, access.name)
        return False
    if is_complete and not ctx.json and access.what not in {_LOST_SSH_USER, _LOST_DEVICE}:
        ctx.screen.line(f"ended the access of the {access.what} {access.name}")
    return True


def _end(ctx: CLIContext, api: APIClient, access: Access, reason: str) -> bool:
    """Return whether the revocation covers all of this access."""
    match _get_group(access):
        case "login":
            blocked = api.call(BlockPerson(access.name, reason, force=True))
            if blocked.accounts == ():
                ctx.screen.print_note(f"{access.name} is blocked")
                ssh_revoke.warn_of_unmatched_block(ctx, access.name)
                return False
        case "ssh":
            is_lost = access.what == _LOST_SSH_USER
            answer = api.call(RevokeSSHUser(access.name, reason=reason, force=is_lost))
            ssh_revoke.report_omissions(ctx, answer, access.name)
            return answer.covers_keys
        case "guest":
            api.call(RevokeGuest(access.name, reason, force=access.what == _LOST_DEVICE))
        case _:
            api.call(RevokeToken(access.name))
    return True
