"""`certmesh standby`: manage standbys and planned switchovers.

Exit status: 5 if the local CA key is locked; 8 if --wait times out; 9 if this node is not the
primary, the request conflicts with another node's role, or failover is blocked.
"""

from contextlib import suppress
from typing import Any

import click

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node import removal
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.terminal.arguments import HOST
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.display import health, standby_text
from broker.common.duration import Duration
from broker.common.errors import ConflictError, MeshError, NotPrimaryError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Sentence, Wording
from broker.common.settings.loading import load_layers
from broker.common.settings.shared import FEATURES
from broker.wire.cluster.backup_copies import GetBackupCopies
from broker.wire.cluster.failover import (
    ListStandbys,
    NominateStandby,
    PromoteNode,
    PromotionAnswer,
    RemoveStandby,
    StandbyListEntry,
    StandbyListView,
    StepDown,
    StepDownAnswer,
    TriggerRosterSync,
)
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.node import GetNode, NodeView, StatusView

ROLE_CHANGE_TIMEOUT_MS = 20_000
"""Longer than the admin API's broker timeout, so that its error message reaches the user."""
PROMOTE_WAIT = Duration(60_000)
"""Replacing an unresponsive primary takes a few ticks; a handover takes seconds."""
STEP_DOWN_WAIT = Duration(15_000)

ROLE_CODES = frozenset(
    {
        ProblemCode.LEDGER_UNWRITABLE,
        ProblemCode.PRIMARY_RESTRICTED,
        ProblemCode.PRIMARY_SILENT,
        ProblemCode.STANDBY_INCOMPLETE,
        ProblemCode.STANDBY_NOT_READY,
    }
)


@click.group(cls=CommandGroup)
def standby() -> None:
    """Manage hot standbys and failover."""


@standby.command("list")
@pass_session
def list_(ctx: CLIContext) -> int:
    """Show the standbys in failover order. Exits with status 3 if any of them needs attention."""
    removal.warn_if_outdated(ctx)
    view = ctx.create_api_client().call(ListStandbys())
    problems = _fetch_role_problems(ctx)
    if view.reviews:
        phrase = "item needs" if view.reviews == 1 else "items need"
        text = Sentence(t"{view.reviews} {phrase} review: {ctx.format_command('review list')}")
        problems.append(build_warning(ProblemCode.REVIEW_MERGE_CONFLICT, text))
    warnings = [problem.marked_text for problem in problems]
    if ctx.json:
        ctx.screen.report_all(problems)
        ctx.screen.print_json("standby-list", to_json_value(view) | {"attention": warnings})
    else:
        _print_standbys(ctx, view, warnings)
    return Exit.ATTENTION if warnings else Exit.OK


def _fetch_role_problems(ctx: CLIContext) -> list[Problem]:
    """Return the broker's problems with the key holders, which combine those of one cause."""
    status = ctx.create_api_client().get("/v1/status?limit=1", StatusView)
    found = health.collect_health_problems(status, ctx.format_command)
    unready = {line.host for line in standby_text.list_unready_standbys(status.standbys)}
    shown = [p for p in found if p.code in ROLE_CODES and not p.node]
    # For a standby that is offline and has expired, the broker lists only the expiry.
    shown += (p for p in found if p.code == ProblemCode.MEMBER_EXPIRED and p.subject in unready)
    shown += status.takeover.obstacles if status.takeover else ()
    return [build_warning(p.code, p.marked_text, p.subject) for p in shown]


def _print_standbys(ctx: CLIContext, view: StandbyListView, warnings: list[Sentence]) -> None:
    screen = ctx.screen
    primary = view.primary or "unknown"
    headline = ("primary", f"{primary}   term {view.term}   mode {view.mode}")
    screen.print_label_value_pairs([headline, ("this host", f"{view.host}   {view.phase}")])
    screen.line()
    screen.print_table(
        standby_text.HEADINGS,
        standby_text.build_key_holder_table_rows(view.lines, view.host, wall_clock_s()),
    )
    screen.line()
    for warning in warnings:
        screen.line(t"warning   {warning}")
    if not standby_text.list_standbys(view.lines):
        screen.line(t"no standby: {ctx.format_command('standby nominate HOST')}")
    elif not warnings and any(line.state == "ready" for line in view.lines):
        screen.line("ok")


