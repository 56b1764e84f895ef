"""An in-process rehearsal of a restore, beside the node whose backup it is."""

from pathlib import Path

from broker.server.engine.node.ledger_factory import open_local_ledger
from broker.server.serve import build_periodic_tasks
from broker.server.subsystems import build_subsystems
from tests.support.mesh.backup_helpers import RestoreTarget
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessNode


def restore(original: InProcessNode, backup: Path, home: Path) -> None:
    target = RestoreTarget.create_empty(home, original.broker.settings)
    target.restore(backup, original.broker.creation.recovery, rehearse=True)


def start(original: InProcessNode, home: Path) -> InProcessNode:
    """Start the broker in `home`. It gets the original's settings, which must not matter."""
    settings = original.broker.settings
    paths = RestoreTarget.create_empty(home, settings).paths
    ledger = open_local_ledger(settings, paths, node=original.host)
    try:
        subsystems = build_subsystems(settings, paths, ledger)
    except BaseException:
        ledger.close()
        raise
    broker = InProcessBroker(paths, settings, original.broker.creation, subsystems)
    return InProcessNode(original.host, broker, original.peer, build_periodic_tasks(subsystems))
