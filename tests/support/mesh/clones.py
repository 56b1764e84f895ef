"""Start a copy of a node's home as a second broker."""

import shutil

from broker.common.runtime.paths import resolve_node_paths
from broker.server.engine.node.ledger_factory import open_local_ledger
from broker.server.periodic import PeriodicTasks
from broker.server.subsystems import build_subsystems
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode


def start_cloned_node(mesh: InProcessMesh, host: str) -> InProcessNode:
    """Copy a node's home and start it as a second machine with the same identity."""
    original = mesh[host]
    home = mesh.home / f"copy of {host}"
    original.restart(lambda: shutil.copytree(original.broker.paths.home, home))
    settings = original.broker.settings
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    subsystems = build_subsystems(settings, paths, open_local_ledger(settings, paths, node=host))
    broker = InProcessBroker(paths, settings, original.broker.creation, subsystems)
    copy = InProcessNode(host, broker, original.peer, PeriodicTasks(subsystems))
    copy.report_own_certificate()
    mesh.nodes[home.name] = copy
    return copy
