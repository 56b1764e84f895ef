"""`certmesh audit`: read the audit log and verify its hash chain."""

import json
from pathlib import Path
from urllib.parse import urlencode

import click
from msgspec.structs import asdict

from broker.cli.commands.audit import export as audit_export
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.display.audit_text import describe_audit_entry
from broker.common.display.formatting import format_count, format_rfc3339
from broker.common.runtime.exit_codes import Exit
from broker.wire.cluster.audit import (
    EMPTY_BYTES_TEXT,
    AuditLogEntry,
    AuditView,
    VerifyAudit,
)
from broker.wire.journal.hash_chain import verify_audit_export

TIMESTAMP_FIELDS = frozenset({"not_before", "not_after", "renew_at", "expires_at"})
HEX_DIGITS = frozenset("0123456789abcdef")
ID_WIDTH = 13
TEXT_WIDTH = 40
REASON_WIDTH = 200
"""Longer than other fields, because operators often look for the reason for a revocation."""
HIDDEN_FIELDS = frozenset({"kept_side", "lost_side"})
"""Machine-readable fields that duplicate the text in other fields of the entry."""
EXPORT_PAGE_SIZE = 500
VERIFY_TIMEOUT_MS = 120_000
"""Verifying a million entries takes many seconds."""


@click.group(cls=CommandGroup)
def audit() -> None:
    """Read, verify and export the audit log."""


@audit.command()
@click.option("--after", type=int, default=None, metavar="N", help="Start after entry number N.")
@click.option("--limit", default=50, show_default=True, help="Maximum number of entries to show.")
@click.option("--search", metavar="WORDS", help="Show only entries that contain all these words.")
@pass_session
def show(ctx: CLIContext, *, after: int | None, limit: int, search: str | None) -> None:
    """Show audit log entries, by default the most recent.

    A search ignores case and accents, and shows the most recent matches.
    """
    if search:
        view = _search(ctx, search, after=after or 0, limit=limit)
    else:
        start = -1 if after is None else after
        view = ctx.create_api_client().get(f"/v1/audit?after={start}&limit={limit}", AuditView)
    if ctx.json:
        ctx.screen.print_json("audit-show", to_json_value(view))
        return
    ctx.screen.print_table(
        ("ENTRY", "TIME", "TERM", "EVENT", "BY", "DETAILS"),
        [_format_audit_row(entry) for entry in view.rows],
    )


def _search(ctx: CLIContext, words: str, *, after: int, limit: int) -> AuditView:
    """Search backward until there are `limit` matches. Each request covers a part of the log."""
    api = ctx.create_api_client()
    rows: list[AuditLogEntry] = []
    before = 0
    while True:
        query = urlencode({"about": words, "before": before, "limit": limit - len(rows)})
        view = api.get(f"/v1/audit/search?{query}", AuditView)
        rows[:0] = (entry for entry in view.rows if entry.sequence > after)
        before = view.next_before if view.next_before > max(after, 0) + 1 else 0
        if not before or len(rows) >= limit:
            return AuditView(tuple(rows), view.head_sequence, before)


def _format_audit_row(entry: AuditLogEntry) -> tuple[str, ...]:
    fields = {name: value for name, value in entry.fields.items() if name not in HIDDEN_FIELDS}
    abbreviated = ((name, _abbreviate_field(name, value)) for name, value in fields.items())
    pairs = (f"{name}={text}" for name, text in abbreviated if text and text != EMPTY_BYTES_TEXT)
    details = "  ".join((describe_audit_entry(entry), *pairs))
    at = format_rfc3339(entry.at)
    return (str(entry.sequence), at, str(entry.term), entry.event, entry.actor, details)


def _abbreviate_field(name: str, value: object) -> str:
    """Abbreviate a field value for the table. `--json` prints it in full."""
    if isinstance(value, int) and name in TIMESTAMP_FIELDS:
        return format_rfc3339(value)
    text = value if isinstance(value, str) else json.dumps(value, default=str)
    text_limit = REASON_WIDTH if name == "reason" else TEXT_WIDTH
    limit = ID_WIDTH if not set(text) - HEX_DIGITS else text_limit
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


