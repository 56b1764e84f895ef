"""A test harness that runs a gateway on 127.0.0.1 with a stub broker and a test CA."""

import ssl

from msgspec.structs import replace

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.hosts.roster import WhoAmI, WhoAmIAnswer
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import (
    EventLoopThread,
    WorkerStatusRecorder,
    get_listening_port,
)
from tests.support.workers.tls_server_test_ca import (
    LeafAndKey,
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from workers.gateway.service import Gateway
from workers.shared.httpserver.limits import HTTPServerLimits

LIMITS = HTTPServerLimits(body_bytes=2048, per_source=4, connections=6, in_flight=2, drain_s=1.0)
SHORT_TIMEOUT_LIMITS = replace(LIMITS, header_s=0.4, body_s=0.4)
"""Short timeouts for the slow-client tests. They would make other tests timing-dependent."""


def active_member_whoami_reply(request: WhoAmI) -> WhoAmIAnswer:
    """Return the `WhoAmIAnswer` that the broker would send to an active member."""
    return WhoAmIAnswer(
        host=request.peer.host,
        member_id="cc",
        role="member",
        serial=request.peer.serial,
        state="active",
    )


class GatewayHarness:
    """A gateway with a stub broker and a test CA."""

    def __init__(
        self,
        paths: Paths,
        settings: Settings,
        loop_thread: EventLoopThread,
        broker: StubBroker,
        limits: HTTPServerLimits = LIMITS,
    ) -> None:
        self.paths = paths
        self.loop_thread = loop_thread
        self.broker = broker
        self.ca = TLSServerTestCA()
        self.server_certificate = self.ca.issue_leaf()
        self.status_recorder = WorkerStatusRecorder()
        self.gateway = loop_thread.create_listeners(
            lambda asker: Gateway(settings, paths, asker, limits)
        )

    def open(self) -> None:
        """Install a certificate and open the listeners."""
        write_membership_file(self.paths, self.ca.root_pem)
        install_live_certificate(self.paths, self.server_certificate)
        self.run_iteration()

    def run_iteration(self) -> float:
        """Run one iteration of the gateway's main loop."""
        return self.loop_thread.open_or_reload_listeners(self.gateway, self.status_recorder)

    @property
    def mesh_port(self) -> int:
        """The port of the mesh listener."""
        return get_listening_port(self.gateway.mesh)

    @property
    def enroll_port(self) -> int:
        """The port of the enrollment listener."""
        return get_listening_port(self.gateway.enroll)

    def make_anonymous_tls_context(self) -> ssl.SSLContext:
        """Return a TLS client context without a client certificate."""
        return self.ca.make_client_tls_context(self.paths.home)

    def make_member_tls_context(self, pair: LeafAndKey | None = None) -> ssl.SSLContext:
        """Return a TLS client context with a member's client certificate."""
        return self.ca.make_client_tls_context(self.paths.home, pair or self.ca.issue_leaf("nas"))
