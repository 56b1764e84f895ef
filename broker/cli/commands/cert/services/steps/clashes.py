"""Refuse entries that are each right for the host as it is, but not together."""

import os
from collections.abc import Iterator, Sequence

from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.commands.cert.services.sites import shared
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.commands.cert.services.steps.records import Action, Refusal, Step
from broker.cli.context import CLIContext
from broker.common.errors import ConflictError
from broker.common.proxy import nginx_addresses, site_records
from broker.common.sentences import with_sudo
from broker.common.text import abbreviate_list
from broker.wire.certificates.deployments import DEPLOYMENTS_MAX


def iter_all(
    ctx: CLIContext, steps: Sequence[Step], plans: Sequence[Plan], existing: set[str]
) -> Iterator[Refusal]:
    """`plans` are those of the sites and guards. Call this as root."""
    staying = [step for step in steps if step.action != Action.REMOVE]
    yield from _iter_excess(steps, existing)
    yield from _iter_shared_names(staying)
    yield from _iter_shared_places(staying)
    yield from _iter_ways_around(plans)
    yield from _iter_stale_addresses(ctx, [plan for plan in plans if plan.is_needed])


def _iter_excess(steps: Sequence[Step], existing: set[str]) -> Iterator[Refusal]:
    added = [
        step.label for step in steps if step.action == Action.ADD and step.label not in existing
    ]
    ending = {step.label for step in steps if step.action == Action.REMOVE}
    if added and (count := len(existing - ending) + len(added)) > DEPLOYMENTS_MAX:
        error = ConflictError(
            f"a host can report {DEPLOYMENTS_MAX} services, and this one would have {count}, with "
            "those that the file does not have",
            hint="remove some services, or move them to another host",
        )
        yield Refusal(tuple(added[DEPLOYMENTS_MAX - count :]), error)


def _iter_shared_names(steps: Sequence[Step]) -> Iterator[Refusal]:
    """Plain services of one host may share a name, also with a site."""
    holders: dict[str, str] = {}
    for step in steps:
        for name in step.names if step.file else ():
            if (other := holders.setdefault(name, step.label)) != step.label:
                detail = f"{other} and {step.label} both have the name {name}"
                error = ConflictError(detail, hint="give one of them another name")
                yield Refusal((step.label,), error)


def _iter_shared_places(steps: Sequence[Step]) -> Iterator[Refusal]:
    users: dict[str, str] = {}
    for step in steps:
        if not step.place:
            continue
        if (other := users.setdefault(os.path.realpath(step.place), step.label)) != step.label:
            detail = f"{other} and {step.label} both have the directory {step.place}"
            error = ConflictError(detail, hint="give each service its own directory in `to`")
            yield Refusal((step.label,), error)


def _iter_ways_around(plans: Sequence[Plan]) -> Iterator[Refusal]:
    """The plan of each site has seen only those that the proxy has now."""
    changed = {plan.new.label for plan in plans if _changes_route(plan)}
    if not changed or not any(plan.new.check for plan in plans):
        return
    survey = shared.survey(plans[0].current)
    reached = [
        (plan.new, survey.locate(plan.current.proxy, plan.new.backend).endpoints) for plan in plans
    ]
    closed = [
        (site, endpoints) for site, endpoints in reached if site.check and not site.is_exposed
    ]
    for site, endpoints in reached:
        avoided = (
            other.label
            for other, others in closed
            if other is not site and endpoints & others and changed & {site.label, other.label}
        )
        if label := next(avoided, None):
            error = ConflictError(
                f"{site.label} would reach the application of {label} without its list",
                hint=f"make them one site with both names, or give {label} backend-exposed = true",
            )
            yield Refusal((site.label,), error)


def _changes_route(plan: Plan) -> bool:
    old = plan.old
    return not old.text or old.backend != plan.new.backend or bool(old.check and not plan.new.check)


def _iter_stale_addresses(ctx: CLIContext, plans: Sequence[Plan]) -> Iterator[Refusal]:
    """Their correction may change sites that the file lacks, so it has its own question."""
    for plan in {plan.current: plan for plan in plans if not plan.new.is_kept}.values():
        try:
            stale = list(nginx_addresses.find_stale(plan.new, plan.current))
        except ConflictError as error:
            yield Refusal((plan.new.label,), error)
            continue
        if stale:
            files = abbreviate_list([one.file for one in stale])
            edit = with_sudo(ctx.format_command(f"cert edit {stale[0].label}"))
            detail = f"your own nginx sites listen at other addresses than {files}"
            yield Refusal((plan.new.label,), ConflictError(detail, hint=t"first run: {edit}"))


def require_names_free(ctx: CLIContext, label: str, names: Sequence[str], ending: set[str]) -> None:
    """Refuse a name that a site has until this run has removed it. The CA reserves it even then."""
    for other in sorted(ending):
        record = site_records.read_own(ctx.home, other)
        if record and not record.is_kept and (taken := set(names) & set(record.names)):
            config = ServiceFiles.open(ctx, ctx.create_api_client(), other).read_config()
            revoke = "" if config and config.source else " --revoke"  # only its issuer could
            remove = with_sudo(ctx.format_command(f"cert remove {other}{revoke}"))
            raise ConflictError(
                f"{min(taken)} belongs to {other}, and cannot pass to {label} in one run",
                hint=t"keep the label {other}, or first run: {remove}",
            )