@audit.command()
@click.option(
    "--file",
    "export",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Verify an exported file instead, without contacting a node.",
)
@pass_session
def verify(ctx: CLIContext, *, export: Path | None) -> int:
    """Verify the hash chain of the audit log.

    Recomputes the chain from the first entry and compares it with the hashes that hosts have
    recorded. Exits with status 1 if the chain is broken or a host has recorded a different one.
    """
    if export is not None:
        return _verify_audit_export_file(ctx, export)
    verdict = ctx.create_api_client(VERIFY_TIMEOUT_MS).call(VerifyAudit())
    is_intact = verdict.first_bad is None
    contradicting = verdict.contradicted_by
    if ctx.json:
        ctx.screen.print_json(
            "audit-verify", to_json_value(verdict) | {"ok": is_intact and not contradicting}
        )
        return Exit.OK if is_intact and not contradicting else Exit.FAILED
    if is_intact:
        ctx.screen.line(
            f"ok    {format_count(verdict.rows, 'entry', 'entries')}, head {verdict.head_hash}"
        )
    else:
        ctx.screen.line(f"fail  entry {verdict.first_bad}: {verdict.detail}")
    if contradicting:
        ctx.screen.line(f"fail  a different hash chain was recorded by {', '.join(contradicting)}")
        command = ctx.format_command("audit show")
        ctx.screen.line(t"      entries were lost or replaced; look for audit.broken in {command}")
    elif verdict.witnesses:
        ctx.screen.line(f"ok    confirmed by {format_count(verdict.witnesses, 'host')}")
    return Exit.OK if is_intact and not contradicting else Exit.FAILED


def _verify_audit_export_file(ctx: CLIContext, export: Path) -> int:
    verdict = verify_audit_export(audit_export.read_audit_export_entries(export))
    is_intact = verdict.first_bad is None and verdict.rows > 0
    if ctx.json:
        payload = asdict(verdict)
        ctx.screen.print_json("audit-verify", payload | {"file": str(export), "ok": is_intact})
    elif is_intact:
        start_text = "from the beginning" if verdict.first == 1 else f"from entry {verdict.first}"
        ctx.screen.line(
            f"ok    {format_count(verdict.rows, 'entry', 'entries')} {start_text}, "
            f"head {verdict.head_hash}"
        )
    elif verdict.first_bad is None:
        ctx.screen.line("fail  the file contains no entries")
    else:
        ctx.screen.line(f"fail  entry {verdict.first_bad}: {verdict.detail}")
    return Exit.OK if is_intact else Exit.FAILED


@audit.command("export")
@click.option(
    "--after", default=0, show_default=True, metavar="N", help="Start after entry number N."
)
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write to this file (mode 0600) instead of stdout.",
)
@pass_session
def export_(ctx: CLIContext, *, after: int, output: Path | None) -> None:
    """Export the audit log as JSON Lines.

    The export includes every field needed to verify the hash chain.
    """
    api = ctx.create_api_client(VERIFY_TIMEOUT_MS)
    rows = 0
    last = max(0, after)
    head = 0
    with audit_export.open_export_output(output) as out:
        while True:
            path = f"/v1/audit?after={last}&limit={EXPORT_PAGE_SIZE}&full=1"
            view = api.get(path, AuditView)
            for entry in view.rows:
                out.write(audit_export.encode_export_line(entry))
            rows = rows + len(view.rows)
            last = view.rows[-1].sequence if view.rows else last
            head = head or view.head_sequence  # ignore entries added during the export
            if not view.rows or last >= head:
                break
    if output is not None and ctx.json:
        ctx.screen.print_json("audit-export", {"file": str(output), "rows": rows, "last": last})
    elif output is not None:
        ctx.screen.line(
            f"exported {format_count(rows, 'entry', 'entries')}, up to entry {last}, to {output}"
        )
