"""Base class of each subsystem's state."""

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
