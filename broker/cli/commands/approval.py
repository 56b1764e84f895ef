"""`certmesh approval`: approve or deny requests from joining hosts, ACME clients and services.

A four-word verification phrase is shown on both machines. Only the host that owns the key being
certified can show the same phrase.
"""

import click

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session, share_option
from broker.cli.terminal.arguments import matches_id_or_host, resolve_id_from_prefix_or_host
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import redraw_forever
from broker.common.clock import wall_clock_s
from broker.common.display import wildcards
from broker.common.display.formatting import group_digits, short_id
from broker.common.duration import format_age, format_due_in
from broker.common.errors import (
    ApprovalExpiredError,
    ConflictError,
    NameNotAllowedError,
    NotFoundError,
)
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence, Wording
from broker.common.text import abbreviate_list
from broker.wire.hosts.approval import (
    SERVICE_METHOD,
    ApprovalListView,
    DecideApproval,
    GetApproval,
    JoinApprovalRequest,
)
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.stored_wording import read_commands

REQUEST_KINDS = {
    "acme": "Certificate request (ACME)",
    SERVICE_METHOD: "Certificate request (service)",
}
"""By method, the requests that are not from a joining host."""


@click.group(cls=CommandGroup)
def approval() -> None:
    """Approve or deny requests of hosts, services and devices."""


@approval.command("list")
@click.option("--all", "every", is_flag=True, help="Include decided requests.")
@click.option("--watch", is_flag=True, help="Refresh every two seconds until Ctrl-C.")
@pass_session
def list_(ctx: CLIContext, *, every: bool, watch: bool) -> None:
    """List waiting requests, oldest first."""
    if watch:
        redraw_forever(ctx.screen, lambda: _print_join_requests(ctx, every=every))
    _print_join_requests(ctx, every=every)


def _get_noun(request: JoinApprovalRequest) -> str:
    return {SERVICE_METHOD: "service", "acme": "device"}.get(request.method, "host")


def _format_state(request: JoinApprovalRequest) -> str:
    return "waiting" if request.state == "pending" else request.state


def _print_join_requests(ctx: CLIContext, *, every: bool) -> None:
    path = "/v1/approvals" if every else "/v1/approvals?state=pending"
    view = ctx.create_api_client().get(path, ApprovalListView)
    if ctx.json:
        ctx.screen.print_json("approval-list", to_json_value(view))
    elif not view.approvals:
        ctx.screen.line("no waiting requests")
    else:
        now = wall_clock_s()
        ctx.screen.print_table(
            ("ID", "NAME", "KIND", "WORDS", "FROM", "STATE", "AGE"),
            [
                (
                    short_id(entry.approval_id),
                    entry.host,
                    _get_noun(entry),
                    "  ".join(entry.words) or "-",
                    entry.source,
                    _format_state(entry),
                    format_age(entry.requested_at, now),
                )
                for entry in view.approvals
            ],
        )
        for entry in view.approvals:
            if entry.state != "pending":
                continue
            if kind := REQUEST_KINDS.get(entry.method):
                names = ", ".join(entry.sans)
                ctx.screen.print_note(
                    t"{entry.host}: {kind} for {names}; {read_commands(entry.note)}"
                )
            elif entry.note:
                ctx.screen.print_note(t"{entry.host}: {read_commands(entry.note)}")


@approval.command()
@click.argument("approval_id", metavar="ID")
@pass_session
def show(ctx: CLIContext, *, approval_id: str) -> None:
    """Show a request and its verification phrase.

    ID can be a request ID, a prefix of one, or a host name.
    """
    api = ctx.create_api_client()
    resolved_id = _find_request(api, approval_id, "").approval_id
    view = api.call(GetApproval(resolved_id))
    if ctx.json:
        ctx.screen.print_json("approval-show", to_json_value(view))
    else:
        ctx.screen.print_label_value_pairs(
            _build_approval_summary_rows(view.approval, wall_clock_s())
        )


def _build_approval_summary_rows(
    request: JoinApprovalRequest, now: int
) -> list[tuple[str, Wording]]:
    decision = (
        f"{request.state} by {request.operator}" if request.operator else _format_state(request)
    )
    kind = REQUEST_KINDS.get(request.method)
    is_service = request.method == SERVICE_METHOD
    return [
        *([("request", kind)] if kind else ()),
        (_get_noun(request), request.host),
        *(() if is_service else [("words", "  ".join(request.words))]),
        ("names", ", ".join(request.sans) or "-"),
        ("from", request.source if kind else f"{request.source} ({request.method})"),
        *(() if is_service else [("key", group_digits(request.key_fingerprint))]),
        ("requested", format_age(request.requested_at, now)),
        (
            "expires in",
            format_due_in(request.expires_at, now) if request.state == "pending" else "-",
        ),
        ("state", f"{decision}: {request.reason}" if request.reason else decision),
        ("note", read_commands(request.note) or "-"),
    ]


@approval.command()
@click.argument("approval_id", metavar="ID", default="")
@click.option(
    "--from",
    "host",
    default="",
    metavar="HOST",
    help="Instead of ID: list all waiting requests of this host's services, and approve them.",
)
@click.option("--reason", default="", help="Reason to record in the audit log.")
@share_option
@pass_session
def approve(ctx: CLIContext, *, approval_id: str, host: str, reason: str, share: bool) -> int:
    """Approve a request.

    First check that the joining host or the ACME client shows the same verification phrase. A
    service has none, so check its host and its names. ID can be a request ID, a prefix of one, or
    the name of a host or service.
    """
    if bool(approval_id) == bool(host):
        raise click.UsageError("give either an ID or --from HOST")
    if host and share:
        raise click.UsageError("--share takes one request; give its ID instead of --from")
    if host:
        return _approve_services(ctx, host.lower(), reason)
    _approve_or_deny_join_request(ctx, approval_id, "approve", reason, share=share)
    return Exit.OK


