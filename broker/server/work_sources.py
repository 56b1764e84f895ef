"""The registry of work that the subsystems lease to workers."""

from collections.abc import Mapping

from broker.server.engine.processes import state
from broker.server.holders.acme import challenges
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.enrollment import approvals
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.holders.guests import probes
from broker.server.holders.renewal_scheduling import outcomes
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.ids import Service


def map_by_service(
    enrollment: EnrollmentState,
    renewal: RenewalState,
    acme: ACMEState,
    notifications: NotificationState,
) -> Mapping[Service, state.BoundLeasableWorkCallbacks]:
    """Map each kind of worker to the broker subsystem that supplies its work items."""
    return dict(
        (
            state.bind_work_callbacks_to_state(enrollment, approvals.WORK),
            state.combine_work_sources(
                state.bind_work_callbacks_to_state(acme, challenges.WORK),
                state.bind_work_callbacks_to_state(acme.guests, probes.WORK),
            ),
            state.bind_work_callbacks_to_state(notifications, outbox.WORK),
            state.bind_work_callbacks_to_state(renewal, outcomes.WORK),
            state.bind_work_callbacks_to_state(renewal, outcomes.REMOTE_WORK),
        )
    )
