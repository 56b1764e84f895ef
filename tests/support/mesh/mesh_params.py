"""Builds the parameters for creating a mesh, as `certmesh init` does."""

from msgspec.structs import replace

from broker.cli.commands.node.profiles import build_initial_policy
from broker.settings.sections import Settings
from broker.wire.authority import CreateMeshParams
from broker.wire.profiles import PROFILES


def create_mesh_params(
    name: str,
    passphrase: str,
    *,
    settings: Settings | None = None,
    credential: bool = True,
    approval: bool = False,
) -> CreateMeshParams:
    """Return `CreateMeshParams` for a mesh with open enrollment and no required operator name."""
    policy = build_initial_policy(PROFILES["just-me"], (settings or Settings()).policy)
    return CreateMeshParams(name, passphrase, credential, True, replace(policy, approval=approval))
