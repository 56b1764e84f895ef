"""`certmesh notify`."""

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.broker.cli.commands.sample_notifications import (
    LIST,
    make_notification_entry,
    make_notification_listing,
)
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole

TEST = "/v1/notices/test"


def test_notify_list_shows_delivery_errors_escaped(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    shown = make_notification_listing(
        make_notification_entry(2, "waiting", ntfy="status 500"), make_notification_entry(1, "sent")
    )
    console.answer("GET", "/v1/notices?limit=20", shown)
    out = certmesh("notify", "list").out
    assert "ntfy: status 500" in out
    assert "\x1b" not in out
    body = certmesh("notify", "list", "--json").body
    assert body["schema"] == "certmesh.notify-list/1"
    assert body["notices"][0]["notice"]["at"].endswith("Z")


def test_notify_test_waits_until_all_targets_accept(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.answer(
        "POST",
        TEST,
        make_notification_listing(make_notification_entry(7, "waiting", webhook="", ntfy="")),
    )
    console.set_reply_sequence(
        "GET",
        LIST,
        make_notification_listing(make_notification_entry(7, "waiting", webhook="", ntfy="")),
        make_notification_listing(make_notification_entry(7, "sent")),
    )
    result = certmesh("notify", "test")
    assert result.status == Exit.OK
    assert [row.split() for row in result.out.splitlines()[1:]] == [
        ["webhook", "delivered"],
        ["ntfy", "delivered"],
    ]


def test_notify_test_reports_error_per_target_and_exits_1(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    failed = make_notification_listing(
        make_notification_entry(7, "waiting", ntfy="answered status 500")
    )
    console.answer(
        "POST",
        TEST,
        make_notification_listing(make_notification_entry(7, "waiting", webhook="", ntfy="")),
    )
    console.answer("GET", LIST, failed)
    result = certmesh("notify", "test", "--json")
    assert result.status == Exit.FAILED
    assert result.body["targets"] == [
        {"target": "webhook", "taken": True, "detail": ""},
        {"target": "ntfy", "taken": False, "detail": "answered status 500"},
    ]
    assert "fail: answered status 500" in certmesh("notify", "test").out


@pytest.mark.long
@pytest.mark.usefixtures("patient_api_client")
def test_notify_test_fails_if_no_delivery_is_attempted(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    waiting = make_notification_listing(make_notification_entry(7, "waiting", webhook="", ntfy=""))
    console.answer("POST", TEST, waiting)
    console.answer("GET", LIST, waiting)
    result = certmesh("notify", "test", "--timeout", "300ms")
    assert result.status == Exit.FAILED
    assert "is the notify process running?" in result.out


@pytest.mark.usefixtures("real_broker")
def test_notify_test_without_targets_is_usage_error(certmesh: Certmesh) -> None:
    result = certmesh("notify", "test")
    assert (result.status, "notify add" in result.err) == (Exit.USAGE, True)
