"""Check every cell of a permissions table against the actual responses."""

from collections.abc import Callable, Collection

from tests.support.workers.server_harness import HTTPResponse
from tests.system.rights.permission_tables import PermissionTable

Sender = Callable[[str, str], str]
"""Sends a row's request as a caller and returns the error code, or "" on success."""

NOT_ALLOWED_CODES = frozenset(
    {
        *("forbidden", "not_a_member", "revoked", "bad_credential", "unregistered"),
        *("malformed", "unknown_kind", "not_primary", "withheld", "ca_locked", "stale_term"),
        *("throttled", "busy", "timeout", "internal"),
    }
)
"""Codes that mean the request was not authorized or never reached its handler."""
MAX_REPORTED = 50
NOT_SELECTED_CODES = frozenset({"forbidden", "conflict"})
_BY_STATUS = {400: "malformed", 401: "bad_credential", 403: "forbidden", 404: "not_found"}


def assert_permissions_match_table(
    table: PermissionTable, ask: Sender, choose: Sender | None = None
) -> None:
    """Send the request for every cell of a permissions table and compare the responses.

    `ask` sends one request. `choose` does the same after an operator has made the caller's host a
    remote worker or nominated it as a standby. Raises `AssertionError` if any response differs from
    the table.
    """
    mismatches = []
    for name, (callers, denial_code) in table.columns.items():
        for caller in callers:
            for row, cells in table.rights.items():
                cell, code = cells[name], ask(caller, row)
                matches = _response_matches_cell(cell, denial_code, code)
                if cell == "chosen" and choose is not None and matches:
                    code = choose(caller, row)
                    matches = code not in NOT_ALLOWED_CODES
                if not matches:
                    mismatches.append(
                        f"{row} by `{caller}`: expected {cell}, got {code or 'success'}"
                    )
    heading = f"{len(mismatches)} responses differ from tests/system/rights/permissions.md:"
    assert not mismatches, "\n".join((heading, *mismatches[:MAX_REPORTED]))


def diff_routes_against_table(
    table: PermissionTable, known: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the routes missing from the table, and the rows that have no route."""
    return sorted(set(known) - set(table.rights)), sorted(set(table.rights) - set(known))


def get_response_error_code(response: HTTPResponse) -> str:
    """Return a response's error code, or "" on success. HTML errors are mapped by status."""
    if response.status < 400:
        return ""
    if response.headers["Content-Type"].startswith("application/problem+json"):
        return str(response.json["code"])
    return _BY_STATUS.get(response.status, str(response.status))


def _response_matches_cell(cell: str, denial_code: str, code: str) -> bool:
    match cell:
        case "yes" | "own":
            return code not in NOT_ALLOWED_CODES
        case "no":
            return code == denial_code
        case "chosen":
            return code in NOT_SELECTED_CODES
        case _:
            return code == cell
