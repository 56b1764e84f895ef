"""Open a TCP port exclusively for this process."""

import ssl

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from workers.shared.httpserver.listener import explain_listen_error, open_tcp_listener
from workers.shared.httpserver.server import HTTPServer


def start_http_server_on_port(
    server: HTTPServer, address: str, setting: str, context: ssl.SSLContext | None = None
) -> None:
    """Start a server on `address`, which comes from the named setting or option.

    Unlike the gateway's ports, this one is not shared: two nodes on one machine would give
    different answers.

    Raises:
        SettingsError: The address is invalid.
        UnavailableError: The port cannot be opened.
    """
    try:
        listener = open_tcp_listener(address, server.limits.backlog, shared=False)
    except OSError as error:
        raise explain_listen_error(address, error, setting) from None
    server.open(listener, context)
    log(EventName.LISTENER_OPENED, listener=server.name, address=address)
