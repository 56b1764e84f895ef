"""Answer questions about this host's nginx from its files. It need not run, or even load them."""

from pathlib import Path

from broker.common.host import listeners
from broker.common.proxy import nginx_syntax
from broker.common.proxy.nginx_syntax import Layout
from broker.common.settings.advertised_addresses import join_host_port


def read(main: Path) -> Layout | None:
    try:
        return nginx_syntax.parse(nginx_syntax.read_files(str(main)))
    except OSError:
        return None


def is_port_taken(main: Path, port: int) -> bool:
    """Return whether another program has the port, so that nginx could not start with it."""
    if (layout := read(main)) is None:
        return False
    own = {one.port for server in (*layout.servers, *layout.streams) for one in server.listens}
    return port not in own and bool(listeners.list_addresses(port))


def list_endpoints(main: Path, port: int) -> list[str]:
    """Return the first argument of each `listen` line that a new site on this port needs.

    nginx ignores `listen 443` at an address that another site names. Its sockets do not show such
    an address beside the wildcard, so they count only if the configuration has no answer.
    """
    layout = read(main)
    found = [one.endpoint for one in layout.list_listens(port)] if layout else []
    found = found or [join_host_port(str(one), port) for one in listeners.list_addresses(port)]
    return sorted({one.removeprefix("0.0.0.0:") for one in found}) or [str(port)]
