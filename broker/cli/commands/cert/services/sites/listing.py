"""Compare a site's list with what a command has asked for, and end the list of an opened site."""

from collections.abc import Iterable

from broker.cli.api import site_list
from broker.cli.commands.cert.services import protected_sites
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.sites.planning import Admission, Plan
from broker.cli.context import CLIContext
from broker.common.deploy.options import NOBODY
from broker.common.sentences import Wording


def end_list(ctx: CLIContext, plan: Plan, admission: Admission, host: str) -> None:
    """Empty the list of a site that `--unset allow` has opened."""
    if admission.ends_list and not admission.check:
        protected_sites.empty_list(ctx, plan.new.label, host, is_expected=bool(plan.old.check))


def add_list(
    ctx: CLIContext, plan: Plan, site: SiteResult, host: str, allowed: tuple[str, ...]
) -> SiteResult:
    """Add to a result whom the site admits now, and the advice for those whom it does not."""
    if not plan.new.check:
        return site
    api = ctx.create_api_client()
    label = plan.new.label
    visitors = site_list.fetch(api, label)
    site = site._replace(has_list=True, visitors=visitors)
    if visitors is None:
        if set(allowed) - {NOBODY} and not plan.starts_list:
            remark = "the list stays as it is, and the primary cannot compare it with --allow now"
            site = site._replace(remarks=(*site.remarks, remark))
        return site
    surplus = site_list.list_surplus(visitors, allowed)
    missing = site_list.list_missing(visitors, allowed)
    answer = site_list.classify(api, label, missing)
    name = f"{label}@{host}"
    advised = [one for one in allowed if one not in missing or one in answer.addable]
    left_out: Iterable[Wording]
    if plan.starts_list:
        left_out = site_list.iter_left_out_advice(name, answer.withdrawn, answer.gone)
    else:
        former = (*answer.withdrawn, *answer.gone)
        left_out = (f"{one} was taken off, so remove that name from --allow" for one in former)
    advice = (
        *site_list.iter_surplus_advice(name, surplus),
        *left_out,
        *site_list.iter_advice(name, visitors, advised),
    )
    return site._replace(advice=advice, surplus=surplus, missing=missing)
