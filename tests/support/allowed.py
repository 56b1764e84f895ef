"""Access control table for tests: the broker request types that each service may send.

It is derived from the broker's handlers.
"""

from broker.server.handlers import HANDLERS
from broker.wire.ids import Service

ALLOWED = {
    service: frozenset(
        kind for kind, handler in HANDLERS.items() if service in handler.allowed_services
    )
    for service in Service
}
EVERYONE = frozenset.intersection(*ALLOWED.values())
"""The request types that every service may send."""
