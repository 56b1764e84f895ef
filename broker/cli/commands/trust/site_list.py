"""Whom the site from `trust check --for` admits: the mesh's list, or the labels in its URL."""

from collections.abc import Sequence

import click

from broker.cli.api.client import quote_path_segment
from broker.cli.commands.trust.proxy_service import ProxyService
from broker.cli.context import CLIContext
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.terminal.usage_error import UsageError
from broker.common.errors import MeshError
from broker.common.sentences import Command, on_host
from broker.common.text import abbreviate_list
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people import sites as wire


def check_options(site: str | None, holders: Sequence[str], *, is_managed: bool) -> None:
    if is_managed and holders:
        raise UsageError(
            t"--allow writes labels into the configuration, so it cannot be used with --managed; "
            t"afterward, run {Command('certmesh person allow PERSON SITE', on='the primary')}"
        )
    if is_managed and not site:
        raise click.UsageError("--managed requires --site")


def report(
    ctx: CLIContext,
    service: ProxyService | None,
    labels: Sequence[str],
    *,
    is_managed: bool,
) -> None:
    if service and is_managed:
        _start(ctx, service)
    elif labels:
        _warn_of_unknown_holders(ctx, labels)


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


def _warn_of_unknown_holders(ctx: CLIContext, names: Sequence[str]) -> None:
    """A URL list admits by label, so a person's name in it locks that person out."""
    try:
        body = wire.FindHoldersBody(tuple(names[: wire.LABELS_MAX]))
        missing = ctx.create_api_client().post(wire.FIND_PATH, wire.HoldersMissing, body).missing
    except MeshError as error:
        ctx.screen.print_note(f"cannot check the names of --allow: {error.detail}")
        return
    for one in missing:
        text = f"no client certificate has the name {one.name}, so it admits nobody now"
        if one.devices:
            text += (
                f"; give that person's devices ({abbreviate_list(one.devices)}), or admit people "
                "with --managed"
            )
        ctx.screen.warn(ProblemCode.CHECK_HOLDER_UNKNOWN, text, one.name)
