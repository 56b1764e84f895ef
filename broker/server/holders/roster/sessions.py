"""Dashboard sessions from `certmesh open`, which live in the console of one node.

A key holder ends those of an operator whose access is revoked. A plain member has no journal, and
anyone with a shell can open another session, so every node also tells the primary who has one.
"""

from collections.abc import Iterator

from broker.common.errors import BadCredentialError
from broker.common.sentences import Command
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.roster.state import RosterState
from broker.wire.base import Ack
from broker.wire.events import DeploymentsChanged
from broker.wire.ids import SESSION_NAMES_MAX, Service
from broker.wire.people.dashboard import (
    CheckDashboardSession,
    DashboardSession,
    ReportDashboardSessions,
)
from broker.wire.people.operator_names import NAME_LENGTH_MAX, get_person

REPORT_TTL_MS = 10_000


@handler(by=Service.CONSOLE, reads=True)
def check_session(
    roster: RosterState, _batch: Batch, _caller: Caller, request: CheckDashboardSession
) -> Ack:
    if _was_revoked(roster, request.session):
        person = get_person(request.session.opened_by)
        raise BadCredentialError(
            f"this session ended when access was revoked for {person}",
            hint=Command("certmesh open"),
        )
    return Ack()


@handler(by=Service.CONSOLE)
def report_sessions(
    roster: RosterState, batch: Batch, caller: Caller, request: ReportDashboardSessions
) -> Ack:
    is_first = caller.now_ms >= roster.sessions_until_ms
    roster.sessions = request.sessions
    roster.sessions_until_ms = caller.now_ms + REPORT_TTL_MS
    if (people := list_people(roster, caller.now_ms)) != roster.announced_people or is_first:
        roster.announced_people = people
        batch.publish(DeploymentsChanged())  # sends a heartbeat now
    return Ack()


def list_people(roster: RosterState, now_ms: int) -> tuple[str, ...]:
    """Return who has a session on this node."""
    if now_ms >= roster.sessions_until_ms:  # the console has restarted
        return ()
    valid = (one for one in roster.sessions if not _was_revoked(roster, one))
    people = {get_person(one.opened_by)[:NAME_LENGTH_MAX] for one in valid}
    return tuple(sorted(people))[:SESSION_NAMES_MAX]


def iter_in_mesh(roster: RosterState, now_ms: int) -> Iterator[tuple[str, str]]:
    """Yield each host and person with a session there, as last reported."""
    node = roster.node
    for member_id, host in roster.ledger.list_active_member_ids_and_hosts():
        if host == node.host:
            yield from ((host, person) for person in list_people(roster, now_ms))
        elif presence := node.presence.get(member_id):
            yield from ((host, person) for person in presence.sessions)


def _was_revoked(roster: RosterState, session: DashboardSession) -> bool:
    roster.revoked_names.advance(roster.ledger)
    return roster.revoked_names.find_time(get_person(session.opened_by)) >= session.opened_at
