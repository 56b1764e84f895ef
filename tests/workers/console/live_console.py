"""An in-process console connected to a real broker process, with its listeners on TCP."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import requests

from broker.common.settings.loading import load_settings
from broker.wire.ids import Service
from broker.wire.people.operator_names import OPERATOR_HEADER
from tests.support.mesh.broker_process import create_stopped_mesh, run_broker_process
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.polling import PATIENCE_S, eventually
from tests.support.workers.server_harness import EventLoopThread, get_listening_port
from workers.console.service import ConsoleService
from workers.shared.httpserver.connection import ConnectionOrigin
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import open_tcp_listener

LIMITS = HTTPServerLimits(per_source=512)
AS_OPERATOR = {OPERATOR_HEADER: "ann"}
"""Generated requests can change the shared mesh's policy to require an operator name."""


@dataclass(frozen=True)
class LiveConsole:
    """The base URLs of a running console's local API, dashboard and metrics listeners."""

    broker: InProcessBroker
    local: str
    dashboard: str
    metrics: str

    def token(self, *scopes: str, name: str = "test") -> str:
        """Create an API token through the local API and return it."""
        body = {"name": name, "scopes": scopes}
        made = requests.post(
            f"{self.local}/v1/tokens", json=body, headers=AS_OPERATOR, timeout=PATIENCE_S
        )
        assert made.status_code == 201, made.text
        return str(made.json()["token"])


@contextmanager
def running_console_with_broker(home: Path) -> Iterator[LiveConsole]:
    """Run a broker with a mesh, and a console connected to it.

    The local API also listens on TCP, for clients without Unix socket support. Callers there are
    treated as the node's own user.
    """
    broker = create_stopped_mesh(home)
    with broker.paths.settings.open("a", encoding="utf-8") as file:
        file.write("[discovery]\nmdns = false\n")
    text = broker.paths.settings.read_text().replace(
        "[listen]\n", '[listen]\ndashboard = "127.0.0.1:0"\nmetrics = "127.0.0.1:0"\n'
    )
    broker.paths.settings.write_text(text)
    broker.paths.run.mkdir(mode=0o700, exist_ok=True)
    settings = load_settings(broker.paths.settings)
    own = ConnectionOrigin(source=f"uid:{os.geteuid()}", uid=os.geteuid())
    with run_broker_process(broker), EventLoopThread(broker.paths, Service.CONSOLE) as loop_thread:
        console = loop_thread.create_listeners(
            lambda asker: ConsoleService(settings, broker.paths, asker, LIMITS, lambda _peer: own)
        )
        loop_thread.call_on_loop(
            lambda: console.server.open(open_tcp_listener("127.0.0.1:0", 64), None)
        )
        loop_thread.open_or_reload_listeners(console)
        servers = (console.server, console.dashboard, console.metrics.server)
        local, dashboard, metrics = (
            f"http://127.0.0.1:{get_listening_port(server)}" for server in servers
        )
        eventually(lambda: requests.get(f"{local}/v1/node", timeout=PATIENCE_S).status_code == 200)
        yield LiveConsole(broker, local, dashboard, metrics)