@standby.command()
@click.argument("host", type=HOST)
@click.option(
    "--wait",
    type=DURATION,
    help="Wait this long for the standby to be ready; exit with status 8 on timeout.",
)
@click.option("--share", is_flag=True, help="Allow its services to keep the names of HOST itself.")
@pass_session
def nominate(ctx: CLIContext, *, host: str, wait: Duration | None, share: bool) -> int:
    """Add HOST as a standby.

    HOST receives the CA key so that it can take over.
    """
    api = ctx.create_api_client()
    started_ms = boottime_ms()
    # The CA accepts a repeated nomination until the member has fetched the key.
    was_listed = ctx.json and any(line.host == host for line in api.call(ListStandbys()).lines)
    nominated = ctx.unless_done(lambda: api.call(NominateStandby(host, share=share)))
    changed = {"changed": nominated is not None and not was_listed}
    if not ctx.node_option:
        _note_what_standby_needs(ctx, host)
    if wait is None:
        nominated_text = f"{host} is nominated and will fetch the CA key automatically"
        message = nominated_text if nominated is not None else f"{host} is a standby"
        _print_message_or_json(ctx, "standby-nominate", message, {"detail": message} | changed)
        return Exit.OK
    watch = _StandbyNominationWatcher(ctx, api, host)
    ready = poll_until_result_or_timeout(watch.poll, wait.ms)
    took_s = (boottime_ms() - started_ms) / 1000
    payload = {"host": host, "state": watch.state, "ready": ready is not None, "took_s": took_s}
    payload |= changed
    if ready is None:
        message = f"{host} is not ready yet: {watch.reason}"
        _print_message_or_json(
            ctx, "standby-nominate", message, payload | {"reason": watch.reason, "hint": watch.hint}
        )
        if watch.hint:
            ctx.screen.print_note(t"do: {watch.hint}")
        return Exit.WAITING
    _print_message_or_json(
        ctx, "standby-nominate", f"{host} is ready after {took_s:.1f} s", payload
    )
    return Exit.OK


def _note_what_standby_needs(ctx: CLIContext, host: str) -> None:
    """Say what does not reach a new standby by itself."""
    own = load_layers(ctx.settings_file).own
    titles = [f.title for f in FEATURES.values() if own.get(f.keys[0]) and f.is_on(ctx.settings)]
    if titles:
        ctx.screen.print_note(
            t"to keep {', '.join(titles)} after a failover: {ctx.format_command('config share')}"
        )
    if ctx.settings.listen.acme and not ctx.settings.acme.url:
        ctx.screen.print_note(
            t"ACME clients need a DNS record for {host}: {ctx.format_command('acme show')}"
        )


class _StandbyNominationWatcher:
    """Polls the state of a nominated standby and prints obstacles, or with -v each change."""

    def __init__(self, ctx: CLIContext, api: APIClient, host: str) -> None:
        self._ctx = ctx
        self._api = api
        self._host = host
        self.state = ""
        self.reason = "no status received"
        self.hint: Wording = ""

    def poll(self) -> StandbyListEntry | None:
        """Return the standby's entry once it is ready, or None until then.

        Raises:
            ConflictError: The nomination was withdrawn.
        """
        entries = self._api.call(ListStandbys()).lines
        entry = next((entry for entry in entries if entry.host == self._host), None)
        if entry is None:
            if self.state:
                raise ConflictError(
                    f"{self._host} was {self.state}, but is no longer a standby candidate"
                )
            return None
        reason = standby_text.format_standby_state(entry)
        needs_operator = bool(entry.hint) or entry.state in {"away", "locked", "unreachable"}
        if reason != self.reason and (needs_operator or self._ctx.verbose):
            self._ctx.screen.print_note(f"{self._host}  {reason}")
        self.state = entry.state
        self.reason = reason
        self.hint = entry.marked_hint
        return entry if entry.state == "ready" else None


@standby.command()
@click.argument("host", type=HOST)
@pass_session
def remove(ctx: CLIContext, *, host: str) -> int:
    """Remove a standby or cancel its nomination."""
    api = ctx.create_api_client()
    with suppress(MeshError):  # the removal itself reports what is wrong
        _warn_if_last_copy(ctx, api, host)
    ctx.confirm(f"Remove {host} as a standby?")
    removed = ctx.unless_done(lambda: api.call(RemoveStandby(host)))
    negation = "no longer" if removed is not None else "not"
    _print_message_or_json(
        ctx,
        "standby-remove",
        f"{host} is {negation} a standby",
        {"host": host, "changed": removed is not None},
    )
    if removed is not None:
        command = ctx.format_command(f"host revoke {host} --stolen")
        ctx.screen.print_note(
            t"if it received the CA key, it may still have a copy; to report a theft: {command}"
        )
    return Exit.OK


