"""`certmesh host`: list, revoke, reinstate and rename members."""

from contextlib import suppress
from functools import partial
from typing import Any

import click
from msgspec.structs import replace

from broker.cli.api import service_grants, site_list
from broker.cli.commands.host import domains, replacement, table
from broker.cli.context import CLIContext
from broker.cli.node import removal
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.terminal.arguments import HOST
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.clock import wall_clock_s
from broker.common.display import revocation_report, theft_text, vocabulary, wildcards
from broker.common.display.domain_grants import describe_domain
from broker.common.display.formatting import format_count, format_rfc3339, short_id
from broker.common.display.reporters import describe_known_secrets
from broker.common.display.services import describe_revocation
from broker.common.duration import Duration, format_time_left
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.text import abbreviate_list
from broker.wire.api import APIRequest
from broker.wire.hosts.roster import (
    ChangeMemberDomains,
    ChangeMemberSANs,
    GetMember,
    GetRevocationPropagation,
    ReinstateMember,
    RenameMember,
    RevocationAnswer,
    RevokeMember,
)
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.enforcement import Reach

_format_hosts = partial(abbreviate_list, limit=10)


@click.group("host", cls=CommandGroup)
def member() -> None:
    """List, revoke, reinstate or rename hosts."""


@member.command("list")
@click.option("--after", default="", metavar="HOST", help="Start after this host.")
@click.option("--limit", default=500, show_default=True, help="Maximum number of hosts to list.")
@click.option("--sort", type=click.Choice(["host", "expiry"]), default="host", show_default=True)
@click.option("--expiring", type=DURATION, metavar="DUR", help="Only hosts that expire within DUR.")
@click.option(
    "--state",
    default="",
    metavar="WORD",
    help="Filter by state: online, offline, stale, failed, ...",
)
@click.option(
    "--role", default="", metavar="ROLE", help="Filter by role: primary, standby or member."
)
@pass_session
def list_(
    ctx: CLIContext,
    *,
    after: str,
    limit: int,
    sort: str,
    expiring: Duration | None,
    state: str,
    role: str,
) -> None:
    """List hosts, sorted by name or expiry date.

    The expiry date is that of the certificate the host actually serves. As in `status`, --expiring
    also considers the host's CRL and the CA certificate, because services fail when any of them
    expires.
    """
    removal.warn_if_outdated(ctx)
    within_s = expiring.s if expiring is not None else None
    order = "expiry" if expiring is not None else sort
    params = table.MemberQuery(after, max(1, limit), order, within_s, state.lower(), role.lower())
    view = table.fetch_members(ctx.create_api_client(), params)
    if ctx.json:
        ctx.screen.print_json("member-list", to_json_value(view))
        return
    table.print_member_table_with_releases(ctx.screen, view.members, wall_clock_s())
    if view.next_after:
        ctx.screen.print_note(
            f"{view.total} hosts in total; for the next page, use --after {view.next_after}"
        )


@member.command()
@click.argument("host", type=HOST)
@pass_session
def show(ctx: CLIContext, *, host: str) -> None:
    """Show one host and its certificates."""
    removal.warn_if_outdated(ctx)
    view = ctx.create_api_client().call(GetMember(host))
    lists = site_list.fetch_all(ctx.create_api_client())
    sites = [one for one in lists.sites if one.host == view.member.host]
    is_replaced = view.member.state == "revoked" or bool(view.predecessor)
    ended = [one for one in lists.ended if is_replaced and one.host == view.member.host]
    if ctx.json:
        shown = {
            "sites": list(map(to_json_value, sites)),
            "ended_sites": list(map(to_json_value, ended)),
        }
        ctx.screen.print_json("member-show", to_json_value(view) | shown)
        return
    now = wall_clock_s()
    invite = f"{short_id(view.invite_id)} for {view.invite_pattern}"
    rows = table.build_member_detail_rows(view.member, now)
    rows = [*rows, *(("names below", describe_domain(one)) for one in view.below)]
    for site in sites:
        protection = vocabulary.format_site(site.state, site.caveats, in_detail=True)
        admitted = ", ".join(site.admitted) or "nobody"
        rows.append(("site", f"{site.service} admits {admitted} ({protection})"))
    rows += [
        ("former site", f"{one.service} admitted {site_list.describe_site(one)}") for one in ended
    ]
    ctx.screen.print_label_value_pairs([*rows, ("invite", invite)] if view.invite_id else rows)
    ctx.screen.line()
    ctx.screen.print_table(
        ("SERIAL", "STATE", "UNTIL", "LEFT"),
        [
            (
                certificate.serial,
                certificate.state,
                format_rfc3339(certificate.not_after),
                format_time_left(certificate.not_after, now)
                if certificate.state == "active"
                else "-",
            )
            for certificate in view.certificates
        ],
    )
    for line in replacement.describe_host(view):
        ctx.screen.line(line)


