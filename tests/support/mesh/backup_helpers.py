"""Helpers that back up an in-process broker and restore it with the recovery kit."""

import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.sections import Settings
from broker.server.ledger.ledger import Ledger
from broker.server.periodic import PeriodicTasks
from broker.server.subcommands.backup import make_backup
from broker.server.subcommands.restore import restore_backup
from broker.server.subsystems import build_subsystems
from broker.wire.base import ErrorReply, Request
from broker.wire.cluster.backup import (
    BackupView,
    RestoreParams,
    RestoreResult,
    TakeBackup,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.polling import eventually


def run_backups_in_process(broker: InProcessBroker) -> None:
    """Make the broker create backups in this process instead of a subprocess."""
    broker.subsystems.backups.progress.make = partial(make_backup, broker.settings, broker.paths)


def collect_deferred_replies(broker: InProcessBroker) -> list[object]:
    """Run the callbacks of finished background jobs and return the replies they produce."""
    batch = broker.dispatcher.start_request_batch()
    for callback, outcome in broker.subsystems.core.background.pop_completed_jobs():
        callback(batch, outcome)
    outgoing: list[object] = []
    broker.events.extend(broker.dispatcher.finish(batch, outgoing))  # type: ignore[arg-type]  # a list
    return [entry.reply for entry in outgoing]  # type: ignore[attr-defined]  # of `Outgoing`


def send_request_and_wait_for_reply(
    broker: InProcessBroker, service: Service, request: Request
) -> object:
    """Send a request and return its reply, waiting for a background job if necessary."""
    identity = broker.register_worker(service)
    now = broker.dispatch_request_batch(
        [(identity, request, b"q" * 15 + bytes([len(broker.events) % 256]))]
    )
    if now:
        return now[0].reply
    late: list[object] = []

    def reply_has_arrived() -> object:
        late.extend(collect_deferred_replies(broker))
        return late

    eventually(reply_has_arrived)
    return late[0]


def take_backup(broker: InProcessBroker, path: str = "") -> Path:
    """Back up the broker and return the path of the backup file."""
    run_backups_in_process(broker)
    reply = send_request_and_wait_for_reply(broker, Service.CONSOLE, TakeBackup("ann", path))
    assert not isinstance(reply, ErrorReply), reply
    assert isinstance(reply, BackupView)
    return Path(reply.backup.path)


@dataclass(frozen=True)
class RestoreTarget:
    """An empty home directory to restore a backup into."""

    settings: Settings
    paths: Paths

    @classmethod
    def create_empty(cls, directory: Path, settings: Settings) -> RestoreTarget:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return cls(settings, resolve_node_paths(directory / "certmesh.toml", settings))

    def restore(self, file: Path, kit: str, **options: object) -> RestoreResult:
        """Restore a backup into this directory, as `python -m broker restore` does."""
        params = RestoreParams(kit=kit, **options)  # type: ignore[arg-type]  # by name
        return restore_backup(self.settings, self.paths, file, params)

    def read_all_files(self) -> dict[str, bytes]:
        """Return the contents of all files in the home directory, keyed by relative path."""
        files = (path for path in self.paths.home.rglob("*") if path.is_file())
        return {str(path.relative_to(self.paths.home)): path.read_bytes() for path in files}


def restore_node_from_backup(
    mesh: InProcessMesh, file: Path, kit: str, host: str = "atlas"
) -> InProcessNode:
    """Restore `host` from a backup into a new directory and replace its node in the mesh."""
    lost = mesh[host].broker
    lost.ledger.close()
    file = file.rename(mesh.home / file.name)
    shutil.rmtree(lost.paths.home)
    home = RestoreTarget.create_empty(mesh.home / f"{host}-new", lost.settings)
    home.restore(file, kit)
    ledger = Ledger.open(home.paths.ledger, node=host)
    subsystems = build_subsystems(lost.settings, home.paths, ledger)
    broker = InProcessBroker(home.paths, lost.settings, lost.creation, subsystems)
    node = InProcessNode(host, broker, mesh[host].peer, PeriodicTasks(subsystems))
    mesh.nodes[host] = node
    return node


def run_until_restored_node_is_primary(
    mesh: InProcessMesh, node: InProcessNode, ms: int = 60_000
) -> None:
    """Advance time and poll peers until the restored node is the active primary."""
    for _ in range(ms // 1_000):
        mesh.clock.advance(1_000)
        mesh.poll_trust_bundles(node)
        node.tick()
        if mesh.is_active_primary(node):
            return
    raise AssertionError(node.broker.subsystems.failover.restored)
