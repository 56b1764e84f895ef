"""Find what a step would change, including what a killed command has left undone."""

import os
from collections.abc import Iterator

from msgspec.structs import replace

from broker.cli.commands.cert.services import changes, deployment, saved_options
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.changes import ServiceChange
from broker.cli.commands.cert.services.sites import guard
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.commands.cert.services.steps.records import OptionChange
from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.service.polkit import get_hook_user_name
from broker.common.deploy.service import ServiceDescription

UNFINISHED = "finishes an earlier change"


def list_options(
    ctx: CLIContext, before: ServiceDescription, after: ServiceDescription
) -> tuple[OptionChange, ...]:
    """`before` has root's record of the destination."""
    if before.user == _with_recorded_user(ctx, after).user:
        before = replace(before, user=after.user)
    old, new = (changes.format_options(config, ()) for config in (before, after))
    return tuple(
        OptionChange(flag.removeprefix("--"), old[flag], new[flag])
        for flag in old
        if old[flag] != new[flag]
    )


def complete_setup(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription, change: ServiceChange
) -> ServiceDescription:
    """Return the description as it would be stored, or refuse it as its deployment would."""
    previous = service.read_config()
    if previous:
        config = replace(config, announced=previous.announced, yielded=previous.yielded)
        change = change._replace(owns_place=change.owns_place or previous.place == config.place)
    return deployment.plan_setup(ctx, service, config, previous, change)[0]


def iter_service_repairs(
    ctx: CLIContext, service: ServiceFiles, config: ServiceDescription
) -> Iterator[str]:
    """`config` comes from `complete_setup`."""
    previous = service.read_config()
    if previous and previous.unfinished:
        yield UNFINISHED
    elif not (previous and _is_same(ctx, previous, config) and _is_recorded(ctx, config)):
        yield "sets it up again"
    elif service.read_status().is_paused or _lacks_files(config):
        yield "deploys it again"


def _is_same(ctx: CLIContext, before: ServiceDescription, after: ServiceDescription) -> bool:
    """An export spells out the owner that `cert add` has implied."""
    return _with_recorded_user(ctx, before) == _with_recorded_user(ctx, after)


def _is_recorded(ctx: CLIContext, config: ServiceDescription) -> bool:
    recorded = saved_options.read_from_root(ctx, config)
    if not config.helper:
        return recorded is None
    return recorded == _with_recorded_user(ctx, config)


def _with_recorded_user(ctx: CLIContext, config: ServiceDescription) -> ServiceDescription:
    if config.helper and config.place and not config.user:
        return replace(config, user=get_hook_user_name(ctx.settings) or "root")
    return config


def _lacks_files(config: ServiceDescription) -> bool:
    with run_as_root_if_started_as_root():
        return bool(config.place) and not os.path.lexists(f"{config.place}/key.pem")


def iter_site_repairs(ctx: CLIContext, plan: Plan, *, is_foreign: bool) -> Iterator[str]:
    """`is_foreign` is as in `guard.prepare`."""
    new = plan.new
    with run_as_root_if_started_as_root():
        is_needed = plan.is_needed
    if plan.old.trial:
        yield UNFINISHED
    elif is_needed:
        yield f"rewrites {new.file}"
    elif plan.is_adopted or replace(plan.old, command=new.command) != new:
        yield f"records {new.file}"
    if new.check and not ctx.settings.listen.check:
        yield f"turns on the host's revocation check, at {new.check}"
    if not set(new.tested) <= set(ctx.settings.check.sites):
        yield "has the node test that it asks for its list"
    if new.check and is_foreign and guard.has_lost_grant(ctx, new.label):
        yield "registers it with the CA"
