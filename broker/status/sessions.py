"""End the dashboard sessions of an operator whose access has been revoked."""

from broker.core.batch import Batch
from broker.core.caller import Caller
from broker.core.handler import handler
from broker.errors import BadCredentialError
from broker.roster.state import RosterState
from broker.wire.base import Ack
from broker.wire.dashboard import CheckDashboardSession
from broker.wire.ids import Service
from broker.wire.operator_names import get_person


@handler(by=Service.CONSOLE, reads=True)
def check_session(
    roster: RosterState, _batch: Batch, _caller: Caller, request: CheckDashboardSession
) -> Ack:
    """A plain member has no journal and passes every session, which cannot change the mesh."""
    roster.revoked_names.advance(roster.ledger)
    person = get_person(request.opened_by)
    if roster.revoked_names.find_time(person) >= request.opened_at:
        raise BadCredentialError(
            f"this session ended when access was revoked for {person}", hint="certmesh open"
        )
    return Ack()
