"""An in-process broker with a real ledger, keys and message encoding, but no sockets."""

import hashlib
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from broker.client.protocol import error_from_fault
from broker.common.errors import ErrorCode, MeshError, StorageError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings
from broker.server.dispatch_hooks import build_dispatcher
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.dispatch import Dispatcher, IncomingMessage, OutgoingReply
from broker.server.engine.node.ledger_factory import open_local_ledger
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.subcommands.create import create_mesh
from broker.server.subsystems import Subsystems, build_subsystems
from broker.wire.authority.ca import CreateMeshResult
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import WIRE_VERSION, encode
from broker.wire.hosts.enrollment import IssuedCertificateChain, JoinAnswer, JoinMeshRequest
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from broker.wire.messages import AnyEvent, RequestEnvelope
from broker.wire.processes.liveness import RegisterWorker, WorkerRegistered
from tests.support.ledger.schema_copy import copying_schema
from tests.support.mesh.mesh_params import create_mesh_params
from tests.support.open_ledgers import close_after_test

PASSPHRASE = "thickness islamic barman banknote"


def make_broker_settings(**sections: Any) -> Settings:
    """Return settings for a node named `atlas`, with cheap key derivation to keep tests fast."""
    raw: dict[str, Any] = {
        "node": {"name": "atlas"},
        "listen": {"enroll": "127.0.0.1:7642", "mesh": "127.0.0.1:7643"},
        "ca": {"kdf_memory": 8_388_608, "kdf_passes": 1},
        "backup": {"every": "0s"},
        "renewal": {"attempt_every": "0s"},
    }
    for name, values in sections.items():
        raw[name] = {**raw.get(name, {}), **values}
    return parse_settings(raw, "test broker settings")


@dataclass(repr=False)
class InProcessBroker:
    """A broker that tests call directly, without sockets. `crash` restarts it from disk."""

    paths: Paths
    settings: Settings
    creation: CreateMeshResult
    subsystems: Subsystems
    events: list[AnyEvent] = field(default_factory=list)
    dispatcher: Dispatcher = field(init=False)
    _identities: dict[Service, bytes] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.replace_subsystems_and_dispatcher(self.subsystems)

    @classmethod
    def create_with_new_mesh(
        cls, home: Path, *, approval: bool = False, **sections: Any
    ) -> InProcessBroker:
        """Create a mesh named `home` and open its broker."""
        settings = make_broker_settings(**sections)
        paths = resolve_node_paths(home / "certmesh.toml", settings)
        params = create_mesh_params("home", PASSPHRASE, settings=settings, approval=approval)
        with copying_schema():
            creation = create_mesh(settings, paths, params)
        return cls(paths, settings, creation, cls.open_ledger_and_build_subsystems(settings, paths))

    def replace_subsystems_and_dispatcher(self, subsystems: Subsystems) -> None:
        """Switch to new subsystems and a new dispatcher, as after a broker restart."""
        self.subsystems, self.dispatcher = subsystems, build_dispatcher(subsystems)
        close_after_test(self.ledger)

    @property
    def ledger(self) -> Ledger:
        return self.subsystems.core.ledger

    def crash(self) -> None:
        """Discard all in-memory state and restart from disk."""
        self.ledger.close()
        self.replace_subsystems_and_dispatcher(
            self.open_ledger_and_build_subsystems(self.settings, self.paths)
        )

    def register_worker(self, service: Service, instance: str = "") -> bytes:
        """Register a worker and return its identity."""
        identity = f"{service}/{instance or service}/{secrets.token_hex(4)}".encode()
        ready = RegisterWorker(service, instance or service.value, "boot", 1, WIRE_VERSION)
        self.send(identity, ready, WorkerRegistered)
        return identity

    def ask[R: Reply](self, service: Service, request: Request, kind: type[R]) -> R:
        """Send a request as a worker of `service`, registering the worker first if necessary."""
        identity = self._identities.get(service, b"")
        if self.subsystems.processes.workers.get_worker_service(identity) is None:
            identity = self._identities[service] = self.register_worker(service)
        return self.send(identity, request, kind)

    def send[R: Reply](
        self, identity: bytes, request: Request, kind: type[R], request_id: bytes | None = None
    ) -> R:
        """Send a request as `identity` and return the reply.

        An error reply is raised as a `MeshError`.
        """
        (entry,) = self.dispatch_request_batch(
            [(identity, request, request_id or secrets.token_bytes(16))]
        )
        if isinstance(entry.reply, ErrorReply):
            raise convert_reply_to_error(entry.reply)
        assert isinstance(entry.reply, kind), entry.reply
        return entry.reply

    def dispatch_request_batch(
        self,
        calls: list[tuple[bytes, Request, bytes]],
        tick: Callable[[Batch], None] = lambda _batch: None,
    ) -> list[OutgoingReply]:
        """Send a batch of requests to the broker in one transaction and return all replies.

        The `tick` callback runs first, in the same transaction.
        """
        batch = self.dispatcher.start_request_batch()
        tick(batch)
        outgoing: list[OutgoingReply] = []
        for identity, request, request_id in calls:
            frames = encode(RequestEnvelope(request_id, 5000, cast("Any", request)))
            incoming = IncomingMessage(cast("Any", None), identity, frames)
            try:
                entry = self.dispatcher.dispatch(batch, incoming)
            except StorageError as failure:
                self.dispatcher.reply_with_storage_error(incoming, outgoing, failure)
                self.dispatcher.rollback(batch, outgoing, failure)
                return outgoing
            if entry is not None:
                outgoing.append(entry)
        self.events.extend(self.dispatcher.finish(batch, outgoing))
        return outgoing

    @staticmethod
    def open_ledger_and_build_subsystems(settings: Settings, paths: Paths) -> Subsystems:
        """Open the ledger of node `atlas` and build the broker's subsystems on it."""
        return build_subsystems(
            settings, paths, close_after_test(open_local_ledger(settings, paths, node="atlas"))
        )


