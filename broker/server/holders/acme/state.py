"""In-memory state of the ACME subsystem."""

from collections import OrderedDict

import msgspec

from broker.common.units import Millis
from broker.server.authority.keys.state import AuthorityState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.holders.guests.state import GuestState
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.holders.roster.state import RosterState
from broker.server.ledger.rows import ACMEAccountRow
from broker.wire.processes.work import ChallengeValidationResult, ValidateChallenge


class ValidationAttempt(msgspec.Struct):
    """A challenge validation in progress, with its latest result and number of failed tries."""

    item: ValidateChallenge
    started_ms: Millis
    next_ms: Millis
    last_result: ChallengeValidationResult | None = None
    failures: int = 0


class ACMEState(Subsystem):
    """State of the ACME subsystem.

    Attributes:
        unapproved_accounts: Accounts that have no grants yet, by ID. They are not journaled, so an
            anonymous registration costs only a little memory. The oldest is evicted first.
        attempts: Challenge validations in progress, by order ID and name.
        ca_hostname_checked: Whether this node's certificate has been checked for the CA hostname.
    """

    core: CoreState
    node: NodeState
    authority: AuthorityState
    enrollment: EnrollmentState
    renewal: RenewalState
    guests: GuestState
    roster: RosterState
    unapproved_accounts: OrderedDict[str, ACMEAccountRow] = msgspec.field(
        default_factory=OrderedDict
    )
    attempts: dict[tuple[str, str], ValidationAttempt] = msgspec.field(default_factory=dict)
    ca_hostname_checked: bool = False


def forget_unapproved_account(acme: ACMEState, account_id: str) -> None:
    """Drop an account from the in-memory cache after it has been journaled."""
    acme.unapproved_accounts.pop(account_id, None)
