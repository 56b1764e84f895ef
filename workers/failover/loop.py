"""Failover loop: update the mDNS announcement, probe other key holders, report the results.

The broker makes all role decisions. mDNS only supplies extra addresses to probe, and role reports
are accepted only over verified mutual TLS. When this node's role changes, the current iteration is
interrupted instead of waiting for unreachable peers, and the next one sends the new role to all of
them.
"""

from collections.abc import Callable, Mapping
from functools import partial

from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Event
from broker.wire.cluster import failover_probes, twins
from broker.wire.cluster.failover_probes import KeyHolderProbeBody
from broker.wire.events import BundleChanged, CALockStateChanged, CertificateChanged, RoleChanged
from broker.wire.ids import Service
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.routes import mesh_routes
from workers.failover import probe_rules
from workers.failover.mdns_thread import MDNSThread
from workers.shared.log_dedup import LogDeduplicator
from workers.shared.loop import InterruptibleWait, IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import ParallelPeerCaller, PeerSessionProtocol
from workers.shared.peers.route_calls import call_route

PROBE_TIMEOUT_MS_MAX = 4_000
INTERRUPT_GRACE_MS = 200
"""Time that peers still get to respond after an event has interrupted the iteration."""

MDNS_DISABLED = "mDNS is disabled (discovery.mdns); known key holders are still probed"