@member.command()
@click.argument("host", type=HOST)
@click.option("--reason", default="", help="Reason to record in the audit log.")
@click.option("--stolen", is_flag=True, help="Report a theft, even if HOST is already revoked.")
@click.option(
    "--replaced",
    is_flag=True,
    help="With --stolen: keep HOST, and report the key holder that had its name before.",
)
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    host: str,
    reason: str,
    stolen: bool,
    replaced: bool,
    dry_run: bool,
    wait: Duration,
) -> int:
    """Permanently revoke a host and all its certificates.

    If a stolen host had the CA key, `status` then shows each next step until the mesh is safe.

    Exits with status 8 if an online host does not enforce the revocation in time.
    """
    request = RevokeMember(host, reason, dry_run=dry_run, stolen=stolen, replaced=replaced)
    if replaced:
        return _report_theft_of_replaced(ctx, request)
    _note_services(ctx, host)
    if not dry_run:
        _check_before_prompt(ctx, replace(request, dry_run=True))
        ctx.confirm(f"Permanently revoke {host} and all its certificates?", "nothing was revoked")
    api = ctx.create_api_client()
    revoked = ctx.unless_done(lambda: api.call(request))
    answer = revoked or api.call(GetRevocationPropagation(host))
    reporter = enforcement.Report(ctx, wait.ms, revoked_hosts=(answer.host,))
    if not dry_run:
        answer = _wait_for_revocation_to_propagate(ctx, answer, wait)
    if ctx.json:
        _report_open_invite(ctx, answer)
        _report_ca_key(ctx, answer)
        _report_alert_secrets(ctx, answer)
        report: dict[str, Any] = {}
        if not dry_run:
            report = _report_enforcement(ctx, reporter, answer)
        ctx.screen.print_json(
            "member-revoke",
            to_json_value(answer) | {"changed": revoked is not None, "dry_run": dry_run} | report,
        )
        return reporter.get_exit_status()
    verb = "revoked" if revoked is None or not dry_run else "would be revoked"
    ctx.screen.line(f"{answer.host} {verb}: {_describe_serials(answer.serials)}")
    for fingerprint in answer.ssh_keys:
        ctx.screen.line(f"SSH host key {fingerprint} {verb}")
    if not dry_run:
        _report_enforcement(ctx, reporter, answer)
        if answer.ssh_keys:
            enforcement.note_machines_without_node(ctx, "host-krl")
    for fingerprint in answer.unproven_ssh_keys:
        command = ctx.format_command(f"ssh revoke --host --key {fingerprint}")
        ctx.screen.print_note(
            t"an SSH host key is not revoked, because {answer.host} never proved that it is its "
            t"own; if no other host uses it: {command}"
        )
    _report_open_invite(ctx, answer)
    if answer.restored_at is not None:
        ctx.screen.print_note(
            t"the CA was restored or rolled back on {format_rfc3339(answer.restored_at)[:10]}; a "
            t"certificate that it lost then is not on the CRL until you run: "
            t"{ctx.format_command('cert revoke FILE')}"
        )
    _report_ca_key(ctx, answer)
    _report_alert_secrets(ctx, answer)
    return reporter.get_exit_status()


def _check_before_prompt(ctx: CLIContext, dry_run: APIRequest[Any]) -> None:
    """Raise the error of a dry run, so that nobody has to confirm a request that will fail."""
    if ctx.yes or ctx.print_request or not ctx.is_interactive:
        return
    try:
        ctx.create_api_client().call(dry_run)
    except MeshError as error:
        if not error.already:
            raise


def _describe_serials(serials: tuple[str, ...]) -> str:
    if not serials:
        return "the CA knows of no unexpired certificate for it"
    return f"{format_count(len(serials), 'certificate')} ({', '.join(serials)})"


