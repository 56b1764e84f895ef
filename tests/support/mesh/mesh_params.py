"""Builds the parameters for creating a mesh, as `certmesh init` does."""

from msgspec.structs import replace

from broker.cli.commands.init.profiles import build_initial_policy
from broker.common.settings.sections import GRACE_OF_PROFILE, Settings
from broker.wire.authority.ca import CreateMeshParams
from broker.wire.authority.profiles import PROFILES


def create_mesh_params(
    name: str,
    passphrase: str,
    *,
    settings: Settings | None = None,
    credential: bool = True,
    approval: bool = False,
) -> CreateMeshParams:
    """Return `CreateMeshParams` for a mesh with open enrollment and no required operator name.

    Like an upgraded mesh, it allows no renewal after expiry unless the settings do.
    """
    initial = (settings or Settings()).policy
    policy = build_initial_policy(PROFILES["just-me"], initial)
    if initial.expired_grace is GRACE_OF_PROFILE:
        policy = replace(policy, expired_grace_s=0)
    return CreateMeshParams(name, passphrase, credential, True, replace(policy, approval=approval))
