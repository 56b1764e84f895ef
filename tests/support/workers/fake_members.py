"""Any number of fake mesh members behind one port, with real TLS, keys and messages.

Call `join` to enroll members through the broker's sockets. The client selects a member by SNI, and
its TLS context is created on demand. A member generates a key for `/v1/renewal/csr`. At
`/v1/renewal/install` it accepts a certificate that matches that key and chains to the root.

`members` records what happened to each. One thread serves them all, so other threads should only
read it.
"""

import asyncio
import hashlib
import os
import secrets
import socket
import ssl
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, Self

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.client import BrokerClient
from broker.common.clock import wall_clock_s
from broker.common.errors import CSRRejectedError, ErrorCode, MeshError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.wire.hosts.enrollment import (
    CreateInvite,
    InviteView,
    IssuedCertificateChain,
    JoinAnswer,
    JoinMeshRequest,
)
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    InstallCertificateBody,
    RekeyCSRReply,
    RekeyCSRRequestBody,
)
from broker.wire.ids import Service
from broker.wire.mesh_api import REPLY_JSON, ProblemDocument
from broker.wire.node import Membership, NodeEndpoint
from tests.support.asyncio_server import stop_listening
from tests.support.polling import PATIENCE_S
from workers.renewal.key_proof import sign_csr_ownership_proof
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.leaf_validation import (
    check_leaf_is_valid_for_host,
    check_leaf_matches_private_key,
    parse_certificate,
)

ADDRESS = "127.0.0.1"
CONTEXTS_MAX = 64
DRIP_S = 0.2
NEVER_S = 3600.0
CSR, INSTALL = "/v1/renewal/csr", "/v1/renewal/install"
_STATUS = {ErrorCode.CSR_REJECTED: 422}


@dataclass(frozen=True)
class MemberBehavior:
    """How a fake member behaves.

    Attributes:
        latency_ms: The delay before every response.
        silent: Paths that never get a response.
        cuts: Paths at which the connection is closed without a response.
        drip: The part of the response (`head` or `body`) that is sent one byte at a time, forever.
        refuses: Whether every request is rejected.
        mute: Whether the port accepts connections but never starts TLS. Set it before joining.
    """

    latency_ms: int = 0
    silent: frozenset[str] = frozenset()
    cuts: frozenset[str] = frozenset()
    drip: Literal["", "head", "body"] = ""
    refuses: bool = False
    mute: bool = False


GOOD = MemberBehavior()
HUNG = MemberBehavior(silent=frozenset({CSR, INSTALL}))
HANGS_ON_INSTALL = MemberBehavior(silent=frozenset({INSTALL}))
DRIPPING = MemberBehavior(drip="head")
REFUSING = MemberBehavior(refuses=True)
MUTE = MemberBehavior(mute=True)


@dataclass
class FakeMemberState:
    """A fake member's live certificate and key, its pending key, and its request history."""

    host: str
    key: bytes
    chain: bytes
    serial: str
    pending: tuple[bytes, bytes] | None = None
    asked: int = 0
    installed: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    terms: set[int] = field(default_factory=set)


