"""`certmesh login revoke`: end every kind of access that one person has."""

from functools import partial

import click

from broker.cli.api.client import APIClient
from broker.cli.commands import enforcement
from broker.cli.commands.certificates import ssh_revoke
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.display.duration import Duration
from broker.errors import MeshError, NotFoundError
from broker.runtime.exit_codes import Exit
from broker.wire.enforcement import Access, ListAccess, has_word
from broker.wire.guests import GetGuest, RevokeGuest
from broker.wire.login import BlockPerson
from broker.wire.problems import ProblemCode
from broker.wire.ssh import RevokeSSHUser
from broker.wire.tokens import RevokeToken

_VERIFIERS: dict[str, tuple[enforcement.Verifier, ...]] = {
    "login": ("ssh", "proxies"),
    "ssh": ("ssh",),
    "guest": ("proxies", "key_holders"),
    "token": ("key_holders",),
}
"""By the command group that manages it, the access that ends here and what has to refuse it."""


@click.command(cls=CommandWithGlobalOptions)
@click.argument("person")
@click.option("--keep", multiple=True, metavar="NAME", help="Spare this match. Repeatable.")
@click.option("--dry-run", is_flag=True, help="Show what would end.")
@ssh_revoke.REASON_OPTION
@ssh_revoke.WAIT_OPTION
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    person: str,
    keep: tuple[str, ...],
    dry_run: bool,
    reason: str,
    wait: Duration,
) -> int:
    """End all of a person's access.

    This blocks their sign-in, and revokes their SSH keys, devices, dashboard access and API tokens.
    It finds those that have PERSON as a word in their name, such as phone-alice, and asks first.
    Hosts, services and uncertain matches are only listed. Sign-in need not be enabled.

    Exits with status 3 if such access remains, or 8 if an online host does not enforce this yet.
    """
    api = ctx.create_api_client()
    found = api.call(ListAccess(person)).access
    if unknown := set(keep) - {one.name for one in found}:
        raise click.UsageError(f"--keep {min(unknown)} matches no access of {person}")
    chosen = [one for one in found if one.name not in keep and _is_theirs(api, person, one)]
    if not ctx.json:
        for one in found:
            ctx.screen.line(f"{'to end' if one in chosen else 'to keep'}: {one.what} {one.name}")
    if not found:
        ctx.screen.print_note(f"found no access under the name {person}; nothing was changed")
    payload = {"person": person, "access": list(map(to_json_value, chosen)), "changed": False}
    status: int = Exit.OK
    if not dry_run:
        if chosen:
            ctx.confirm(f"End this access of {person}?", "nothing was revoked")
        results = [_try_end(ctx, api, one, reason) for one in chosen]
        groups = map(_get_group, chosen) if chosen else _VERIFIERS
        verifiers = dict.fromkeys(one for group in groups for one in _VERIFIERS[group])
        report = enforcement.Report(ctx, wait.ms, has_match=bool(chosen)).finish(verifiers, person)
        ctx.screen.print_note("open SSH sessions and connections are not ended")
        payload |= report | {"changed": any(results)}
        parts = report["enforcement"]
        rest = parts["other_access"]
        if any(parts[v] and (parts[v]["lacking"] or parts[v]["ignoring"]) for v in verifiers):
            status = Exit.WAITING
        elif not all(results) or rest is None or any(one["name"] not in keep for one in rest):
            status = Exit.ATTENTION
    if ctx.json:
        ctx.screen.print_json("login-revoke", payload)
    return status


def _get_group(access: Access) -> str:
    return access.command.partition(" ")[0]


def _is_theirs(api: APIClient, person: str, access: Access) -> bool:
    """Trust only the name that the operator gave. The CA also lists names that people claim."""
    group = _get_group(access)
    if group not in _VERIFIERS or (
        group == "guest" and api.call(GetGuest(access.name)).guest.owner
    ):
        return False
    if has_word(access.name, person):
        return True
    if group != "login":
        return "@" not in access.name and has_word(access.name, person.partition("@")[0])
    try:
        return access.name in (api.call(BlockPerson(person, dry_run=True)).accounts or ())
    except NotFoundError:
        return False


def _try_end(ctx: CLIContext, api: APIClient, access: Access, reason: str) -> bool:
    """End one kind of access. A failure is reported, and does not spare the others."""
    try:
        ctx.unless_done(partial(_end, ctx, api, access, reason))
    except MeshError as error:
        text = f"cannot revoke the {access.what} {access.name}: {error.detail}"
        ctx.screen.report(ProblemCode.ACCESS_REMAINS, text, access.name)
        return False
    if not ctx.json:
        ctx.screen.line(f"ended the access of the {access.what} {access.name}")
    return True


def _end(ctx: CLIContext, api: APIClient, access: Access, reason: str) -> None:
    match _get_group(access):
        case "login":
            hosts = api.call(BlockPerson(access.name, reason)).hosts
            enforcement.note_lost_certificates(ctx, hosts.restored_at)
        case "ssh":
            answer = api.call(RevokeSSHUser(access.name, reason=reason))
            ssh_revoke.report_omissions(ctx, answer, access.name)
        case "guest":
            restored_at = api.call(GetGuest(access.name)).restored_at
            api.call(RevokeGuest(access.name, reason))
            enforcement.note_lost_certificates(ctx, restored_at)
        case _:
            api.call(RevokeToken(access.name))
