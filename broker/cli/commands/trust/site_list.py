"""Whom the site from `trust check --for` admits: the mesh's list, or the labels in its URL."""

from collections.abc import Sequence
from typing import NamedTuple

import click

from broker.cli.api.client import quote_path_segment
from broker.cli.commands.trust.proxy_service import ProxyService
from broker.cli.context import CLIContext
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.terminal.usage_error import UsageError
from broker.common.errors import ConflictError, MeshError
from broker.common.sentences import Command, on_host
from broker.common.text import abbreviate_list
from broker.wire.hosts.replacement import EVERYONE
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people import sites as wire


class Audience(NamedTuple):
    """Without `holders` and `is_managed`, every holder of a client certificate passes."""

    holders: tuple[str, ...] = ()
    is_managed: bool = False
    is_default: bool = False


def choose(
    ctx: CLIContext, site: str | None, holders: tuple[str, ...], *, is_managed: bool
) -> Audience:
    if is_managed and holders:
        raise UsageError(
            t"--allow writes its names into the configuration, so it cannot be used with "
            t"--managed; afterward, run "
            t"{Command('certmesh person allow PERSON SITE', on='the primary')}"
        )
    if is_managed and not site:
        raise click.UsageError("--managed requires --site")
    if not holders:
        return Audience(is_managed=True, is_default=not is_managed)
    names = {name.strip() for text in holders for name in text.split(",")}
    if EVERYONE not in names:
        return Audience(holders)
    if len(names) > 1:
        raise click.UsageError(f"--allow takes names, or only {EVERYONE}")
    _require_no_namesake(ctx)
    return Audience()


def _require_no_namesake(ctx: CLIContext) -> None:
    """A command that means this holder must not open the site."""
    try:
        is_label = not _find_missing(ctx, [EVERYONE])
    except MeshError:
        return
    if is_label:
        raise ConflictError(
            f"--allow {EVERYONE} is ambiguous, because a client certificate has that name",
            hint=f"for that holder, use --allow {EVERYONE.title()}; for all holders, also delete "
            f"/{EVERYONE} from the URL that this prints",
        )


def report(
    ctx: CLIContext, service: ProxyService | None, labels: Sequence[str], audience: Audience
) -> None:
    if service is None:
        return
    if audience.is_default:
        ctx.screen.print_note(
            "this site admits only those on its list (--managed is the default); for every host "
            f"and client certificate, use --allow {EVERYONE}"
        )
    if audience.is_managed:
        _start(ctx, service)
    elif labels:
        _warn_of_unknown_holders(ctx, labels)
    else:
        ctx.screen.print_note(
            "every host and client certificate passes; to admit only some people, omit --allow"
        )


def _start(ctx: CLIContext, service: ProxyService) -> None:
    """Give the service an empty list unless it has one, and say whom it admits.

    The list can then be filled before the proxy uses it, so that nobody is locked out meanwhile.
    The primary also learns of the site when its proxy first asks, so a failure is only a note.
    """
    site = f"{service.label}@{load_own_membership(ctx).host}"
    path = wire.LIST_PATH.format(name=quote_path_segment(service.label))
    body = wire.StartSiteListBody(dry_run=not service.exists)
    try:
        visitors = ctx.create_api_client().post(path, wire.SiteListStarted, body).visitors
    except MeshError as error:
        ctx.screen.print_note(f"cannot read the list of {site}: {error.detail}")
    else:
        names = abbreviate_list([one.name for one in visitors]) if visitors else "nobody"
        ctx.screen.print_note(f"the list of {site} has {names}")
    command = Command(f"certmesh person allow PERSON {site}")
    ctx.screen.print_note(
        t"to admit somebody, use the dashboard, or {on_host('the primary', command)}"
    )


def _find_missing(ctx: CLIContext, names: Sequence[str]) -> tuple[wire.Visitor, ...]:
    body = wire.FindHoldersBody(tuple(names[: wire.LABELS_MAX]))
    return ctx.create_api_client().post(wire.FIND_PATH, wire.HoldersMissing, body).missing


def _warn_of_unknown_holders(ctx: CLIContext, names: Sequence[str]) -> None:
    """A URL list admits by label, so a person's name in it locks that person out."""
    try:
        missing = _find_missing(ctx, names)
    except MeshError as error:
        ctx.screen.print_note(f"cannot check the names of --allow: {error.detail}")
        return
    for one in missing:
        text = f"no client certificate has the name {one.name}, so it admits nobody now"
        if one.devices:
            text += (
                f"; give that person's devices ({abbreviate_list(one.devices)}), or admit people "
                "by omitting --allow"
            )
        ctx.screen.warn(ProblemCode.CHECK_HOLDER_UNKNOWN, text, one.name)
