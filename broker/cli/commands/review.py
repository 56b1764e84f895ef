"""`certmesh review`: review the conflicts that were resolved after a split brain.

Conflicts are resolved automatically, so an open review blocks nothing. Each review shows the change
that was discarded and suggests what to do.
"""

import click

from broker.cli.api.client import APIClient, quote_path_segment
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.arguments import resolve_id_from_prefix_or_host
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.output import Screen
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339, short_id
from broker.common.duration import format_age
from broker.common.sentences import Command, Wording
from broker.wire.cluster import failover
from broker.wire.journal.records.failover import (
    GAP_RULES,
    RESTORED_SERVICE_RULE,
    THEFT_RULE,
    THEFT_RULES,
)

REVIEWS_ROUTE = "/v1/reviews"
MARGIN = "  "
INVITE_KINDS = frozenset({"invite", "withdrawn", "overused"})
"""Review kinds whose subject is an invite ID."""


@click.group(cls=CommandGroup)
def review() -> None:
    """Review a gap, or the results of a merge, restore or theft."""


@review.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List open reviews, oldest first, with suggested actions."""
    view = ctx.create_api_client().get(REVIEWS_ROUTE, failover.MergeConflictListView)
    if ctx.json:
        ctx.screen.print_json("review-list", to_json_value(view))
        return
    if not view.reviews:
        ctx.screen.line("nothing to review")
        return
    now = wall_clock_s()
    for entry in view.reviews:
        subject = short_id(entry.subject) if entry.kind in INVITE_KINDS else entry.subject
        name = f"{entry.kind} {subject}" if subject != entry.kind else entry.kind
        ctx.screen.line(f"{short_id(entry.review_id)}  {name}, {format_age(entry.at, now)}")
        _print_wrapped(ctx.screen, _describe_conflict_resolution(entry))
        _print_suggested_actions(ctx.screen, entry)
        ctx.screen.line()
    ctx.screen.line(t"to mark one as reviewed: {Command('certmesh review close ID')}")
    if view.total > len(view.reviews):
        ctx.screen.print_note(f"{view.total} reviews in total; close these to see the rest")


@review.command()
@click.argument("review_id", metavar="ID")
@pass_session
def show(ctx: CLIContext, *, review_id: str) -> None:
    """Show both sides of a conflict.

    ID can be a review ID, a prefix of one, or the review's subject.
    """
    entry = _find_merge_conflict(ctx.create_api_client(), review_id)
    if ctx.json:
        ctx.screen.print_json("review-show", to_json_value(entry))
        return
    _print_wrapped(ctx.screen, _describe_conflict_resolution(entry), margin="")
    ctx.screen.line()
    sides = [
        ("kept", _describe_one_conflicting_record(entry.kept_side)),
        ("", entry.kept),
        ("discarded", _describe_one_conflicting_record(entry.lost_side)),
        ("", entry.lost),
    ]
    decided = ("decided", f"{format_rfc3339(entry.at)}, journal entry {entry.sequence}")
    ctx.screen.print_label_value_pairs(
        [decided]
        if entry.kind in {*GAP_RULES, *THEFT_RULES, RESTORED_SERVICE_RULE}
        else [*sides, decided]
    )
    ctx.screen.line()
    _print_suggested_actions(ctx.screen, entry, margin="")
    ctx.screen.line(
        t"to mark it as reviewed: {Command(f'certmesh review close {short_id(entry.review_id)}')}"
    )


@review.command()
@click.argument("review_id", metavar="ID")
@pass_session
def close(ctx: CLIContext, *, review_id: str) -> None:
    """Mark an item as reviewed, or dismiss a theft.

    ID can be a review ID, a prefix of one, or the review's subject.
    """
    api = ctx.create_api_client()
    entry = _find_merge_conflict(api, review_id)
    if entry.kind == THEFT_RULE:
        ctx.confirm(f"Dismiss the theft of {entry.subject} and all its remaining steps?")
    resolved_id = entry.review_id
    api.call(failover.CloseMergeConflictReview(resolved_id))
    if ctx.json:
        ctx.screen.print_json("review-close", {"review_id": resolved_id, "state": "closed"})
    else:
        ctx.screen.line(f"review {short_id(resolved_id)} closed")


def _find_merge_conflict(api: APIClient, id_or_subject: str) -> failover.MergeConflictListEntry:
    view = api.get(REVIEWS_ROUTE, failover.MergeConflictListView)
    if view.total > len(view.reviews):
        match = quote_path_segment(id_or_subject.lower())
        view = api.get(f"{REVIEWS_ROUTE}?match={match}", failover.MergeConflictListView)
    reviews = {entry.review_id: entry for entry in view.reviews}
    candidates = [(review_id, entry.subject) for review_id, entry in reviews.items()]
    return reviews[resolve_id_from_prefix_or_host(id_or_subject, candidates, "open review")]


def _describe_conflict_resolution(entry: failover.MergeConflictListEntry) -> Wording:
    """Describe how a conflict was resolved, or list both sides if it has no description."""
    return entry.marked_said or f"kept {entry.kept}; discarded {entry.lost}"


def _describe_one_conflicting_record(side: failover.MergeConflictSideView | None) -> str:
    if side is None or not side.by:
        return "-"
    addresses = f" at {', '.join(side.addresses)}" if side.addresses else ""
    description = side.value or f"{side.host}{addresses}"
    when = f", {format_rfc3339(side.at)}" if side.at else ""
    return f"{description or '-'} (by {side.by}{when})"


def _print_suggested_actions(
    screen: Screen, entry: failover.MergeConflictListEntry, margin: str = MARGIN
) -> None:
    for number, text in enumerate(entry.marked_todo):
        mark = "do: " if number == 0 else "    "
        if entry.kind == RESTORED_SERVICE_RULE:  # its commands must survive pasting
            screen.line(margin + mark + text)
        else:
            _print_wrapped(screen, text, margin=margin, mark=mark)


def _print_wrapped(screen: Screen, text: Wording, *, margin: str = MARGIN, mark: str = "") -> None:
    screen.print_wrapped(margin + mark, text)
