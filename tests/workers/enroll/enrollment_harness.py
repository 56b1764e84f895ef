"""Helpers for enrollment tests: a joining host and a fake CA for it to contact."""

import hashlib
from collections.abc import Callable
from typing import Any

import msgspec
from cryptography import x509

from broker.common.clock import wall_clock_s
from broker.common.errors import BadCredentialError
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.hosts.enrollment import IssuedCertificateChain, JoinAnswer, PublicMeshInfoReply
from broker.wire.hosts.invite import encode_invite
from broker.wire.hosts.roster import WhoAmIAnswer
from broker.wire.mesh_api import InviteTicket, JoinBody
from broker.wire.node import NodeEndpoint
from tests.support.workers.fake_node import FakeNode, RecordedRequest, Table
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.enroll.join_rules import EnrollRequest
from workers.enroll.joining import JoinAttempt

SECRET = "an-invite-secret"


def make_joining_host_settings() -> Settings:
    """Return the settings of the joining host."""
    return parse_settings({"node": {"name": "nas"}, "listen": {"mesh": "127.0.0.3:7743"}}, "test")


class FakeEnrollmentCA:
    """The CA side of enrollment.

    Issues one certificate per CSR, unless `approval_pending` is set.
    """

    def __init__(self, ca: SmallCA) -> None:
        self.ca = ca
        self.node: FakeNode | None = None
        self.approval_pending = False
        self.is_open = True
        self.holders: tuple[NodeEndpoint, ...] = ()
        self.answered: dict[bytes, JoinAnswer] = {}
        self.bodies: list[JoinBody] = []

    @property
    def route_handlers(self) -> Table:
        """The `FakeNode` handlers for the enrollment routes and whoami."""
        return {
            ("GET", "/v1/mesh"): lambda _: self._mesh_info_reply(),
            ("GET", "/v1/bundle"): lambda _: self.ca.bundle(*self._key_holder_endpoints()),
            ("POST", "/v1/join"): self._handle_join,
            ("GET", "/v1/join/0badcafe"): self._handle_ticket_poll,
            ("GET", "/v1/whoami"): lambda _: WhoAmIAnswer("nas", "ab", "member", "1", "active"),
        }

    def _mesh_info_reply(self) -> PublicMeshInfoReply:
        assert self.node is not None
        return PublicMeshInfoReply(
            "01", self.ca.pin, 1, self.is_open, self.ca.root, self.node.endpoint()
        )

    def _key_holder_endpoints(self) -> tuple[NodeEndpoint, ...]:
        assert self.node is not None
        return self.holders or (self.node.endpoint(),)

    def _handle_join(self, request: RecordedRequest) -> JoinAnswer:
        body = msgspec.json.decode(request.body, type=JoinBody)
        self.bodies.append(body)
        if body.invite_secret not in {SECRET, ""}:
            raise BadCredentialError("no such invite", hint="ask for a new one")
        return (
            self._pending_approval_reply()
            if self.approval_pending
            else self._issue_certificate(body.csr)
        )

    def _handle_ticket_poll(self, request: RecordedRequest) -> JoinAnswer:
        secret = request.headers["Authorization"].removeprefix("Bearer ")
        assert hashlib.sha256(secret.encode()).hexdigest() == self.bodies[0].ticket_hash
        return (
            self._pending_approval_reply()
            if self.approval_pending
            else self._issue_certificate(self.bodies[0].csr)
        )

    def _pending_approval_reply(self) -> JoinAnswer:
        return self._build_join_reply(
            None, ticket_id="0badcafe", words=("not", "ours"), retry_after_ms=200
        )

    def _issue_certificate(self, csr: bytes) -> JoinAnswer:
        if csr not in self.answered:
            leaf = self.ca.sign_csr(csr, "nas")
            serial = format(x509.load_der_x509_certificate(leaf).serial_number, "x")
            moments = (UnixSeconds(1), UnixSeconds(2), UnixSeconds(3))
            self.answered[csr] = self._build_join_reply(
                IssuedCertificateChain(serial, leaf, self.ca.issuing, self.ca.root, *moments)
            )
        return self.answered[csr]

    def _build_join_reply(self, issued: IssuedCertificateChain | None, **more: Any) -> JoinAnswer:
        assert self.node is not None
        return JoinAnswer(
            issued=issued,
            member_id="ab" if issued else "",
            server_name=f"nas.{DOMAIN}",
            mesh_id="01",
            mesh_name="home",
            primary=self.node.endpoint(),
            term=3,
            **more,
        )


def invite(node: FakeNode, ca: SmallCA, **changes: Any) -> str:
    """Return an invite for the host `nas`; `changes` replace fields."""
    fields: dict[str, Any] = {
        "addresses": ("127.0.0.1",),
        "enroll_port": node.port,
        "pin": ca.pin,
        "host": "nas",
        "expires_at": wall_clock_s() + 3600,
        "secret": SECRET,
        "server_name": f"atlas.{DOMAIN}",
    }
    return encode_invite(InviteTicket(**{**fields, **changes}))


class JoinRunner:
    """Runs a `JoinAttempt` in this process, recording its output and each delay it requests."""

    def __init__(self, settings: Settings, paths: Paths) -> None:
        self.lines: list[dict[str, Any]] = []
        self.waits: list[int] = []
        self.on_wait: Callable[[], bool] = lambda: False
        self._settings_and_paths = (settings, paths)
        self._joining = JoinAttempt(settings, paths, self.lines.append, self._record_wait)

    def run(self, **order: Any) -> int:
        """Run the attempt with these `EnrollRequest` fields and return its exit code."""
        return self._joining.run(EnrollRequest(**order))

    def again(self) -> JoinRunner:
        """Return a new `JoinRunner` for the same host, to simulate running the join again."""
        return JoinRunner(*self._settings_and_paths)

    def _record_wait(self, wait_ms: int) -> bool:
        self.waits.append(wait_ms)
        return self.on_wait()


def make_unreachable_endpoint(host: str) -> NodeEndpoint:
    """Return the endpoint of a node that is not running."""
    return NodeEndpoint(host, ("127.0.0.1",), 1, 1, f"{host}.{DOMAIN}")
