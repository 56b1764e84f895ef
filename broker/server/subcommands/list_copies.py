"""`python -m broker list-copies SETTINGS`: list a member's backup copies while it is stopped."""

from broker.common.errors import NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.cluster.backup import listing
from broker.server.engine.node.membership import read_membership
from broker.server.subcommands.json_command import run_json_command
from broker.wire.cluster.backup import BackupListView


def run_list_copies_command(_settings: Settings, paths: Paths) -> int:
    def run() -> BackupListView:
        membership = read_membership(paths)
        if membership is None:
            raise NoMeshError("this host is not in a mesh", hint=Command("certmesh status"))
        copies = listing.list_copies(paths.kept_backups, membership.mesh_id, membership.pin)
        return BackupListView(copies, str(paths.kept_backups), every_s=0, next_at=None)

    return run_json_command(run)
