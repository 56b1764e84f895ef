"""`certmesh events` and `certmesh open`, and the descriptions of journal entries."""

import io
import json
from typing import Any, get_args

import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.terminal.output import Screen
from broker.common.display.audit_text import TEMPLATES, describe_audit_entry
from broker.common.errors import ForbiddenError
from broker.common.runtime.exit_codes import Exit
from broker.common.units import UnixSeconds
from broker.wire.cluster.audit import AuditLogEntry, AuditView
from broker.wire.codec import encode_journal_record
from broker.wire.console_api import DashboardLoginLink
from broker.wire.journal.facts import (
    AnyFact,
    GuestNamesChanged,
    MemberEndpointOrKeyChanged,
    PeerCertificateRejected,
)
from broker.wire.journal.hash_chain import decode_record_fields_for_display
from broker.wire.node import NodeEndpoint
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole, RecordedRequest
from tests.support.cli.sample_views import NOW
from tests.support.small_mesh import build_console_responses

ID = "cd" * 16


def make_audit_log_entry(sequence: int, event: str, **fields: object) -> AuditLogEntry:
    """Return one audit log entry with this event name and these fields."""
    return AuditLogEntry(sequence, 1, UnixSeconds(NOW), "ann", event, fields, "ab")


def test_every_journal_record_type_has_a_description_template() -> None:
    assert {str(kind.__struct_config__.tag) for kind in get_args(AnyFact)} == set(TEMPLATES)


def test_empty_fields_leave_no_gap_and_other_values_stay_whole() -> None:
    entries = (
        make_audit_log_entry(1, "guest.created", label="tv", names=[], below=["tv.lan"]),
        make_audit_log_entry(2, "member.revoked", host="nas", reason=""),
        make_audit_log_entry(3, "member.revoked", host="nas", reason="lost  and found: "),
    )
    assert [describe_audit_entry(entry) for entry in entries] == [
        "tv was granted validated subdomains of tv.lan",
        "nas was revoked",
        "nas was revoked: lost  and found: ",
    ]


def test_describe_row_resolves_member_id_to_host_name() -> None:
    renewed = make_audit_log_entry(1, "certificate.renewed", member_id=ID)
    assert (
        describe_audit_entry(replace(renewed, about="nas")) == "the certificate of nas was renewed"
    )
    assert describe_audit_entry(renewed) == "the certificate of host cdcdcdcd was renewed"


def test_describe_row_distinguishes_san_change_from_rename() -> None:
    names = ["web.home", "wiki.home"]
    more = make_audit_log_entry(1, "member.renamed", before="web", host="web", sans=names)
    assert describe_audit_entry(more) == "the certificate names of web changed: web.home, wiki.home"
    other = make_audit_log_entry(1, "member.renamed", before="nas", host="web", sans=names)
    assert describe_audit_entry(other) == "nas was renamed to web"


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, "the addresses of nas changed"),
        ({"holder_key": "ab"}, "nas registered its identity key as a key holder"),
        ({"issuing": b"der"}, "nas switched to the renewed CA certificate"),
    ],
)
def test_audit_description_of_member_moved_event_depends_on_what_changed(
    changed: dict[str, Any], expected: str
) -> None:
    endpoint = NodeEndpoint("nas", ("10.0.0.2",), 7642, 7643, "nas.home.internal")
    fields = decode_record_fields_for_display(
        encode_journal_record(MemberEndpointOrKeyChanged(ID, endpoint, **changed))
    )
    assert (
        describe_audit_entry(
            replace(make_audit_log_entry(1, "member.moved", **fields), about="nas")
        )
        == expected
    )


@pytest.mark.parametrize(
    ("record", "actor", "word"),
    [
        (PeerCertificateRejected("10.0.0.9", "", "bad_credential"), "console", "API token"),
        (PeerCertificateRejected("10.0.0.9", "", "bad_credential"), "gateway", "certificate"),
        (GuestNamesChanged(ID, "wiki", ("wiki.home",), 60), "ann", "names"),
        (GuestNamesChanged(ID, "wiki", ("wiki.home",), 60, follows_policy=True), "ann", "policy"),
        (
            GuestNamesChanged(ID, "wiki", ("wiki.home",), 60, follows_policy=False),
            "ann",
            "lifetime",
        ),
    ],
)
def test_record_with_several_uses_is_described_by_its_use(record, actor, word) -> None:
    fields = decode_record_fields_for_display(encode_journal_record(record))
    entry = make_audit_log_entry(1, record.__struct_config__.tag, **fields)
    assert word in describe_audit_entry(replace(entry, actor=actor))


def test_describe_row_distinguishes_acme_client_from_joining_host() -> None:
    known = make_audit_log_entry(
        1, "acme.account_bound", guest_id=ID, source="10.0.0.9", client="certbot"
    )
    expected = "an ACME client registered from 10.0.0.9 with the EAB key of ann: certbot"
    assert describe_audit_entry(known) == expected
    fields = {"host": "web.home", "source": "10.0.0.9", "sans": ["web.home"]}
    asks = make_audit_log_entry(1, "approval.pending", method="acme", **fields)
    assert (
        describe_audit_entry(asks)
        == "an ACME client at 10.0.0.9 requested certificates for web.home"
    )
    host = make_audit_log_entry(1, "approval.pending", method="totp", **fields)
    assert describe_audit_entry(host) == "web.home at 10.0.0.9 requested to join"