def _warn_if_last_copy(ctx: CLIContext, api: APIClient, host: str) -> None:
    """Warn if no host but the primary would have the CA's records without this standby."""
    standbys = [entry for entry in api.call(ListStandbys()).lines if entry.role == "standby"]
    if [entry.host for entry in standbys] != [host]:
        return
    copies = api.call(GetBackupCopies()).copies
    has_keeper = any(holder.is_keeper for holder in copies.holders)
    often_off = standbys[0].often_off  # such a host is a keeper only if it is named
    is_passed_over = copies.mode == "auto" and often_off and not has_keeper
    if copies.mode != "off" and not is_passed_over:
        return
    choice = host if often_off else "auto"
    ctx.screen.warn(
        ProblemCode.BACKUP_LAST_COPY,
        t"{host} is the last standby, and no host would keep a copy of the CA's backup; to have "
        t"one kept, run this afterward: {ctx.format_command(f'backup copies {choice}')}",
        host,
    )


@standby.command()
@click.option(
    "--force",
    is_flag=True,
    help="Promote even if this host is behind or isolated. The CA must be unlocked.",
)
@click.option("--dry-run", is_flag=True, help="Show what would happen.")
@click.option(
    "--wait",
    type=DURATION,
    default=PROMOTE_WAIT,
    help="How long to wait to become primary (default: 60s; 0s to not wait).",
)
@pass_session
def promote(ctx: CLIContext, *, force: bool, dry_run: bool, wait: Duration) -> int:
    """Make this node the primary.

    A running primary hands over its role; an unresponsive one is replaced. On a caretaker (a
    primary in restricted mode) or an isolated primary, this confirms that the other key holders are
    down and lifts the restrictions. --force may lose changes that only the old primary has. On a
    restored node that has found the old machine running, or on a held copy of a key holder's disk,
    --force stops the other machine.
    """
    if force and not dry_run:
        ctx.confirm(_choose_force_question(ctx))
    api = ctx.create_api_client(ROLE_CHANGE_TIMEOUT_MS)
    started_ms = boottime_ms()
    answer = ctx.unless_done(lambda: api.call(PromoteNode(force=force, dry_run=dry_run)))
    if answer is None:
        this_node = api.call(GetNode())
        payload = to_json_value(PromotionAnswer("confirmed", this_node.term))
        payload |= {"dry_run": dry_run, "changed": False}
        _print_message_or_json(
            ctx, "standby-promote", f"{this_node.host} is primary, term {this_node.term}", payload
        )
        return Exit.OK
    if dry_run or answer.outcome in ("would", "confirmed", "released") or not wait:
        _print_message_or_json(
            ctx,
            "standby-promote",
            _describe_promotion(answer),
            to_json_value(answer) | {"changed": True, "dry_run": dry_run},
        )
        return Exit.OK
    if force:
        ctx.screen.print_note("repeat any revocations that only another key holder had")
    if answer.outcome == "asked":
        ctx.screen.print_note(answer.detail or "the primary was asked to hand over")
    node = poll_until_result_or_timeout(lambda: _get_node_status_if_primary(api), wait.ms)
    took_s = (boottime_ms() - started_ms) / 1000
    payload = to_json_value(answer) | {
        "changed": True,
        "dry_run": False,
        "primary": node is not None,
        "took_s": took_s,
    }
    if node is None:
        reason = (
            _fetch_failover_blocked_reason(api)
            or answer.detail
            or "the primary has not handed over"
        )
        _print_message_or_json(
            ctx, "standby-promote", f"not the primary yet: {reason}", payload | {"withheld": reason}
        )
        return Exit.WAITING
    message = f"{node.host} is primary, term {node.term}, after {took_s:.1f} s"
    _print_message_or_json(ctx, "standby-promote", message, payload | {"term": node.term})
    return Exit.OK