def _report_theft_of_replaced(ctx: CLIContext, request: RevokeMember) -> int:
    if not request.stolen:
        raise click.UsageError("--replaced is only valid with --stolen")
    api = ctx.create_api_client()
    reported = ctx.unless_done(lambda: api.call(request))
    answer = reported or api.call(replace(request, dry_run=True))
    if not request.dry_run:
        _report_ca_key(ctx, answer)
    if ctx.json:
        outcome = {"changed": reported is not None, "dry_run": request.dry_run}
        ctx.screen.print_json("member-revoke", to_json_value(answer) | outcome)
    else:
        verb = "would be" if request.dry_run else "is"
        ctx.screen.line(f"the former {answer.host} {verb} reported as stolen")
    return Exit.OK


def _report_ca_key(ctx: CLIContext, answer: RevocationAnswer) -> None:
    if answer.ca_key != "none":
        text = theft_text.describe_custody(answer.host, answer.ca_key)
        ctx.screen.report(ProblemCode.CA_KEY_EXPOSED, text, answer.host)


def _report_alert_secrets(ctx: CLIContext, answer: RevocationAnswer) -> None:
    if text := describe_known_secrets(answer.host, answer.alert_secrets, ctx.format_command):
        ctx.screen.warn(ProblemCode.NOTIFY_SECRET_KNOWN, text, answer.host)


def _note_services(ctx: CLIContext, host: str) -> None:
    """Name the services that end with a host, because no list shows them afterward."""
    if ctx.print_request:
        return
    for one in service_grants.list_public(ctx.create_api_client(), host):
        subject = f"{one.name} ({abbreviate_list(one.names)})"
        ctx.screen.warn(ProblemCode.SERVICE_PROBLEM, describe_revocation(subject), one.name)
    if ctx.json:
        return
    with suppress(MeshError):  # the revocation must not depend on this
        guests = service_grants.list_guests(ctx.create_api_client())
        if names := [one.label.partition("@")[0] for one in guests if one.host == host]:
            ctx.screen.print_note(
                f"revoking {host} also revokes its services: {abbreviate_list(names, limit=20)}"
            )


def _report_open_invite(ctx: CLIContext, answer: RevocationAnswer) -> None:
    if answer.open_invite_id:
        problem = revocation_report.describe_open_invite(answer, ctx.format_command)
        ctx.screen.report(problem.code, problem.marked_text, problem.subject)


@member.command()
@click.argument("host", type=HOST)
@click.option("--wait", type=DURATION, default="0s", metavar="DUR", help="Wait up to DUR for them.")
@pass_session
def reach(ctx: CLIContext, *, host: str, wait: Duration) -> int:
    """Show which hosts enforce the revocation of HOST.

    Exits with status 0 if all online hosts enforce it, or 8 if some do not yet.
    """
    answer = ctx.create_api_client().call(GetRevocationPropagation(host))
    reporter = enforcement.Report(ctx, wait.ms)
    answer = wait_until_nodes_enforce_revocation(ctx, answer, wait.ms)
    report = _report_enforcement(ctx, reporter, answer)
    report["complete"] = reporter.get_exit_status() == Exit.OK
    if ctx.json:
        ctx.screen.print_json("member-reach", to_json_value(answer) | report)
    return reporter.get_exit_status()


@member.command()
@click.argument("host", type=HOST)
@pass_session
def reinstate(ctx: CLIContext, *, host: str) -> int:
    """Allow a revoked host name to join again.

    The host joins with a new identity. Its old identity and certificates stay revoked.
    """
    ctx.confirm(f"Allow {host} to join again as a new host?")
    api = ctx.create_api_client()
    result = ctx.unless_done(lambda: api.call(ReinstateMember(host)))
    if ctx.json:
        ctx.screen.print_json(
            "member-reinstate", {"host": host, "state": "free", "changed": result is not None}
        )
    else:
        ctx.screen.line(f"the name {host} is available again; its old certificates stay revoked")
    return Exit.OK


@member.command()
@click.argument("host", metavar="OLD", type=HOST)
@click.argument("new_host", metavar="NEW", type=HOST)
@click.option("--dry-run", is_flag=True, help="Show the resulting names without changing them.")
@pass_session
def rename(ctx: CLIContext, *, host: str, new_host: str, dry_run: bool) -> int:
    """Rename a host. It keeps its identity and renews its certificate automatically."""
    question = f"Rename {host} to {new_host}? Clients will have to use the new name."
    if not dry_run:
        _check_before_prompt(ctx, RenameMember(host, new_host, dry_run=True))
        ctx.confirm(question)
    api = ctx.create_api_client()
    view = ctx.unless_done(lambda: api.call(RenameMember(host, new_host, dry_run=dry_run)))
    changed = view is not None
    view = view or api.call(GetMember(new_host))
    if ctx.json:
        payload = {"before": host, "host": view.member.host, "names": list(view.member.sans)}
        ctx.screen.print_json("member-rename", payload | {"changed": changed, "dry_run": dry_run})
        return Exit.OK
    verb = "would be" if dry_run else "is now"
    ctx.screen.line(f"{host} {verb} {view.member.host}: {', '.join(view.member.sans)}")
    if not dry_run:
        ctx.screen.print_note(
            "the host adopts the new name at its next heartbeat, then renews its certificate"
        )
    return Exit.OK


