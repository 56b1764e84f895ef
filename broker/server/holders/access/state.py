"""The subsystems in which a person can have access."""

from broker.server.engine.core.subsystem import Subsystem
from broker.server.holders.guests.state import GuestState
from broker.server.holders.roster.state import RosterState


class AccessState(Subsystem):
    """It has no state of its own."""

    roster: RosterState
    guests: GuestState
