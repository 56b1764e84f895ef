"""An in-process mesh in which a call arrives only if it is sent to the peer's current address."""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import MeshError, PeerUnreachableError
from broker.server.subsystems import _replace_settings
from broker.wire.base import Ack, Reply, Request, copy_fields
from broker.wire.cluster import failover_probes as probes
from broker.wire.hosts import roster
from broker.wire.ids import Service
from broker.wire.node import NodeEndpoint
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from workers.failover import probe_rules
from workers.heartbeat.heartbeat_rules import build_heartbeat


@dataclass(repr=False)
class AddressedMesh(InProcessMesh):
    """Adds addresses, DNS and mDNS. `hints` are mDNS records that no node has announced."""

    has_dns: bool = False
    has_mdns: bool = False
    hints: tuple[probes.DiscoveredMDNSService, ...] = ()
    routes: dict[tuple[str, str], str] = field(default_factory=dict)
    """The only address at which one host reaches another, as through a tunnel."""

    def configure(self, host: str, section: str, **values: Any) -> None:
        """Change the settings of a running node."""
        broker = self[host].broker
        changed = replace(getattr(broker.settings, section), **values)
        broker.settings = replace(broker.settings, **{section: changed})
        _replace_settings(broker.subsystems, broker.settings)

    def move(self, host: str, address: str) -> None:
        self.configure(host, "node", addresses=(address,))

    def get_address(self, host: str) -> str:
        return self[host].broker.settings.node.addresses[0]

    def get_primary_addresses(self, host: str) -> tuple[str, ...]:
        """Return where a node sends its renewals and fetches its trust bundle."""
        primary = self[host].broker.subsystems.node.get_remote_primary_endpoint()
        return primary.addresses if primary else ()

    def has_converged(self) -> bool:
        """Return whether there is one primary, and every recorded address is current."""
        if sum(map(self.is_active_primary, self.nodes.values())) != 1:
            return False
        primary = self.primary()
        for host, node in self.nodes.items():
            state, row = node.broker.subsystems.node, primary.broker.ledger.member_by_host(host)
            assert row is not None
            known = [row.endpoint, *state.get_other_key_holder_endpoints().values()]
            known += filter(None, [state.get_remote_primary_endpoint()])
            if any(other.addresses != (self.get_address(other.host),) for other in known):
                return False
        return True

    def probe(self, node: InProcessNode) -> None:
        plan = node.ask(Service.FAILOVER, probes.GetFailoverPlan(), probes.FailoverPlan)
        hints = self.hints + tuple(
            probes.DiscoveredMDNSService(
                other.host, (self.get_address(key),), 7642, "primary", plan.pin, "1", other.host
            )
            for key, other in self.nodes.items()
            if self.has_mdns and self.is_active_primary(other)
        )
        answers: dict[NodeEndpoint, probes.HelloAnswer | Exception] = {}
        for target in probe_rules.list_endpoints_to_probe(plan, hints):
            assert plan.claim is not None
            hello = probes.KeyHolderProbe(
                peer=self._get_peer(node), claim=plan.claim, gossip=plan.gossip
            )
            try:
                answers[target] = self._send_request_to_peer(
                    node, target, hello, probes.HelloAnswer
                )
            except MeshError as error:
                answers[target] = error
        best = probe_rules.select_best_probe_result_per_host(
            map(probe_rules.make_probe_result, answers, answers.values(), strict=True)
        )
        results = tuple(
            probe_rules.mark_probe_result_if_unreachable(r, plan, answers) for r in best
        )
        node.ask(Service.FAILOVER, probes.ReportProbeResults(results, hints), Ack)
        self.call_twins(node, plan.twins)

    def send_heartbeats(self, node: InProcessNode) -> None:
        plan = node.ask(Service.HEARTBEAT, roster.GetHeartbeatPlan(), roster.HeartbeatPlan)
        body = build_heartbeat(plan, wall_clock_s())
        beat = copy_fields(roster.RecordHeartbeat, body, peer=self._get_peer(node))
        for target in (*plan.targets, *plan.elsewhere):
            with suppress(MeshError):
                answer = self._send_request_to_peer(node, target, beat, roster.HeartbeatAnswer)
                address = self._find_working_address(node, target)
                report = roster.ReportHeartbeatReply(
                    target.host, answer, target in plan.elsewhere, address
                )
                node.ask(Service.HEARTBEAT, report, Ack)

    def _find_working_address(self, node: InProcessNode, target: NodeEndpoint) -> str:
        working = {self.routes.get((node.host, target.host)) or self.get_address(target.host)}
        if self.has_dns:
            working.add(target.server_name)
        return next((address for address in target.addresses if address in working), "")

    def _get_peer(self, node: InProcessNode) -> roster.AuthenticatedPeer:
        return replace(node.peer, address=node.broker.settings.node.addresses[0])

    def _send_request_to_peer[R: Reply](
        self, node: InProcessNode, target: NodeEndpoint, request: Request, kind: type[R]
    ) -> R:
        if not self._find_working_address(node, target):
            raise PeerUnreachableError("no route")
        server = self[target.host].broker.subsystems.node
        if server.hold_reason() and not server.own_certificate.present:
            raise PeerUnreachableError("a restored node opens no port until it has resumed")
        return super()._send_request_to_peer(node, target, request, kind)

    def _settings_for_host(self, host: str, number: int) -> dict[str, Any]:
        settings = super()._settings_for_host(host, number)
        settings["node"]["addresses"] = [f"10.1.0.{number}"]
        return settings
