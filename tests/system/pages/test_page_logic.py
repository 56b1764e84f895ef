"""The logic behind the dashboard pages: history, search, layout and form parsing."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from broker.common.errors import MalformedMessageError
from broker.common.units import UnixSeconds
from broker.wire.base import Reply, Request
from broker.wire.certificates.deployments import ListDeployments
from broker.wire.certificates.inventory import ListCertificates
from broker.wire.cluster.audit import AuditView, ListAudit
from broker.wire.console_api import CreateInviteBody
from broker.wire.monitoring.problems import Problem
from tests.support.cli.sample_views import (
    DAY_S,
    NOW,
    node,
    sample_outage_view,
    standby,
    status,
)
from tests.support.pages.canned_broker_replies import (
    SampleMesh,
    make_certificate_entry,
    make_member_expiring_in,
)
from tests.support.pages.sample_views import make_audit_row, workers
from workers.console.audit_search import AuditFilter, search
from workers.console.site import timeline
from workers.console.site.audit import ROWS_SHOWN
from workers.console.site.certificates import search_certificates
from workers.console.site.deployments import fetch_services
from workers.console.site.failover import fetch_recent_term_start_entries
from workers.console.site.forms import decode_form
from workers.console.site.headline import build_status_headline
from workers.console.site.jinja_filters import TRUNCATE_LENGTH, truncate_text
from workers.console.site.logtail import LINES_SHOWN, TEXT_LENGTH_MAX, parse_log_line, read_log_tail
from workers.console.site.mesh import get_event_severity
from workers.console.site.process_history import SAMPLES, ProcessLivenessHistory
from workers.console.site.timeline import build_time_axis_to_fit_certificates


@dataclass
class FakeBrokerClient:
    """A broker client that answers from the sample mesh, with a limit on audit page size."""

    mesh: SampleMesh = field(default_factory=SampleMesh)
    page_limit: int = 10_000
    request_count: int = 0

    async def ask(self, request: Request, _kind: type[Any], **_how: object) -> Any:
        self.request_count += 1
        reply: Reply = self.mesh.get_request_handlers()[type(request)](request)
        if isinstance(reply, AuditView) and isinstance(request, ListAudit) and request.after >= 0:
            return AuditView(reply.rows[: self.page_limit], reply.head_sequence)
        return reply


def test_failover_history_is_found_without_scanning_the_whole_journal() -> None:
    client = FakeBrokerClient()
    found = asyncio.run(fetch_recent_term_start_entries(client))  # type: ignore[arg-type]  # a partial fake
    assert [(row.term, row.sequence) for row in found] == [(3, 1829), (2, 700), (1, 1)]
    assert found[1].fields["cause"] == "atlas was silent for 34 s"
    assert client.request_count < 50


def test_failing_service_beyond_the_pages_read_still_leads_the_list() -> None:
    client = FakeBrokerClient()
    failed = replace(client.mesh.services[0], host="wiki", state="failed", problem="it failed")
    client.mesh.services += (failed,)
    view = status(deployments=(failed,))
    found = asyncio.run(fetch_services(client, view, ListDeployments(limit=3), pages=2))  # type: ignore[arg-type]  # a partial fake
    hosts = [entry.host for entry in found.entries if entry.kind == "service"]
    assert (hosts, found.next_after) == (["wiki", "mail"], "mail")


@pytest.mark.parametrize("short", [10_000, 7])
def test_audit_search_finds_old_rows_even_with_short_pages(short: int) -> None:
    client, wanted = FakeBrokerClient(page_limit=short), AuditFilter("promoted", "", "nas")
    found = asyncio.run(search(client, wanted, before=1842, limit=ROWS_SHOWN))
    assert [row.sequence for row in found.rows] == [700, 1829]


def test_audit_log_pages_are_contiguous() -> None:
    client, every = FakeBrokerClient(), AuditFilter("", "", "")
    newest = asyncio.run(search(client, every, before=1841, limit=ROWS_SHOWN))
    older = asyncio.run(search(client, every, before=newest.next_before, limit=ROWS_SHOWN))
    assert len(newest.rows) == len(older.rows) == ROWS_SHOWN
    assert older.rows[-1].sequence + 1 == newest.rows[0].sequence == newest.next_before


def test_outage_timeline_uses_expiry_of_served_certificate() -> None:
    fresh = make_member_expiring_in("wiki", 20)
    stale = make_member_expiring_in("pi", 20, survives_until=UnixSeconds(NOW + 2 * DAY_S))
    entries = [make_certificate_entry(fresh), make_certificate_entry(stale)]
    scale = build_time_axis_to_fit_certificates(entries, NOW, 7 * DAY_S)
    members = {one.serial: one for one in (fresh, stale)}
    shown = timeline.build_bars(entries, members, {}, scale, 7 * DAY_S)
    assert [bar.ends for bar in shown] == [False, True]
    assert all(0 <= bar.start <= bar.start + bar.width <= 100 for bar in shown)


@pytest.mark.parametrize(
    ("changed", "tone", "text"),
    [
        ({}, "good", "Everything is fine."),
        ({"node": node(role="standby")}, "good", "Everything is fine."),
        ({"node": node(role="standby"), "scope": "node"}, "plain", "No problem on atlas."),
        ({"approvals_pending": 1}, "warn", "1 thing needs attention."),
        (
            {"problems": [Problem("member.offline", host, host) for host in ("nas", "pi")]},
            "warn",
            "2 things need attention.",
        ),
        ({"standbys": (standby("nas", "away"), standby("pi"))}, "warn", "1 thing needs"),
        ({"standbys": (standby("nas", "locked"),)}, "warn", "nas is locked. No standby is"),
        ({"node": node(ca="locked")}, "bad", "The CA is locked"),
        ({"node": node(storage="disk full")}, "bad", "atlas cannot write"),
        ({"node": node(role="standby", phase="suspecting")}, "bad", "The primary is not"),
        ({"node": node(put_out="atlas was revoked")}, "bad", "This host is rejected"),
        (
            {"survives_until": NOW, "outage": sample_outage_view(ends_first="revocation list")},
            "bad",
            "The revocation list of ",
        ),
    ],
)
def test_headline_names_the_most_serious_problem(
    changed: dict[str, object], tone: str, text: str
) -> None:
    headline = build_status_headline(status(**changed), 5_000)
    assert (headline.tone, headline.text[: len(text)]) == (tone, text)


def test_denials_and_failovers_have_warning_severity_but_planned_handovers_do_not() -> None:
    events = (
        ("action.refused", ""),
        ("failover.promoted", "silence"),
        ("failover.promoted", "handover"),
    )
    rows = [make_audit_row(1, 0, event, "ann", {"cause": cause}) for event, cause in events]
    assert list(map(get_event_severity, rows)) == ["warn", "warn", "good"]


def test_long_text_is_cut_between_words() -> None:
    assert set(truncate_text("certificate " * 99).removesuffix("…").split()) == {"certificate"}
    assert truncate_text("x" * 999) == "x" * TRUNCATE_LENGTH + "…"


def test_certificate_search_reads_past_pages_without_a_match() -> None:
    first = ListCertificates(limit=2)
    view = asyncio.run(
        search_certificates(FakeBrokerClient(), first, lambda each: each.holder == "atlas")
    )  # type: ignore[arg-type]  # a partial fake
    assert ([each.holder for each in view.certificates], view.next_after) == (["atlas"], "")


def test_process_history_fills_gaps_with_unknown_and_forgets_exited_processes() -> None:
    history = ProcessLivenessHistory()
    history.record_sample(workers())
    history.record_sample(None)
    strip = history.get_samples_by_process()["gateway"]
    assert (len(strip), strip[-3:]) == (SAMPLES, ("unknown", "ready", "unknown"))
    assert history.get_samples_by_process()["broker"][-2:] == ("ready", "dead")
    for _ in range(SAMPLES):
        history.record_sample(None)
    assert set(history.get_samples_by_process()) == {"broker"}


def test_log_tail_spans_rotation_and_limits_line_count_and_length(tmp_path: Path) -> None:
    (tmp_path / "gateway.log.1").write_text("".join(f"old {one}\n" for one in range(9000)))
    (tmp_path / "gateway.log").write_text("new\n" + "x" * 3000 + "\n")
    lines = read_log_tail(tmp_path, "gateway").lines
    assert [line.text for line in lines[-3:-1]] == ["old 8999", "new"]
    assert (len(lines), len(lines[-1].text)) == (LINES_SHOWN, TEXT_LENGTH_MAX + 1)


def test_parse_log_line_handles_tracebacks_plain_text_and_binary() -> None:
    line = {"ts": "2026-11-23T12:00:00Z", "level": "error", "event": "process.crashed", "pid": 7}
    read = parse_log_line(
        msgspec.json.encode({**line, "term": 3, "traceback": "a\nValueError: no\n"})
    )
    assert (read.event, read.text, read.tone) == (
        "process.crashed",
        "term=3  ValueError: no",
        "bad",
    )
    assert [parse_log_line(raw).text for raw in (b"plain", b"[1]", b"\xff")] == [
        "plain",
        "[1]",
        "\ufffd",
    ]


@pytest.mark.parametrize("name", ["../secret", "..", "link", "gone", "sub/x"])
def test_log_tail_rejects_paths_outside_log_directory(tmp_path: Path, name: str) -> None:
    """A log file name is untrusted, because remote workers choose their own process names."""
    logs = tmp_path / "log"
    (logs / "sub").mkdir(parents=True)
    for file in (tmp_path / "secret.log", tmp_path / ".log", logs / "sub" / "x.log"):
        file.write_text("secret")
    (logs / "link.log").symlink_to(tmp_path / "secret.log")
    tail = read_log_tail(logs, name)
    assert (tail.lines, bool(tail.error)) == ((), True)


def test_decode_form_splits_lists_and_ignores_empty_fields() -> None:
    form = decode_form(
        b"host=nas&sans=a.home+b.home%2C10.0.0.1&ttl_s=3600&rejoin=true", CreateInviteBody
    )
    assert form == CreateInviteBody("nas", ("a.home", "b.home", "10.0.0.1"), 3600, rejoin=True)
    assert decode_form(b"host=nas&sans=&more=1", CreateInviteBody) == CreateInviteBody("nas")


@pytest.mark.parametrize(
    "raw", [b"", b"sans=x", b"host=%ff", b"host=x&ttl_s=soon", b"\xff", b"host=x" + b"&a=1" * 256]
)
def test_decode_form_rejects_malformed_input(raw: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        decode_form(raw, CreateInviteBody)
