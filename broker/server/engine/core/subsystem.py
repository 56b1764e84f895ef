"""Base class of each subsystem's state."""

from typing import override

import msgspec

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.server.ledger.ledger import Ledger


class Subsystem(msgspec.Struct):
    """The settings, paths and ledger of this node, which every subsystem needs.

    A subclass adds its own state and references to the lower-level subsystems that it uses. A
    subsystem assigns only its own fields, never those of another subsystem.
    """

    settings: Settings
    paths: Paths
    ledger: Ledger

    @override
    def __repr__(self) -> str:
        """Name the class alone. The fields would repeat every lower subsystem, for minutes."""
        return f"<{type(self).__name__}>"
