"""Find the trust stores on this host, or under `CERTMESH_TRUST_ROOT` if it is set."""

import os
from collections.abc import Collection
from pathlib import Path

from broker.cli.context import get_user_home_directory
from broker.cli.truststore import nss
from broker.cli.truststore.base import ROOT_VARIABLE, RootTrustState, TrustStore, UnavailableStore
from broker.cli.truststore.system import find_system_trust_store
from broker.cli.user_files import get_sudo_user
from broker.common.errors import SettingsError

STORE_KINDS = ("system", "nss")


def find_trust_stores(names: Collection[str]) -> tuple[TrustStore, ...]:
    """Return the trust stores of the given kinds (`system`, `nss`)."""
    root_setting = os.environ.get(ROOT_VARIABLE, "")
    root = Path(root_setting) if root_setting else None
    stores: tuple[TrustStore, ...] = (find_system_trust_store(root),) if "system" in names else ()
    if "nss" not in names:
        return stores
    try:
        return stores + nss.find_nss_stores(_find_user_directories(root))
    except SettingsError as error:  # a container UID without a home has no browser profiles
        return (*stores, UnavailableStore(RootTrustState("nss", "-", "none", error.detail)))


def _find_user_directories(root: Path | None) -> nss.UserHomeAndXDGPaths:
    if root is not None:
        return nss.get_default_xdg_directories(root / "home", root)
    if os.geteuid() == 0 and (sudo_user := get_sudo_user()):
        return nss.get_default_xdg_directories(Path(sudo_user.home), sudo_user=sudo_user)
    defaults = nss.get_default_xdg_directories(get_user_home_directory())
    config, data = (os.environ.get(f"XDG_{name}_HOME", "") for name in ("CONFIG", "DATA"))
    return nss.UserHomeAndXDGPaths(
        defaults.home, Path(config or defaults.config), Path(data or defaults.data)
    )