def _approve_services(ctx: CLIContext, host: str, reason: str) -> int:
    """Approve by ID, so that the host cannot change a request after the operator has read it."""
    api = ctx.create_api_client()
    pending = api.get("/v1/approvals?state=pending", ApprovalListView).approvals
    requests = [one for one in pending if (one.method, one.source) == (SERVICE_METHOD, host)]
    by_note: dict[str, list[JoinApprovalRequest]] = {}
    for request in requests:
        by_note.setdefault(request.note, []).append(request)
    for note, group in by_note.items():
        ctx.screen.print_note(t"{read_commands(note)}:")
        for request in group:
            ctx.screen.print_note(f"  {request.host}: {', '.join(request.sans)}")
    if requests:
        ctx.confirm(f"Grant {host} these names?")
    approved = []
    for request in requests:
        decision = DecideApproval(
            request.approval_id, approve=True, reason=reason, method=SERVICE_METHOD
        )
        try:
            approved.append(api.call(decision).approval)
        except (ApprovalExpiredError, ConflictError, NameNotAllowedError, NotFoundError) as error:
            hint = Sentence(t"; {error.marked_hint}") if error.hint else ""
            ctx.screen.warn(
                ProblemCode.SERVICE_PROBLEM,
                t"{request.host} was not approved: {error.marked_detail}{hint}",
                request.host,
            )
    ctx.screen.report_all(wildcards.list_problems([name for one in approved for name in one.sans]))
    if ctx.json:
        view = to_json_value(ApprovalListView(tuple(approved)))
        ctx.screen.print_json("approval-approve-from", view | {"changed": bool(approved)})
    elif approved:
        ctx.screen.line(f"approved {abbreviate_list([one.host for one in approved])}")
        ctx.screen.print_note(f"{host} gets the certificates at its next attempt")
    elif not requests:
        ctx.screen.line(f"no service of {host} has a waiting request")
    return Exit.OK if len(approved) == len(requests) else Exit.ATTENTION


@approval.command()
@click.argument("approval_id", metavar="ID")
@click.option(
    "--reason", default="", help="Reason to record in the audit log and send to the host."
)
@pass_session
def deny(ctx: CLIContext, *, approval_id: str, reason: str) -> None:
    """Deny a request."""
    _approve_or_deny_join_request(ctx, approval_id, "deny", reason)


def _approve_or_deny_join_request(
    ctx: CLIContext, approval_id: str, verdict: str, reason: str, *, share: bool = False
) -> None:
    api = ctx.create_api_client()
    request = _find_pending_or_latest_request(api, approval_id)
    if share and request.method != SERVICE_METHOD:
        raise click.UsageError("--share applies only to the request of a service")
    method = request.method
    approve = verdict == "approve"
    is_by_name = approval_id.lower() == request.host
    if approve and is_by_name and (method, request.state) == (SERVICE_METHOD, "pending"):
        _require_not_replaced(ctx, api, request)
    view = api.call(
        DecideApproval(request.approval_id, approve, reason=reason, method=method, share=share)
    )
    ctx.screen.report_all(wildcards.list_problems(view.approval.sans if approve else ()))
    if ctx.json:
        ctx.screen.print_json(
            f"approval-{verdict}",
            to_json_value(view) | {"changed": view.approval.state != request.state},
        )
    else:
        ctx.screen.line(f"{view.approval.host}: {view.approval.state}")
        if view.approval.method == "acme" and view.approval.state == "approved":
            ctx.screen.print_note("the ACME client gets its certificate at its next attempt")
        elif method == SERVICE_METHOD and view.approval.state == "approved":
            member = view.approval.source
            names = ", ".join(view.approval.sans)
            ctx.screen.print_note(f"{member} gets a certificate for {names} at its next attempt")


def _require_not_replaced(ctx: CLIContext, api: APIClient, request: JoinApprovalRequest) -> None:
    """Keep a host from changing a service's names between `approval show` and an approval."""
    for old in api.get("/v1/approvals?state=expired", ApprovalListView).approvals:
        is_match = (old.method, old.host) == (SERVICE_METHOD, request.host)
        if is_match and old.expires_at > request.requested_at:
            command = ctx.format_command(f"approval approve {short_id(request.approval_id)}")
            raise ConflictError(
                f"an earlier request for {request.host} was withdrawn; {request.source} now asks "
                f"for {', '.join(request.sans)}",
                hint=t"if that is right: {command}",
            )


def _find_pending_or_latest_request(api: APIClient, id_or_host: str) -> JoinApprovalRequest:
    """Return the matching pending request, or else the latest decided one.

    The fallback makes it safe to repeat a decision.

    Raises:
        NotFoundError: No request matches.
        ConflictError: Several pending requests match.
    """
    try:
        return _find_request(api, id_or_host, "?state=pending")
    except NotFoundError:
        requests = api.get("/v1/approvals", ApprovalListView).approvals
        decided = [
            entry
            for entry in requests
            if matches_id_or_host(id_or_host, entry.approval_id, entry.host)
        ]
        if not decided:
            raise
        return max(decided, key=lambda entry: entry.requested_at)


def _find_request(api: APIClient, id_or_host: str, query: str) -> JoinApprovalRequest:
    requests = api.get(f"/v1/approvals{query}", ApprovalListView).approvals
    candidates = [(entry.approval_id, entry.host) for entry in requests]
    resolved_id = resolve_id_from_prefix_or_host(
        id_or_host, candidates, "waiting request" if query else "request"
    )
    return next(entry for entry in requests if entry.approval_id == resolved_id)
