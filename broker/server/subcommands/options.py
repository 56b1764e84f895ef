"""`python -m broker options SETTINGS`: read the mesh's policy, whether or not the node runs."""

from broker.common.errors import NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.engine.node.ledger_factory import read_local_ledger
from broker.server.ledger.features.enrollment import read_mesh_options
from broker.server.subcommands.json_command import run_json_command
from broker.wire.authority.ca import MeshOptions


def run_mesh_options_command(settings: Settings, paths: Paths) -> int:
    """Print the `MeshOptions`."""

    def run() -> MeshOptions:
        with read_local_ledger(settings, paths, any_version=True) as rows:
            options = read_mesh_options(rows)
        if options is None:
            raise NoMeshError(
                "this host has not copied the journal yet", hint=Command("certmesh status")
            )
        return options

    return run_json_command(run)
