"""The real ACME server over TLS, in front of an in-process broker."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.wire.base import Reply, Request
from broker.wire.ids import Service
from tests.support.acme.challenge_helpers import create_guest_eab_credentials
from tests.support.acme.https_client import ACMEClient
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.workers.server_harness import HTTPResponse, get_listening_port
from tests.support.workers.tls_server_test_ca import (
    SERVER_NAME,
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from workers.acme.service import ACMEServer
from workers.shared.httpserver.limits import HTTPServerLimits


class InProcessACMEServer:
    """An ACME server whose event loop runs in the test's thread while a client waits for it.

    Assign `broker` to direct its requests to another node.
    """

    def __init__(self, broker: InProcessBroker, paths: Paths, acme: Mapping[str, Any]) -> None:
        self.broker = broker
        self.meter = MetricsRecorder()
        self.runner = asyncio.Runner()
        self._ca = TLSServerTestCA()
        write_membership_file(paths, self._ca.root_pem)
        install_live_certificate(paths, self._ca.issue_leaf())
        settings = parse_settings({"listen": {"acme": "127.0.0.1:0"}, "acme": acme}, "test")

        async def start() -> ACMEServer:
            server = ACMEServer(settings, paths, self, HTTPServerLimits())
            server.reload_certificate_and_listeners()
            return server

        self._server = self.runner.run(start())

    async def ask[R: Reply](self, request: Request, kind: type[R], **_options: Any) -> R:
        """Pass the server's request to the broker."""
        return self.broker.ask(Service.ACME, request, kind)

    def create_client(self) -> ACMEClient:
        """Return a client that has no account yet."""
        return _LoopDrivingClient(
            self.runner,
            f"{SERVER_NAME}:{get_listening_port(self._server.server)}",
            self._ca.root_pem,
        )

    def invite_client(self, label: str, *names: str, below: tuple[str, ...] = ()) -> ACMEClient:
        """Return a client with an account that is granted these names."""
        invited = create_guest_eab_credentials(self.broker, *names, below=below, label=label)
        client = self.create_client()
        client.open(invited.kid, invited.key)
        return client

    def close(self) -> None:
        self.runner.run(self._server.close())
        self.runner.close()


class _LoopDrivingClient(ACMEClient):
    def __init__(self, runner: asyncio.Runner, place: str, root: str) -> None:
        super().__init__(place, root, "127.0.0.1")
        self._runner = runner

    def send(self, *args: Any, **options: Any) -> HTTPResponse:
        return self._runner.run(asyncio.to_thread(super().send, *args, **options))


@contextmanager
def serve_acme(broker: InProcessBroker, paths: Paths, **acme: Any) -> Iterator[InProcessACMEServer]:
    """Run an ACME server with these `[acme]` settings."""
    server = InProcessACMEServer(broker, paths, acme)
    try:
        yield server
    finally:
        server.close()