def make_csr(
    host: str,
    sans: tuple[str, ...] = (),
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None = None,
) -> bytes:
    """Return a DER-encoded CSR, generating a P-256 key unless `key` is given."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, host)])
    )
    if sans:
        names = x509.SubjectAlternativeName([x509.DNSName(san) for san in sans])
        builder = builder.add_extension(names, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def make_join_request(host: str, csr: bytes, **credential: Any) -> JoinMeshRequest:
    """Return a join request from 127.0.0.9. Keyword arguments override its fields."""
    fields: dict[str, Any] = {
        "sans": (),
        "invite_secret": "",
        "totp_code": "",
        "ticket_hash": hashlib.sha256(b"ticket").hexdigest(),
        "nonce": "00" * 16,
        "addresses": ("127.0.0.9",),
        "mesh_port": 7643,
        "enroll_port": 7642,
        "source": "127.0.0.9",
        **credential,
    }
    return JoinMeshRequest(host=host, csr=csr, **fields)


def peer_from_certificate(issued: IssuedCertificateChain, host: str) -> AuthenticatedPeer:
    """Return the `AuthenticatedPeer` that the gateway would derive from this client certificate."""
    subject = x509.load_der_x509_certificate(issued.leaf).subject
    [owner] = subject.get_attributes_for_oid(NameOID.SERIAL_NUMBER)
    digest = compute_sha256_fingerprint(issued.leaf)
    return AuthenticatedPeer(
        issued.serial, host, digest, issued.not_after, member_id=str(owner.value)
    )


def get_issued_certificate(answer: JoinAnswer) -> IssuedCertificateChain:
    """Return the certificate in a join reply, asserting that there is one."""
    assert answer.issued is not None
    return answer.issued


def convert_reply_to_error(fault: ErrorReply) -> MeshError:
    assert fault.code in set(ErrorCode)
    return error_from_fault(fault)
