"""In-memory state of the enrollment subsystem."""

from collections.abc import Callable

import msgspec

from broker.server.authority.keys.state import AuthorityState
from broker.server.cluster.audit.state import AuditState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.lockout import FailedAttemptLimiter
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.ledger.rows import ApprovalRow
from broker.wire.hosts.approval import DecideApproval


class EnrollmentState(Subsystem):
    """State of the enrollment subsystem.

    Attributes:
        bad_tokens: Failed API token attempts, by source address.
        deferred_by: By approval ID, the workers that deferred the decision to an operator.
        grant_service_names: Carries out an operator's approval of a service's names. The guest
            subsystem, which depends on this one, provides it.
    """

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    authority: AuthorityState
    audit: AuditState
    bad_tokens: FailedAttemptLimiter = msgspec.field(
        default_factory=lambda: FailedAttemptLimiter(20, 60_000)
    )
    deferred_by: dict[str, set[bytes]] = msgspec.field(default_factory=dict)
    grant_service_names: Callable[[Batch, Caller, ApprovalRow, DecideApproval], None] | None = None
