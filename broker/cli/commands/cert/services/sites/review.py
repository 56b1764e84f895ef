"""Refuse a site that would have or be a way around a list, and report on one that was written.

A command that only tightens a site is never refused, and neither is `--allow none`, with which a
recovery closes one. Those guard the site, and say what is still open. Call this as root.
"""

from collections.abc import Collection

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


def require_closed(
    ctx: CLIContext,
    plan: Plan,
    change: ServiceChange,
    exposed: set[str],
    ending: Collection[str] = (),
) -> None:
    """`exposed` are the services whose applications may have other ways in.

    This run removes those in `ending`. Their sites do not count against a guarded successor, but
    their lists do against an open one, because only a separate question opens an application.
    """
    old = plan.old
    new = plan.new
    proxy = plan.current.proxy
    is_new_route = not old.text or old.backend != new.backend
    is_opened = bool(old.check) and not new.check
    if NOBODY in change.allowed or not (is_new_route or is_opened):
        return
    survey = shared.survey(plan.current)
    gone = _list_ending_sites(ctx, ending)
    if new.check and new.label not in exposed:
        replaced = {name for site in (old, *gone) if site.text for name in site.names}
        ways = ways_around.iter_to_application(survey, new.label, proxy, new.backend, replaced)
        for way in ways:
            raise ConflictError(
                f"{way.detail}; nothing was changed",
                hint=f"{way.advice}, and repeat this command; if that way has to stay, or a "
                "firewall closes it, add --backend-exposed",
            )
    guarded = ways_around.list_guarded(survey, proxy, new.backend)
    if new.check:
        guarded -= {site.label for site in gone}
    for other in sorted(guarded - {new.label} - exposed):
        if other in ending and not new.check:
            remove = with_sudo(ctx.format_command(f"cert remove {other}"))
            raise ConflictError(
                f"this site would open {new.backend}, which {other} guards, to everyone",
                hint=t"give it a list, or first run: {remove}",
            )
        accept = with_sudo(ctx.format_command(f"cert edit {other} --backend-exposed"))
        raise ConflictError(
            f"{new.backend} is the application of {other}, whose list this site would avoid; "
            "nothing was changed",
            hint=t"to give {other} another name, use cert edit {other} --add-name NAME; to have "
            t"both sites, first run {accept}",
        )


def _list_ending_sites(ctx: CLIContext, ending: Collection[str]) -> list[site_records.SiteRecord]:
    """The user's own site outlasts its guard, and an edited file its service."""
    records = filter(None, (site_records.read_own(ctx.home, label) for label in ending))
    return [record for record in records if not (record.is_kept or record.is_edited())]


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
