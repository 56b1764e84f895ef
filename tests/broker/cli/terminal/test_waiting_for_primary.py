"""Commands that need the primary, run while an election is in progress."""

import msgspec
import pytest

from broker.common.errors import NotPrimaryError
from broker.common.runtime.exit_codes import Exit
from broker.wire.authority.ca import CAInfoView
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import Answer, FakeConsole, RecordedRequest
from tests.support.cli.sample_views import authority, node

GET_CA = ("GET", "/v1/ca")
NO_PRIMARY_YET = NotPrimaryError(
    "home has no primary yet; one will be elected within 1 s", retry_after_ms=1000
)


def fail_first_requests(console: FakeConsole, times: int) -> None:
    """Make the console return a no-primary error `times` times, then succeed."""
    console.set_error_reply(*GET_CA, NO_PRIMARY_YET, 503, Retry_After="1")
    view: CAInfoView = authority()
    refused = console.answers.pop(GET_CA)
    answered: Answer = (200, msgspec.json.encode(view), {})
    console.turns[GET_CA] = [*[refused] * times, answered]
    console.answer("GET", "/v1/node", node())


@pytest.mark.long
def test_command_retries_until_primary_is_elected(console: FakeConsole, certmesh: Certmesh) -> None:
    fail_first_requests(console, 2)
    assert certmesh("ca", "show").status == Exit.OK
    assert console.asked.count(RecordedRequest(*GET_CA, b"")) == 3


@pytest.mark.long
@pytest.mark.usefixtures("patient_api_client")
def test_waiting_for_primary_stops_at_timeout(console: FakeConsole, certmesh: Certmesh) -> None:
    console.set_error_reply(*GET_CA, NO_PRIMARY_YET, 503)
    result = certmesh("--timeout", "600ms", "ca", "show")
    assert result.status != Exit.OK
    assert "no primary yet" in result.err


@pytest.mark.parametrize("wait_s", ["", "1"], ids=["plain", "with Retry-After"])
def test_command_does_not_retry_when_another_node_is_primary(
    console: FakeConsole, certmesh: Certmesh, wait_s: str
) -> None:
    elsewhere = NotPrimaryError("atlas is not the primary of home", hint="ask birch")
    console.set_error_reply(*GET_CA, elsewhere, 503, **({"Retry_After": wait_s} if wait_s else {}))
    result = certmesh("ca", "show")
    assert "ask birch" in result.err
    assert len(console.asked) == 1