def _choose_force_question(ctx: CLIContext) -> str:
    with suppress(MeshError):  # the promotion itself reports these
        api = ctx.create_api_client()
        if not ctx.print_request and api.call(GetNode()).held:
            preview = api.call(PromoteNode(force=True, dry_run=True))
            if preview.replaces_running_ca:
                ctx.screen.print_note(preview.detail)
                return "Stop that CA, and give up its changes since the backup?"
    return "Promote this host even though it may be behind or isolated?"


def _describe_promotion(answer: PromotionAnswer) -> str:
    summary = {
        "would": f"would become primary, term {answer.term}",
        "confirmed": f"confirmed as unrestricted primary, term {answer.term}",
        "asked": "the primary was asked to hand over",
        "promoted": f"primary, term {answer.term}",
        "released": "no longer held",
    }.get(answer.outcome, f"{answer.outcome}, term {answer.term}")
    return f"{summary}: {answer.detail}" if answer.detail else summary


def _get_node_status_if_primary(api: APIClient) -> NodeView | None:
    node = api.call(GetNode())
    return node if node.role == "primary" and node.phase != "pending" else None


def _fetch_failover_blocked_reason(api: APIClient) -> str:
    try:
        return api.call(ListStandbys()).withheld
    except MeshError:
        return ""


@standby.command("step-down")
@click.option(
    "--to",
    "successor",
    default="",
    metavar="HOST",
    help="Standby to promote (default: the first ready one).",
)
@click.option(
    "--wait",
    type=DURATION,
    default=STEP_DOWN_WAIT,
    help="How long to wait for the new primary (default: 15s; 0s to not wait).",
)
@pass_session
def step_down(ctx: CLIContext, *, successor: str, wait: Duration) -> int:
    """Hand over the primary role to a standby. Fails if no standby is ready."""
    target = successor or "the first ready standby"
    ctx.confirm(f"Hand over the primary role to {target}?")
    api = ctx.create_api_client(ROLE_CHANGE_TIMEOUT_MS)
    started_ms = boottime_ms()
    try:
        answer = api.call(StepDown(successor=successor))
    except NotPrimaryError as error:
        if not successor or error.leader != successor:
            raise
        payload = {
            "successor": successor,
            "term": api.call(GetNode()).term,
            "took_over": True,
            "changed": False,
        }
        _print_message_or_json(
            ctx, "standby-step-down", f"{successor} is already the primary", payload
        )
        return Exit.OK
    payload = to_json_value(answer) | {"changed": True}
    if not wait or not answer.successor:
        _print_message_or_json(
            ctx,
            "standby-step-down",
            f"{answer.successor or 'no standby'} was asked to take over",
            payload,
        )
        return Exit.OK if answer.successor else Exit.ATTENTION
    ctx.screen.print_note(f"{answer.successor} was asked to take over")
    node = poll_until_result_or_timeout(
        lambda: _get_status_if_successor_is_primary(api, answer), wait.ms
    )
    took_s = (boottime_ms() - started_ms) / 1000
    payload |= {"took_over": node is not None, "took_s": took_s}
    if node is None:
        timeout_message = Sentence(
            t"{answer.successor} has not taken over yet: {ctx.format_command('standby list')}"
        )
        _print_message_or_json(ctx, "standby-step-down", timeout_message, payload)
        return Exit.WAITING
    message = f"{answer.successor} is primary, term {node.term}, after {took_s:.1f} s"
    _print_message_or_json(ctx, "standby-step-down", message, payload | {"term": node.term})
    return Exit.OK


def _get_status_if_successor_is_primary(api: APIClient, answer: StepDownAnswer) -> NodeView | None:
    """Until it hears of a new term, the node names the primary through which it once joined."""
    node = api.call(GetNode())
    primary = node.mesh.primary if node.mesh else None
    is_named = primary is not None and primary.host == answer.successor
    return node if is_named and node.role != "primary" and node.term > answer.term else None


@standby.command()
@pass_session
def sync(ctx: CLIContext) -> None:
    """Synchronize with the primary now.

    Fetches new journal entries and sends any that the primary lacks.
    """
    ctx.create_api_client().call(TriggerRosterSync())
    _print_message_or_json(ctx, "standby-sync", "synchronization started")


def _print_message_or_json(
    ctx: CLIContext, command: str, message: Wording, payload: dict[str, Any] | None = None
) -> None:
    if ctx.json:
        ctx.screen.print_json(command, payload or {"detail": message})
    else:
        ctx.screen.line(message)
