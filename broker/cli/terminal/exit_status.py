"""Map error codes to exit statuses, and print errors with their code, reason and hint.

The statuses are documented in docs/reference/commands.md. A locked CA gives status 5 only if the
command needed the key; `certmesh status` succeeds in that case and exits with 3.
"""

import json
import sys
from collections.abc import Callable, Mapping
from types import MappingProxyType

from broker.common.display.formatting import escape_for_terminal
from broker.common.errors import ErrorCode, InternalError, MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Draft, Sentence

EXIT_STATUSES: Mapping[ErrorCode, Exit] = MappingProxyType(
    {
        ErrorCode.MALFORMED: Exit.FAILED,
        ErrorCode.OVERSIZED: Exit.FAILED,
        ErrorCode.UNSUPPORTED_VERSION: Exit.FAILED,
        ErrorCode.UNKNOWN_KIND: Exit.FAILED,
        ErrorCode.STORAGE: Exit.FAILED,
        ErrorCode.NOT_FOUND: Exit.FAILED,
        ErrorCode.LEDGER_DAMAGED: Exit.FAILED,
        ErrorCode.INTERNAL: Exit.FAILED,
        ErrorCode.RENEWAL_FAILED: Exit.FAILED,
        ErrorCode.INVITE_MALFORMED: Exit.USAGE,
        ErrorCode.UNREGISTERED: Exit.UNREACHABLE,
        ErrorCode.UNAVAILABLE: Exit.UNREACHABLE,
        ErrorCode.BUSY: Exit.UNREACHABLE,
        ErrorCode.TIMEOUT: Exit.UNREACHABLE,
        ErrorCode.PEER_UNREACHABLE: Exit.UNREACHABLE,
        ErrorCode.CLOCK_SKEW: Exit.REFUSED,
        ErrorCode.CA_LOCKED: Exit.LOCKED,
        ErrorCode.NO_MESH: Exit.NO_MESH,
        ErrorCode.NOT_A_MEMBER: Exit.NO_MESH,
        ErrorCode.FORBIDDEN: Exit.REFUSED,
        ErrorCode.BAD_PASSPHRASE: Exit.REFUSED,
        ErrorCode.BAD_CREDENTIAL: Exit.REFUSED,
        ErrorCode.INVITE_EXPIRED: Exit.REFUSED,
        ErrorCode.INVITE_USED: Exit.REFUSED,
        ErrorCode.ENROLLMENT_CLOSED: Exit.REFUSED,
        ErrorCode.NAME_NOT_ALLOWED: Exit.REFUSED,
        ErrorCode.CSR_REJECTED: Exit.REFUSED,
        ErrorCode.APPROVAL_DENIED: Exit.REFUSED,
        ErrorCode.APPROVAL_EXPIRED: Exit.REFUSED,
        ErrorCode.APPROVAL_PENDING: Exit.ATTENTION,
        ErrorCode.THROTTLED: Exit.REFUSED,
        ErrorCode.REVOKED: Exit.REFUSED,
        ErrorCode.RENEWAL_NOT_DUE: Exit.REFUSED,
        ErrorCode.BUNDLE_REJECTED: Exit.REFUSED,
        ErrorCode.PIN_MISMATCH: Exit.REFUSED,
        ErrorCode.CLAIM_REJECTED: Exit.REFUSED,
        ErrorCode.KEY_REJECTED: Exit.REFUSED,
        ErrorCode.BACKUP_REJECTED: Exit.REFUSED,
        ErrorCode.POLICY_REFUSED: Exit.REFUSED,
        ErrorCode.CERTIFICATE_EXPIRED: Exit.REFUSED,
        ErrorCode.FILE_REJECTED: Exit.REFUSED,
        ErrorCode.MESH_EXISTS: Exit.CONFLICT,
        ErrorCode.NOT_PRIMARY: Exit.CONFLICT,
        ErrorCode.STALE_TERM: Exit.CONFLICT,
        ErrorCode.ALREADY_ENROLLED: Exit.CONFLICT,
        ErrorCode.CONFLICT: Exit.CONFLICT,
        ErrorCode.LEASE_LOST: Exit.CONFLICT,
        ErrorCode.RENEWAL_IN_PROGRESS: Exit.CONFLICT,
        ErrorCode.WITHHELD: Exit.CONFLICT,
        ErrorCode.FORKED: Exit.CONFLICT,
        ErrorCode.SETTINGS: Exit.SETTINGS,
    }
)

USAGE_CODE = "usage"
CRASH_CODE = "internal"
CRASH_HINT = "rerun with -v to see the traceback, and report this as a bug"


class NotReadyError(InternalError):
    """The node did not become ready. That is no bug, but scripts know it by this code."""


def get_exit_status_for_error_code(code: ErrorCode) -> Exit:
    """Return the exit status for an error code, or 1 if the code is not in the table."""
    return EXIT_STATUSES.get(code, Exit.FAILED)


def print_error_and_get_exit_status(
    command: str,
    error: MeshError,
    *,
    as_json: bool,
    adapt: Callable[[Draft], Sentence] = Sentence,
) -> Exit:
    """Print `error` and return its exit status. `adapt` is as for `Screen`."""
    code = "not_ready" if isinstance(error, NotReadyError) and not as_json else error.code.value
    print_error(
        command,
        code,
        error.detail if as_json else adapt(error.marked_detail).text,
        error.hint if as_json else adapt(error.marked_hint).text,
        as_json=as_json,
        primary=error.leader,
        reason=error.reason,
    )
    return get_exit_status_for_error_code(error.code)


def print_error(
    command: str,
    code: str,
    detail: str,
    hint: str,
    *,
    as_json: bool,
    primary: str = "",
    reason: str = "",
) -> None:
    """Print an error: as a JSON object on stdout with `--json`, otherwise as text on stderr.

    The JSON object includes `primary` if the command should be run on that node instead, and
    `reason` if the error has one.
    """
    if as_json:
        problem = {"schema": "certmesh.error/1", "code": code, "detail": detail, "hint": hint}
        problem |= {"primary": primary} if primary else {}
        problem |= {"reason": reason} if reason else {}
        sys.stdout.write(json.dumps(problem) + "\n")
        return
    lines = [
        f"{escape_for_terminal(command)}: failed ({code})",
        *_format_labeled_lines("why", detail),
        *_format_labeled_lines("do", hint),
    ]
    sys.stderr.write("\n".join(lines) + "\n")


def _format_labeled_lines(label: str, text: str) -> list[str]:
    """Indent `text`, which may have several lines, and put `label` before the first."""
    lines = [escape_for_terminal(line) for line in text.splitlines()]
    return [f"    {'' if index else label:<5} {line}" for index, line in enumerate(lines)]
