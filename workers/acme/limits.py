"""Per-source and total resource limits of the ACME server.

An order takes nine requests on one connection, each with a signature to verify.
"""

from broker.common.settings.sections import ListenSettings
from workers.shared.httpserver.limits import HTTPServerLimits, cap_connections_to_fd_limit

ARRIVALS_BURST = 128
ARRIVALS_EVERY_MS = 50
REQUESTS_BURST = 400
REQUESTS_EVERY_MS = 10


def build_acme_server_limits(listen: ListenSettings) -> HTTPServerLimits:
    """Return the server's limits, reduced to fit the process's file descriptor limit."""
    limits = HTTPServerLimits(
        body_bytes=listen.body_limit,
        per_source=listen.per_source,
        arrivals_burst=ARRIVALS_BURST,
        arrivals_every_ms=ARRIVALS_EVERY_MS,
        requests_burst=REQUESTS_BURST,
        requests_every_ms=REQUESTS_EVERY_MS,
    )
    return cap_connections_to_fd_limit(limits, server_count=1)
