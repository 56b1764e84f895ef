"""The trust store interface: check, install and uninstall a root certificate."""

from typing import Literal, Protocol

import msgspec

from broker.cli.truststore.anchor import TrustAnchor
from broker.common.sentences import Wording

State = Literal["installed", "missing", "stale", "foreign", "unavailable", "none"]
"""`stale`: the root's file and the generated bundle disagree.

`foreign`: a different certificate has the root's name. `unavailable`: a required tool is missing.
`none`: the store does not exist, so there is nothing to do.
"""

ROOT_VARIABLE = "CERTMESH_TRUST_ROOT"
"""An alternate root directory for all trust stores, for building images and for tests."""


class RootTrustState(msgspec.Struct, frozen=True):
    """The state of one root certificate in one trust store."""

    store: str
    place: str
    state: State
    detail: str = ""
    hint: Wording = ""


class TrustStore(Protocol):
    """A trust store that can hold the mesh's root certificates."""

    def get_anchor_install_status(self, anchor: TrustAnchor) -> RootTrustState:
        """Return the root's state in this store without changing anything."""
        ...

    def list_anchors(self) -> list[TrustAnchor]:
        """Return the roots that certmesh has installed here, for any mesh."""
        ...

    def install(self, anchor: TrustAnchor) -> None:
        """Add the root to the store; raise `MeshError` on failure."""
        ...

    def uninstall(self, anchor: TrustAnchor) -> None:
        """Remove the root from the store; raise `MeshError` on failure."""
        ...


class UnavailableStore(msgspec.Struct, frozen=True):
    """A placeholder for a trust store that cannot be used on this host."""

    finding: RootTrustState
    is_empty: bool = False
    """The store has not been created yet, so it trusts no root."""

    def get_anchor_install_status(self, _anchor: TrustAnchor) -> RootTrustState:
        """Return the status that explains why this trust store is unusable."""
        return self.finding

    def list_anchors(self) -> list[TrustAnchor]:
        """Return nothing, because this trust store is unusable."""
        return []

    def install(self, _anchor: TrustAnchor) -> None:
        """Do nothing, because this trust store is unusable."""

    def uninstall(self, _anchor: TrustAnchor) -> None:
        """Do nothing, because this trust store is unusable."""