class FailoverLoop:
    """The failover worker's loop. The mDNS thread is None if mDNS is disabled."""

    service = Service.FAILOVER
    wake_events: tuple[type[Event], ...] = (
        RoleChanged,
        CALockStateChanged,
        BundleChanged,
        CertificateChanged,
    )

    def __init__(
        self,
        settings: Settings,
        mdns: MDNSThread | None,
        open_session: Callable[[Paths, Membership], PeerSessionProtocol],
    ) -> None:
        self.period_ms = settings.failover.tick.ms
        self._mdns = mdns
        self._fanout: ParallelPeerCaller[NodeEndpoint] = ParallelPeerCaller(open_session)
        self._twin_calls: ParallelPeerCaller[NodeEndpoint] = ParallelPeerCaller(open_session)
        self._log_dedup = LogDeduplicator()
        self._reported: tuple[str, failover_probes.ReportProbeResults] | None = None

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Update the mDNS announcement, probe the other CA nodes, and report to the broker."""
        started_ms = boottime_ms()
        if not ctx.is_in_mesh():
            self._update_mdns_announcement(None)
            return IterationResult(state="no mesh")
        plan = ctx.ask(failover_probes.GetFailoverPlan(), failover_probes.FailoverPlan)
        self._update_mdns_announcement(plan)
        hints = self._mdns.get_discovered_services() if self._mdns is not None else ()
        waiter = InterruptibleWait(ctx, INTERRUPT_GRACE_MS)
        sightings = self._probe_peers(waiter, plan, hints)
        if ctx.stopping():
            return IterationResult()
        report = failover_probes.ReportProbeResults(sightings=sightings, hints=hints)
        # A plain member probes nobody, so it has news only when the mDNS records change.
        if plan.claim is not None or self._reported != (ctx.broker_boot_id(), report):
            ctx.ask(report, Ack)
            self._reported = (ctx.broker_boot_id(), report)
        self._call_twins(ctx, waiter, plan.twins, started_ms)
        next_ms = max(0, self.period_ms - (boottime_ms() - started_ms))
        return IterationResult(
            next_in_ms=0 if waiter.interrupted else next_ms,
            error=self._mdns.last_error() if self._mdns is not None else "",
            state=self._format_probe_summary(plan, sightings, hints),
        )

    def _update_mdns_announcement(self, plan: failover_probes.FailoverPlan | None) -> None:
        """Tell the mDNS thread what to announce.

        The thread withdraws the announcement unless this is called regularly.
        """
        if self._mdns is None or not (plan is None or plan.discovery):
            if self._log_dedup.should_log("discovery", MDNS_DISABLED):
                log(EventName.DISCOVERY_DISABLED, detail=MDNS_DISABLED)
            if self._mdns is not None and self._mdns.is_announcing():
                self._mdns.set_announcement(None, "")
            return
        self._log_dedup.clear("discovery")
        if plan is None:
            self._mdns.set_announcement(None, "")
        else:
            self._mdns.set_announcement(plan.announce, plan.pin)

    def _probe_peers(
        self,
        waiter: InterruptibleWait,
        plan: failover_probes.FailoverPlan,
        hints: tuple[failover_probes.DiscoveredMDNSService, ...],
    ) -> tuple[failover_probes.PeerProbeResult, ...]:
        body = probe_rules.build_key_holder_probe_body(plan)
        targets = probe_rules.list_endpoints_to_probe(plan, hints) if body is not None else ()
        self._fanout.close_idle_sessions_except(set(targets))
        if body is None or not targets:
            return ()
        calls = {target: partial(_send_key_holder_probe, target, body) for target in targets}
        answers: Mapping[NodeEndpoint, failover_probes.HelloAnswer | Exception]
        answers = self._fanout.call_peers_in_parallel(
            calls, waiter, compute_probe_timeout_ms(self.period_ms)
        )
        results = probe_rules.select_best_probe_result_per_host(
            probe_rules.make_probe_result(target, answer) for target, answer in answers.items()
        )
        if waiter.stopping():
            # The iteration was interrupted, so a missing response proves nothing. The next
            # iteration probes those peers again immediately.
            self._fanout.abort_calls(targets)
            results = tuple(result for result in results if result.claim is not None)
        for result in results:
            self._log_probe_result(result)
        return tuple(
            probe_rules.mark_probe_result_if_unreachable(result, plan, answers)
            for result in results
        )

    def _call_twins(
        self,
        ctx: WorkerContext,
        waiter: InterruptibleWait,
        search: twins.TwinSearch | None,
        started_ms: int,
    ) -> None:
        """Look for copies of this node in the time that the probes have left of this iteration."""
        self._twin_calls.close_idle_sessions_except(set(search.endpoints) if search else set())
        if search is None:
            return
        longest_ms = compute_probe_timeout_ms(self.period_ms)
        left_ms = self.period_ms - (boottime_ms() - started_ms)
        calls = {one: partial(_send_twin_probe, one, search.report) for one in search.endpoints}
        answers = self._twin_calls.call_peers_in_parallel(
            calls, waiter, min(longest_ms, max(left_ms, longest_ms // 2))
        )
        is_interrupted = waiter.stopping()
        self._twin_calls.abort_calls(calls)
        for endpoint, answer in answers.items():
            report = answer.report if isinstance(answer, twins.TwinAnswer) else None
            # After an interruption, silence proves nothing, and the broker asks again.
            if not ctx.stopping() and (report is not None or not is_interrupted):
                ctx.ask(probe_rules.build_twin_result(search, endpoint, report), Ack)

    def _log_probe_result(self, result: failover_probes.PeerProbeResult) -> None:
        if result.claim is None:
            if self._log_dedup.should_log(result.host, result.error):
                log(EventName.PEER_UNREACHABLE, host=result.host, reason=result.error)
        elif self._log_dedup.clear(result.host):
            log(EventName.PEER_REACHED, host=result.host, term=result.claim.term)

    def _format_probe_summary(
        self,
        plan: failover_probes.FailoverPlan,
        sightings: tuple[failover_probes.PeerProbeResult, ...],
        hints: tuple[failover_probes.DiscoveredMDNSService, ...],
    ) -> str:
        announcing = self._mdns is not None and self._mdns.is_announcing()
        responding = sum(1 for result in sightings if result.claim is not None)
        summary = f"{responding} of {len(sightings)} key holders responding"
        parts = [
            "announcing" if announcing else "not announcing",
            summary if plan.claim is not None else "no role to report",
            f"{len(hints)} mDNS records" if self._mdns is not None else "mDNS disabled",
        ]
        return ", ".join(parts)


def compute_probe_timeout_ms(tick_ms: int) -> int:
    """Return the timeout for one round of peer probes, always less than the loop interval."""
    return min(PROBE_TIMEOUT_MS_MAX, tick_ms * 4 // 5)


def _send_key_holder_probe(
    target: NodeEndpoint, hello: KeyHolderProbeBody, session: PeerSessionProtocol
) -> failover_probes.HelloAnswer:
    return call_route(session, target, mesh_routes.PROBE_KEY_HOLDER, hello)


def _send_twin_probe(
    target: NodeEndpoint, report: twins.TwinReport, session: PeerSessionProtocol
) -> twins.TwinAnswer:
    return call_route(session, target, mesh_routes.PROBE_TWIN, report)