@member.command()
@click.argument("host", type=HOST)
@click.option(
    "--add",
    "--name",
    "add",
    multiple=True,
    metavar="NAME",
    help="Add a DNS name or IP address. Repeatable.",
)
@click.option(
    "--remove", multiple=True, metavar="NAME", help="Remove a DNS name or IP address. Repeatable."
)
@domains.BELOW_OPTION
@domains.REMOVE_BELOW_OPTION
@click.option("--dry-run", is_flag=True, help="Show the resulting names without changing them.")
@pass_session
def names(
    ctx: CLIContext,
    *,
    host: str,
    add: tuple[str, ...],
    remove: tuple[str, ...],
    below: tuple[str, ...],
    remove_below: tuple[str, ...],
    dry_run: bool,
) -> None:
    """Show or change the SANs in a host's certificate, and the domains for its services.

    The host gets a new certificate automatically, immediately if the primary can reach it.

    With --below, `cert add` on HOST gets a name that nobody has ever had, one label below DOMAIN,
    without an approval. Each such name raises an alert.
    """
    api = ctx.create_api_client()
    request = ChangeMemberDomains(host, below, remove_below, dry_run=dry_run)
    domains.plan(ctx, request)
    view = None
    if add or remove:
        view = ctx.unless_done(
            lambda: api.call(ChangeMemberSANs(host, add, remove, dry_run=dry_run))
        )
    changed = view is not None
    result = api.call(request) if below or remove_below else None
    changed |= bool(result and (result.granted or result.withdrawn))
    view = view or api.call(GetMember(host))
    granted = result.below if result else view.below
    sans = view.member.sans
    ctx.screen.report_all(wildcards.list_problems(sans))
    if ctx.json:
        answer = {"host": view.member.host, "names": list(sans), "dry_run": dry_run}
        answer["below"] = [to_json_value(one) for one in granted]
        answer["withdrawn"] = [to_json_value(one) for one in (result.withdrawn if result else ())]
        ctx.screen.print_json("member-names", answer | {"changed": changed})
        return
    ctx.screen.line(f"{view.member.host}: {', '.join(sans)}")
    verb = "would take" if dry_run else "takes"
    for one in granted:
        ctx.screen.line(f"{view.member.host} {verb} names below {describe_domain(one)}")
    if result:
        domains.print_withdrawals(ctx, request, result)


def _wait_for_revocation_to_propagate(
    ctx: CLIContext, answer: RevocationAnswer, wait: Duration
) -> RevocationAnswer:
    """Wait for a revocation to propagate. Online nodes normally get it within two seconds."""
    try:
        return wait_until_nodes_enforce_revocation(ctx, answer, wait.ms)
    except MeshError:
        return answer  # the revocation succeeded even if polling failed


def wait_until_nodes_enforce_revocation(
    ctx: CLIContext, answer: RevocationAnswer, wait_ms: int
) -> RevocationAnswer:
    """Poll until all online nodes enforce the revocation or `wait_ms` passes.

    Return the latest status.
    """
    if not wait_ms or not answer.lacking:
        return answer
    latest = [answer]

    def poll_revocation_enforcement() -> RevocationAnswer | None:
        latest[0] = ctx.create_api_client().call(GetRevocationPropagation(answer.host))
        return None if latest[0].lacking else latest[0]

    ctx.screen.print_note(f"waiting for {_format_hosts(answer.lacking)}")
    return poll_until_result_or_timeout(poll_revocation_enforcement, wait_ms) or latest[0]


def _report_enforcement(
    ctx: CLIContext, report: enforcement.Report, answer: RevocationAnswer
) -> dict[str, Any]:
    report.add("nodes", Reach(answer.enforced_by, answer.lacking, answer.away), answer.members)
    if answer.standbys and not ctx.json:
        count = "1 standby" if answer.standbys == 1 else f"{answer.standbys} standbys"
        ctx.screen.line(f"replicated to {answer.standbys_durable} of {count}")
    return report.finish(["proxies"], answer.host)
