"""Connect the subsystems to the core dispatcher."""

from collections.abc import Callable
from functools import partial

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.runtime import last_tick
from broker.server import handlers
from broker.server.authority.signing.bundle import sign_bundle_if_changed
from broker.server.cluster.audit.denied_requests import record_denied_request
from broker.server.cluster.audit.trail import copy_journal_entry_to_process_log
from broker.server.cluster.backup import rehearsal
from broker.server.cluster.replication import forwarding
from broker.server.cluster.replication.long_poll import send_new_entries_to_long_polls
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.dispatch import Dispatcher, DispatchHooks
from broker.server.engine.core.handler import RequestHandler
from broker.server.engine.peers.standby_levels import require_replicable
from broker.server.engine.processes.caller_authorization import authorize_request, identify_caller
from broker.server.engine.processes.logic.peer_credentials import ServiceUIDAllowlist
from broker.server.monitoring.status.logic.counts import (
    iter_counters_for_journal_record,
    iter_counters_for_request,
)
from broker.server.subsystems import Subsystems
from broker.wire.base import Request
from broker.wire.journal.facts import FailoverPromoted, MemberRevoked, StandbyReady
from broker.wire.messages import AnyReply


def build_dispatcher(
    subsystems: Subsystems,
    service_users: ServiceUIDAllowlist | None = None,
    require_served: Callable[[Caller, Request], None] | None = None,
) -> Dispatcher:
    """Build the request dispatcher for this node.

    Args:
        subsystems: The state of this broker run.
        service_users: The Unix user allowed to act as each service. None allows any user, for
            tests.
        require_served: Raises for a request that this broker cannot serve yet.
    """
    processes = subsystems.processes
    meter = subsystems.core.meter

    def admit_request(
        batch: Batch, caller: Caller, request: Request, handler: RequestHandler
    ) -> Request:
        request = authorize_request(processes, batch, caller, request, handler, service_users)
        if subsystems.core.paths.is_rehearsal:
            rehearsal.require_harmless(caller, handler)
        if require_served is not None:
            require_served(caller, request)
        forwarding.reject_if_applied(subsystems.replication, caller, handler)
        return request

    def on_version_mismatch(identity: bytes) -> None:
        processes.workers.record_version_mismatch(identity, boottime_ms())

    def count_request_metrics(request: Request, reply: AnyReply | None) -> None:
        for metric, labels in iter_counters_for_request(request, reply):
            meter.count(metric, *labels)

    def on_commit(batch: Batch) -> None:
        for fact in batch.facts:
            for metric, labels in iter_counters_for_journal_record(fact):
                meter.count(metric, *labels)
            if isinstance(fact, MemberRevoked):
                subsystems.audit.witnesses.forget_head_reported_by_member(fact.member_id)
            elif isinstance(fact, FailoverPromoted | StandbyReady):
                # This node can be replaced from now on, and may crash before its next tick.
                last_tick.record(subsystems.core.paths.broker_runtime_dir, boottime_ms())
        send_new_entries_to_long_polls(subsystems.replication, wall_clock_s())

    dispatcher = Dispatcher(
        subsystems.core,
        DispatchHooks(
            handlers=handlers.bind_to_subsystems(subsystems),
            identify=partial(identify_caller, processes),
            admit=admit_request,
            on_version_mismatch=on_version_mismatch,
            on_error=partial(record_denied_request, subsystems.audit),
            on_handled=count_request_metrics,
            may_write=lambda: subsystems.node.is_active_primary,
            require_replicable=partial(require_replicable, subsystems.node),
            on_row_committed=copy_journal_entry_to_process_log,
            before_commit=lambda batch: sign_bundle_if_changed(
                subsystems.authority, batch, wall_clock_s()
            ),
            on_commit=on_commit,
        ),
    )
    subsystems.replication.dispatch = dispatcher.handle
    return dispatcher
