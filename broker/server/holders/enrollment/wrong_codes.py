"""Limit the guessing of TOTP codes across the mesh, however many addresses the guesser has.

Each wrong code is journaled until there are `LIMIT` of them. From then on a right code needs
approval, until an operator resets the count. Neither time nor a successful join lowers it. Invites
are not affected, so a guesser cannot block enrollment.

The count and its reset are fields of records that every release has. An older standby therefore
replicates them, and counts them once it is upgraded.
"""

from collections.abc import Iterator

from broker.common.errors import BadCredentialError, BusyError
from broker.server.holders.enrollment import approval_limits
from broker.server.ledger.ledger import Ledger
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

LIMIT = 100
"""Three of a million codes are valid at a time, so this many guesses succeed once in 3,333."""
PENDING_MAX = 8
"""Maximum number of requests with a code that await approval once the limit is reached."""
REASON = "too many wrong codes were tried on this mesh"


class WrongCodeError(BadCredentialError):
    """The code matches no current time step, so it may have been a guess."""


def is_limit_reached(ledger: Ledger) -> bool:
    return ledger.count_wrong_codes() >= LIMIT


def require_room_in_queue(ledger: Ledger) -> None:
    """Raise `BusyError` if codes that may have been guessed have used their share of the queue."""
    pending = ledger.approvals("pending", approval_limits.PENDING_MAX)
    if sum(row.method == "totp" for row in pending) >= PENDING_MAX:
        raise BusyError(
            f"{REASON}, and {PENDING_MAX} requests with a code are already waiting for approval",
            hint=t"ask for an invite, or have those requests decided {approval_limits.HINT}",
            retry_after_ms=approval_limits.RETRY_MS,
        )


def iter_problems(ledger: Ledger) -> Iterator[Problem]:
    """Yield a problem if the limit holds back codes that would otherwise enroll a host."""
    mesh = ledger.mesh() if is_limit_reached(ledger) else None
    if mesh is not None and mesh.enrollment_open and not mesh.approval:
        yield build_problem(
            ProblemCode.ENROLLMENT_WRONG_CODES,
            f"{LIMIT} wrong codes were tried, so a host that joins with a code now needs approval",
            build_action(
                "certmesh enrollment open --reset",
                advice="invites still work; see the audit log for who tried, and once that has "
                "stopped",
            ),
        )
