"""Refuse a site that would have or be a way around a list, and report on one that was written.

A command that only tightens a site is never refused, and neither is `--allow none`, with which a
recovery closes one. Those guard the site, and say what is still open. Call this as root.
"""

from msgspec.structs import replace

from broker.cli.commands.cert.services.changes import ServiceChange, SiteResult
from broker.cli.commands.cert.services.sites import shared
from broker.cli.commands.cert.services.sites.planning import Plan
from broker.cli.context import CLIContext
from broker.cli.node import site_findings
from broker.common.deploy.options import NOBODY
from broker.common.errors import ConflictError
from broker.common.proxy import inspection, site_records, ways_around
from broker.common.proxy.survey import Survey
from broker.common.runtime import memo
from broker.common.sentences import with_sudo
from broker.wire.revocation.site_findings import OPENINGS


def require_closed(ctx: CLIContext, plan: Plan, change: ServiceChange, exposed: set[str]) -> None:
    """`exposed` are the services whose applications may have other ways in."""
    old = plan.old
    new = plan.new
    proxy = plan.current.proxy
    is_new_route = not old.text or old.backend != new.backend
    is_opened = bool(old.check) and not new.check
    if NOBODY in change.allowed or not (is_new_route or is_opened):
        return
    survey = shared.survey(plan.current)
    if new.check and new.label not in exposed:
        replaced = old.names if old.text else ()
        ways = ways_around.iter_to_application(survey, new.label, proxy, new.backend, replaced)
        for way in ways:
            raise ConflictError(
                f"{way.detail}; nothing was changed",
                hint=f"{way.advice}, and repeat this command; if that way has to stay, or a "
                "firewall closes it, add --backend-exposed",
            )
    guarded = ways_around.list_guarded(survey, proxy, new.backend)
    for other in sorted(guarded - {new.label} - exposed):
        accept = with_sudo(ctx.format_command(f"cert edit {other} --backend-exposed"))
        raise ConflictError(
            f"{new.backend} is the application of {other}, whose list this site would avoid; "
            "nothing was changed",
            hint=t"to give {other} another name, use cert edit {other} --add-name NAME; to have "
            t"both sites, first run {accept}",
        )


def add_findings(
    ctx: CLIContext, plan: Plan, survey: Survey, site: SiteResult, exposed: set[str]
) -> SiteResult:
    """Warn of what the node will report for this site, or for one whose list it avoids."""
    new = plan.new
    proxy = plan.current.proxy
    guarded = ways_around.list_guarded(survey, proxy, new.backend)
    inspected = memo.recall((add_findings, survey), lambda: inspection.inspect(survey, ctx.home))
    found = inspection.drop_accepted(inspected.findings, exposed)
    found = [
        f for f in found if f.service == new.label or (f.service in guarded and f.code in OPENINGS)
    ]
    for finding in found:
        site_findings.warn(ctx, finding)
    if found:  # until then, the list passes for enforced
        site_records.request_inspection()
    relayed = None if new.is_kept else survey.find_relay(proxy, new)
    return site._replace(
        is_avoidable=any(finding.code in OPENINGS for finding in found),
        refuses_all=relayed is not None and relayed.refuses_all(replace(new, text=plan.trial.text)),
    )
