"""Run the example webhook in docs/reference/http.md against the real client code."""

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.units import UnixSeconds
from broker.wire.processes.work import ApprovalResult
from tests.support.workers.approval_harness import ITEM
from workers.approval.webhook_protocol import (
    SIGNATURE_HEADER,
    build_signed_request,
    verify_and_parse_response,
)
from workers.notify.webhook import sign_notification

PAGE = Path(__file__).parents[3] / "docs/reference/http.md"
SECRET = b"a secret of some length"


@pytest.fixture(scope="module")
def webhook_example_globals() -> dict[str, Any]:
    """Execute the page's Python example and return its globals."""
    (text,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    found: dict[str, Any] = {}
    exec(text, found)  # noqa: S102 (code from our own docs)
    return found


def request_approval_from_example(program: dict[str, Any], host: str) -> ApprovalResult:
    """Send an approval request to the example and return the parsed decision."""
    request = build_signed_request(replace(ITEM, host=host), SECRET, "41c2", wall_clock_s())
    body, headers = program["answer"](SECRET, request.headers, request.body)
    return verify_and_parse_response(200, body, headers[SIGNATURE_HEADER], SECRET, request)


def test_example_approves_known_host_and_defers_others(
    webhook_example_globals: dict[str, Any],
) -> None:
    assert request_approval_from_example(webhook_example_globals, "nas").approve
    assert request_approval_from_example(webhook_example_globals, "unknown").approve is None


def test_example_rejects_wrong_secret_and_stale_timestamp(
    webhook_example_globals: dict[str, Any],
) -> None:
    for secret, when in (
        (b"another secret", wall_clock_s()),
        (SECRET, UnixSeconds(wall_clock_s() - 3600)),
    ):
        request = build_signed_request(ITEM, secret, "41c2", when)
        with pytest.raises(PermissionError):
            webhook_example_globals["answer"](SECRET, request.headers, request.body)


def test_example_signature_matches_notification_signature(
    webhook_example_globals: dict[str, Any],
) -> None:
    expected = webhook_example_globals["sign"](SECRET, b"certmesh-notice-v1", b"17", b"{}")
    assert sign_notification(SECRET, "17", b"{}") == expected
