"""An in-process mesh in which a copy of a key holder's disk runs at another address."""

import shutil
from dataclasses import dataclass, field

from msgspec.structs import replace

from broker.common.errors import PeerUnreachableError
from broker.common.runtime.paths import resolve_node_paths
from broker.server.engine.node.ledger_factory import open_local_ledger
from broker.server.periodic import PeriodicTasks
from broker.server.subsystems import build_subsystems
from broker.wire.cluster.twins import TwinAnswer, TwinProbe
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.rebuilt_mesh import RebuiltMesh

COPY = "copy"
COPY_ADDRESS = "10.1.0.200"


def find_clone_problem(node):
    problems = node.ask(Service.CONSOLE, GetStatus(), StatusView).problems
    return next((one for one in problems if one.code == ProblemCode.STANDBY_CLONED), None)


def is_held(node):
    return node.broker.subsystems.failover.twins.record.hold is not None


@dataclass(repr=False)
class CopiedMesh(RebuiltMesh):
    """The copy is `mesh[COPY]`. `aliases` maps further addresses to the keys of `nodes`."""

    aliases: dict[str, str] = field(default_factory=dict)

    def copy_disk(self, host: str) -> None:
        """Copy a node's disk while it runs. `start_copy` boots the copy."""
        self._original = self[host]
        ignore = shutil.ignore_patterns("run")
        shutil.copytree(self[host].broker.paths.home, self.home / COPY, ignore=ignore)

    def start_copy(self, address: str = COPY_ADDRESS) -> InProcessNode:
        original = self._original
        settings = original.broker.settings
        settings = replace(settings, node=replace(settings.node, addresses=(address,)))
        paths = resolve_node_paths(self.home / COPY / "certmesh.toml", settings)
        paths.run.mkdir(exist_ok=True)
        ledger = open_local_ledger(settings, paths, node=original.host)
        subsystems = build_subsystems(settings, paths, ledger)
        broker = InProcessBroker(paths, settings, original.broker.creation, subsystems)
        copy = InProcessNode(original.host, broker, original.peer, PeriodicTasks(subsystems))
        copy.report_own_certificate()
        self.nodes[COPY] = copy
        return copy

    def _call_twin(self, node, target, report):
        if (key := self.aliases.get(target.addresses[0])) is not None:
            server = self[key]
        else:
            server = self._connect(node, target.host, target.addresses, target.server_name)
        if server.down:
            raise PeerUnreachableError("no route")
        probe = TwinProbe(self._get_peer(node), report)
        return server.receive(probe, TwinAnswer).report