class FakeMembers:
    """Serves fake members from a background thread. Use it as a context manager.

    Args:
        root: The mesh's root certificate (DER). Client certificates must chain to it.
        manner: Returns the behavior of the named member. It may be replaced at any time.
    """

    def __init__(
        self, root: bytes, manner: Callable[[str], MemberBehavior] = lambda _: GOOD
    ) -> None:
        self.root = root
        self.manner = manner
        self.members: dict[str, FakeMemberState] = {}
        self.port = 0
        self._writers: set[asyncio.StreamWriter] = set()
        self._mesh_id = ""
        self._names: dict[str, str] = {}
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._mute = socket.create_server((ADDRESS, 0), backlog=1024)
        self._loop = asyncio.new_event_loop()
        self._bound = threading.Event()
        self._thread = threading.Thread(target=self._run_event_loop, name="stand-in", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        assert self._bound.wait(PATIENCE_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(PATIENCE_S)
        self._mute.close()

    def endpoint(self, host: str, server_name: str) -> NodeEndpoint:
        """Return the endpoint of one member."""
        return NodeEndpoint(host, (ADDRESS,), self._port_of(host), self._port_of(host), server_name)

    def join(self, paths: Paths, hosts: Iterable[str]) -> None:
        """Enroll members by invite at the broker of `paths`, acting as console and gateway."""
        name = f"stand-in-{os.getpid()}"
        membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
        self._mesh_id = membership.mesh_id
        with (
            BrokerClient(paths, Service.CONSOLE, name) as console,
            BrokerClient(paths, Service.GATEWAY, name) as gateway,
        ):
            for host in hosts:
                secret = secrets.token_urlsafe(16)
                digest = hashlib.sha256(secret.encode()).hexdigest()
                console.ask(CreateInvite(digest, host, (), 3600, "stand-in"), InviteView)
                key, csr = make_key_and_csr(host)
                answer = gateway.ask(self._join_request(host, csr, secret), JoinAnswer)
                assert answer.issued is not None, "fake members cannot wait for join approval"
                self.add_member(host, answer.server_name, key, answer.issued)

    def add_member(
        self, host: str, server_name: str, key: bytes, issued: IssuedCertificateChain
    ) -> None:
        """Add a member whose first certificate was issued elsewhere."""
        chain = _der_to_pem(issued.leaf) + _der_to_pem(issued.issuing)
        self._names[server_name] = host
        self.members[host] = FakeMemberState(host, key, chain, issued.serial)

    def renewed(self) -> list[str]:
        """Return the sorted names of the members that have installed a certificate."""
        return sorted(member.host for member in self.members.values() if member.installed)

    def _join_request(self, host: str, csr: bytes, secret: str) -> JoinMeshRequest:
        return JoinMeshRequest(
            host=host,
            csr=csr,
            sans=(),
            invite_secret=secret,
            totp_code="",
            ticket_hash=hashlib.sha256(host.encode()).hexdigest(),
            nonce="00" * 16,
            addresses=(ADDRESS,),
            mesh_port=self._port_of(host),
            enroll_port=self._port_of(host),
            source=ADDRESS,
        )

    def _port_of(self, host: str) -> int:
        return int(self._mute.getsockname()[1]) if self.manner(host).mute else self.port

    def _run_event_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        server = self._loop.run_until_complete(
            asyncio.start_server(
                self._accept,
                ADDRESS,
                0,
                ssl=self._listener_context(),
                backlog=1024,
                ssl_handshake_timeout=30,
            )
        )
        self.port = int(server.sockets[0].getsockname()[1])
        self._bound.set()
        self._loop.run_forever()
        self._loop.run_until_complete(stop_listening(server))
        self._loop.run_until_complete(self._close_connections())
        self._loop.close()

    async def _close_connections(self) -> None:
        """Repeat until nothing is left, because a handshake may finish in the meantime."""
        while True:
            while self._writers:
                self._writers.pop().transport.abort()
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.sleep(0.05)  # transports need further loop iterations to close
            if not self._writers and len(asyncio.all_tasks()) == 1:
                return

    def _listener_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self.root)
        context.sni_callback = self._select_member_by_sni
        return context

    def _select_member_by_sni(
        self, connection: Any, name: str | None, _: ssl.SSLContext
    ) -> int | None:
        """Switch the connection to the TLS context of the member that SNI names."""
        host = self._names.get(name or "")
        if host is None:
            return int(ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME)
        connection.context = self._context_of(self.members[host])
        connection.member = host
        return None

    def _context_of(self, member: FakeMemberState) -> ssl.SSLContext:
        """Return a TLS context with the member's live certificate, from a small LRU cache."""
        pair = member.chain + member.key
        context = self._contexts.pop(member.serial, None) or _build_server_context(pair, self.root)
        self._contexts[member.serial] = context
        if len(self._contexts) > CONTEXTS_MAX:
            del self._contexts[next(iter(self._contexts))]
        return context

    def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> Coroutine[None, None, None]:
        self._writers.add(writer)  # here, because the task may be canceled before it starts
        return self._serve_connection(reader, writer)

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            host = writer.get_extra_info("ssl_object").member
            while await self._handle_request(self.members[host], reader, writer):
                pass
        except OSError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass  # the client disconnected, or the server is stopping
        finally:
            if not writer.is_closing():  # after a second close, a TLS transport cannot be aborted
                writer.close()
            # A suspended client never answers the TLS shutdown, so the end must still abort it.
            with suppress(OSError, asyncio.CancelledError):
                await writer.wait_closed()
            self._writers.discard(writer)

    async def _handle_request(
        self, member: FakeMemberState, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Answer one request; return whether another one may follow."""
        path, body = await _read_http_request(reader)
        behavior = self.manner(member.host)
        member.asked += 1
        if behavior.latency_ms:
            await asyncio.sleep(behavior.latency_ms / 1000)
        if path in behavior.silent:
            await asyncio.sleep(NEVER_S)
        if path in behavior.cuts:
            return False
        status, text = self._build_response(member, path, body, behavior)
        head = f"HTTP/1.1 {status} x\r\nContent-Type: application/json\r\n"
        if behavior.drip:
            await _send_endless_slow_response(writer, head, behavior.drip)
        writer.write(f"{head}Content-Length: {len(text)}\r\n\r\n".encode() + text)
        await writer.drain()
        return True

    def _build_response(
        self, member: FakeMemberState, path: str, body: bytes, behavior: MemberBehavior
    ) -> tuple[int, bytes]:
        try:
            if behavior.refuses:
                raise UnavailableError(f"{member.host} takes nothing")
            answer = (
                _handle_csr_request(member, body, self._mesh_id)
                if path == CSR
                else self._install_certificate(member, body)
            )
        except MeshError as error:
            status = _STATUS.get(error.code, 503)
            member.refused.append(error.detail)
            title = error.code.value
            problem = ProblemDocument("about:blank", title, status, title, error.detail, error.hint)
            return status, msgspec.json.encode(problem)
        return 200, REPLY_JSON.encode(answer)

    def _install_certificate(self, member: FakeMemberState, raw: bytes) -> CertificateInstallReply:
        body = msgspec.json.decode(raw, type=InstallCertificateBody)
        member.terms.add(body.term)
        leaf, issuing = (parse_certificate(der, "certificate") for der in (body.leaf, body.issuing))
        serial = format(leaf.serial_number, "x")
        if serial != member.serial:
            if member.pending is None:
                raise CSRRejectedError(f"no key of {member.host} waits for a certificate")
            check_leaf_matches_private_key(leaf, member.pending[0])
            root = x509.load_der_x509_certificate(self.root)
            check_leaf_is_valid_for_host(leaf, (issuing, root), member.host, wall_clock_s())
            member.key, member.pending = member.pending[0], None
            member.chain = _der_to_pem(body.leaf) + _der_to_pem(body.issuing)
            member.serial = serial
        member.installed.append(serial)
        return CertificateInstallReply(serial, "served", "")


def _handle_csr_request(member: FakeMemberState, raw: bytes, mesh_id: str) -> RekeyCSRReply:
    member.terms.add(msgspec.json.decode(raw, type=RekeyCSRRequestBody).term)
    member.pending = member.pending or make_key_and_csr(member.host)
    leaf = x509.load_pem_x509_certificate(member.chain).public_bytes(Encoding.DER)
    proof = sign_csr_ownership_proof(member.key, leaf, mesh_id, member.pending[1])
    return RekeyCSRReply(member.pending[1], proof)


async def _read_http_request(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    head = await reader.readuntil(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    lengths = [line.split(":")[1] for line in lines if line.lower().startswith("content-length:")]
    return first.split()[1], await reader.readexactly(int(lengths[0]) if lengths else 0)


async def _send_endless_slow_response(writer: asyncio.StreamWriter, head: str, part: str) -> None:
    """Send an endless response, one byte at a time."""
    writer.write(f"{head}X-Slow: ".encode() if part == "head" else f"{head}\r\n".encode())
    while True:
        writer.write(b"x")
        await writer.drain()
        await asyncio.sleep(DRIP_S)


def _build_server_context(pair: bytes, root: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # After an SNI switch, OpenSSL verifies the client with the new context's trust store.
    context.load_verify_locations(cadata=root)
    with tempfile.NamedTemporaryFile(buffering=0) as file:  # ssl reads files only
        file.write(pair)
        context.load_cert_chain(file.name)
    return context


def _der_to_pem(der: bytes) -> bytes:
    return x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM)
