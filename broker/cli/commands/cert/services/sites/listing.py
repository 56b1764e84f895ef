"""Compare a site's list with what a command has asked for, and end the list of an opened site."""

from broker.cli.api import site_list
from broker.cli.commands.cert.services import protected_sites
from broker.cli.commands.cert.services.changes import SiteResult
from broker.cli.commands.cert.services.sites.planning import Admission, Plan
from broker.cli.context import CLIContext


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
    visitors = site_list.fetch(ctx.create_api_client(), plan.new.label)
    asked = () if plan.starts_list and visitors is None else allowed
    name = f"{plan.new.label}@{host}"
    advice = list(site_list.iter_advice(name, visitors, asked))
    if plan.starts_list and site_list.differs(visitors, asked):
        advice += site_list.iter_surplus_advice(name, visitors, asked)
        site = site._replace(has_other_list=True)
    return site._replace(has_list=True, visitors=visitors, advice=tuple(advice))