def test_describe_row_handles_empty_fields_braces_and_unknown_events() -> None:
    assert (
        describe_audit_entry(make_audit_log_entry(1, "member.revoked", host="pi", reason=""))
        == "pi was revoked"
    )
    assert "{host}" in describe_audit_entry(
        make_audit_log_entry(1, "member.joined", host="{host}{0}")
    )
    assert describe_audit_entry(make_audit_log_entry(1, "moon.risen")) == "moon.risen"


def test_events_prints_one_line_per_journal_entry_oldest_first(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    rows = (
        make_audit_log_entry(4, "member.joined", host="pi"),
        make_audit_log_entry(5, "ca.locked"),
    )
    console.answer("GET", "/v1/audit?after=-1&limit=20", AuditView(rows, 5))
    result = certmesh("events").out.splitlines()
    assert [line.split("  ", 2)[2].strip() for line in result] == [
        "pi joined the mesh  (ann)",
        "the CA was locked  (ann)",
    ]
    shown = [json.loads(line) for line in certmesh("events", "--json").out.splitlines()]
    assert [(one["schema"], one["sequence"]) for one in shown] == [
        ("certmesh.event/1", 4),
        ("certmesh.event/1", 5),
    ]


@pytest.mark.long
def test_events_follow_reconnects_and_resumes_after_the_last_received_event(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    first = AuditView((make_audit_log_entry(4, "ca.locked"),), 4)
    console.answer("GET", "/v1/audit?after=-1&limit=1", first)
    stream = b"".join(
        b"id: %d\ndata: %s\n\n" % (one.sequence, msgspec.json.encode(one))
        for one in (
            make_audit_log_entry(5, "ca.unlocked"),
            make_audit_log_entry(6, "certificate.renewed", member_id=ID),
        )
    )
    console.set_raw_reply("GET", "/v1/events?after=4", b"retry: 2000\n\n:\n\n" + stream)
    console.set_error_reply("GET", "/v1/events?after=6", ForbiddenError("not any more"), 403)
    result = certmesh("events", "--follow", "--limit", "1")
    assert [line.split()[1] for line in result.out.splitlines()] == [
        *("ca.locked", "ca.unlocked", "certificate.renewed")
    ]
    assert (result.status, "not any more" in result.err) == (Exit.REFUSED, True)


@pytest.mark.long
@pytest.mark.usefixtures("patient_api_client")
def test_events_follow_stops_at_timeout(console: FakeConsole, certmesh: Certmesh) -> None:
    console.answer(
        "GET", "/v1/audit?after=-1&limit=1", AuditView((make_audit_log_entry(4, "ca.locked"),), 4)
    )
    console.set_raw_reply("GET", "/v1/events?after=4", b"retry: 2000\n\n:\n\n")
    result = certmesh("events", "--follow", "--limit", "1", "--timeout", "500ms")
    assert (result.status, "ca.locked" in result.out) == (Exit.OK, True)


def test_open_command_prints_dashboard_link_on_stdout_and_link_lifetime_on_stderr(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    link = DashboardLoginLink("http://127.0.0.1:7641/login/x", 120, "ann", ("read",))
    console.answer("POST", "/v1/dashboard/open", link)
    result = certmesh("open", "--scope", "read")
    assert result.out == "http://127.0.0.1:7641/login/x\n"
    assert "for ann, valid for 2 min" in result.err
    assert console.asked == [
        RecordedRequest("POST", "/v1/dashboard/open", b'{"scopes":["read"],"https":false,"port":0}')
    ]
    assert "login" not in repr(link)


def test_open_command_asks_for_operator_name_only_if_the_policy_requires_one(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    link = DashboardLoginLink("http://127.0.0.1:1/login/x", 120, "unnamed (as root)", ("admin",))
    console.answer("POST", "/v1/dashboard/open", link)
    view = build_console_responses()["/v1/ca/policy"]
    for required in (True, False):
        policy = replace(view.policy, operator_required=required)
        console.answer("GET", "/v1/ca/policy", replace(view, policy=policy))
        assert ("--operator NAME" in certmesh("open").err) is required


def test_open_command_prints_the_https_link_as_a_qr_code(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    link = DashboardLoginLink("https://192.168.1.10:8443/login/x", 120, "ann", ("admin",))
    console.answer("POST", "/v1/dashboard/open", link)
    code = io.StringIO()
    Screen(json=False, quiet=False, color="auto").draw_qr(link.url, code)
    assert (
        certmesh("open", "--https", "--port", "8443", "--qr").out
        == f"{link.url}\n{code.getvalue()}"
    )
    assert console.asked[0].body == b'{"scopes":["admin"],"https":true,"port":8443}'
    assert certmesh("open", "--port", "8443").status == Exit.USAGE
