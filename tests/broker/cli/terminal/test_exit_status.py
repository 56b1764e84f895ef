"""CLI errors: the exit status for each error code, and the format of error output."""

import pytest

from broker.cli.terminal.exit_status import EXIT_STATUSES, get_exit_status_for_error_code
from broker.common.errors import (
    CALockedError,
    ErrorCode,
    MeshError,
    NotPrimaryError,
    ThrottledError,
    map_error_codes_to_classes,
)
from broker.common.runtime.exit_codes import Exit
from tests.support.cli.cli_runner import Certmesh
from tests.support.cli.fake_console import FakeConsole

DOCUMENTED_STATUSES = {
    "ca_locked": 5,
    "no_mesh": 6,
    "not_a_member": 6,
    "unavailable": 4,
    "timeout": 4,
    "bad_passphrase": 7,
    "bad_credential": 7,
    "enrollment_closed": 7,
    "name_not_allowed": 7,
    "approval_denied": 7,
    "revoked": 7,
    "pin_mismatch": 7,
    "not_primary": 9,
    "conflict": 9,
    "withheld": 9,
    "forked": 9,
    "stale_term": 9,
    "claim_rejected": 7,
    "key_rejected": 7,
    "mesh_exists": 9,
    "invite_malformed": 2,
    "settings": 78,
    "internal": 1,
}


def test_every_error_code_has_an_exit_status() -> None:
    assert set(EXIT_STATUSES) == set(ErrorCode)


@pytest.mark.parametrize(("code", "status"), DOCUMENTED_STATUSES.items())
def test_exit_statuses_match_documentation(code: str, status: int) -> None:
    assert get_exit_status_for_error_code(ErrorCode(code)) == status


@pytest.mark.parametrize("code", list(ErrorCode))
def test_console_error_exits_with_status_of_its_code(
    code: ErrorCode, console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_error_reply(
        "GET", "/v1/ca", map_error_codes_to_classes()[code]("so it is", hint="do this")
    )
    result = certmesh("--json", "ca", "show")
    assert result.status == get_exit_status_for_error_code(code)
    assert result.body == {
        "schema": "certmesh.error/1",
        "code": code.value,
        "detail": "so it is",
        "hint": "do this",
    }


def test_error_prints_code_detail_and_hint_on_stderr(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_error_reply(
        "POST", "/v1/ca/lock", CALockedError("the key is locked", hint="unlock it")
    )
    result = certmesh("ca", "lock")
    assert result.out == ""
    assert result.err.splitlines() == [
        "certmesh ca lock: failed (ca_locked)",
        "    why   the key is locked",
        "    do    unlock it",
    ]


def test_control_characters_in_error_detail_are_escaped(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    """Error details may quote names chosen by other machines."""
    console.set_error_reply("GET", "/v1/ca", make_error_with_detail("\x1b[2J\u202ename"))
    result = certmesh("ca", "show")
    assert "\x1b" not in result.err
    assert "\u202e" not in result.err
    assert r"\x1b[2J\u202ename" in result.err


def make_error_with_detail(detail: str) -> MeshError:
    """Return an arbitrary `MeshError` with this detail."""
    return NotPrimaryError(detail)


def test_throttled_error_shows_retry_after(console: FakeConsole, certmesh: Certmesh) -> None:
    console.set_error_reply("GET", "/v1/ca", ThrottledError("slow down"), 429, Retry_After="30")
    assert "try again in 30 s" in certmesh("ca", "show").err


@pytest.mark.parametrize(
    "raw", [b"", b"<html>", b"[]", b'{"code": "new"}', b"\xff\xfe", b"[" * 9999]
)
def test_malformed_error_response_fails_without_traceback(
    raw: bytes, console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_raw_reply("GET", "/v1/ca", raw, 500)
    result = certmesh("ca", "show")
    assert result.status == Exit.FAILED
    assert "Traceback" not in result.err


@pytest.mark.parametrize("raw", [b"", b"{}", b'{"kind": "status-view"}', b"\xff", b"[" * 9999])
def test_unexpected_response_shape_fails_as_malformed(
    raw: bytes, console: FakeConsole, certmesh: Certmesh
) -> None:
    console.set_raw_reply("GET", "/v1/status?limit=500", raw)
    result = certmesh("status")
    assert result.status == Exit.FAILED
    assert "failed (malformed)" in result.err


@pytest.mark.long
def test_get_request_is_retried_after_connection_closes(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    """A console at its connection limit closes new connections although the node is up."""
    console.set_error_reply("GET", "/v1/ca", ThrottledError("slow down"), 429)
    console.hang_ups = 2
    assert "slow down" in certmesh("ca", "show").err
    assert len(console.asked) == 3


def test_post_request_is_not_retried_after_connection_closes(
    console: FakeConsole, certmesh: Certmesh
) -> None:
    """A POST request may have taken effect, so the error reports an unknown outcome."""
    console.hang_ups = 9
    result = certmesh("invite", "create", "beta")
    assert result.status == Exit.UNREACHABLE
    assert "the outcome is unknown" in result.err
    assert [asked.method for asked in console.asked].count("POST") == 1
