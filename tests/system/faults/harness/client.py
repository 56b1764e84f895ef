"""An external workload client that holds its own keys, retries, and records every response.

A retry is the identical request, with the same key, secret and `Idempotency-Key`. The client
decides for itself which errors are transient, following the product's documentation.
"""

import contextlib
import ssl
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from random import Random

import msgspec

from broker.common.clock import boottime_ms
from broker.common.errors import ErrorCode
from broker.server.rules.pki.csr import parse_csr
from broker.wire.people.operator_names import OPERATOR_HEADER
from tests.system.faults.harness.http_probe import (
    HTTPRequest,
    HTTPTarget,
    RequestResult,
    send_request,
)
from tests.system.faults.harness.mesh import ProxiedNode, SupervisedMesh
from tests.system.faults.harness.request_attempt_log import RequestAttempt, RequestAttemptLog
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.pem import encode_certificate_pem

RETRY_TIMEOUT_S = 60.0
"""Retry timeout; all faults are healed by then, so reaching it is a failure."""
PAUSE_S = 0.15
OPERATOR = "drill"
DROP_PROBABILITY = 0.1
"""Probability that the client drops a response to simulate its loss."""
DROP_AFTER_S = (0.0, 0.2)
IN_PROGRESS_TEXT = "already in progress"
TRANSIENT_CODES = frozenset(
    {
        ErrorCode.UNAVAILABLE,
        ErrorCode.BUSY,
        ErrorCode.TIMEOUT,
        ErrorCode.STORAGE,
        ErrorCode.NOT_PRIMARY,
        ErrorCode.STALE_TERM,
        ErrorCode.CA_LOCKED,
        ErrorCode.WITHHELD,
        ErrorCode.UNREGISTERED,
        ErrorCode.RENEWAL_IN_PROGRESS,
        ErrorCode.LEDGER_DAMAGED,
        ErrorCode.PEER_UNREACHABLE,
    }
)
"""Error codes for which a retry, possibly on another node, may succeed."""


@dataclass
class SimulatedMember:
    """A simulated member: its name, its ID and a TLS context with its latest certificate."""

    host: str
    member: str
    serial: str
    context: ssl.SSLContext
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass(frozen=True, slots=True)
class WorkloadOperation:
    """One named workload operation; `read` extracts the fields to record from its response."""

    op: str
    kind: str
    host: str
    request: HTTPRequest
    read: Callable[[bytes], Mapping[str, str]]
    known: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class KeyAndCSR:
    """A new private key with its CSR and the key hash that the ledger records."""

    pem: bytes
    csr: bytes
    digest: str

    @classmethod
    def generate(cls, host: str) -> KeyAndCSR:
        """Generate a key and a CSR for `host`."""
        pem, csr = make_key_and_csr(host)
        return cls(pem, csr, parse_csr(csr).key_hash)


class Client:
    """Send operations to whichever node is primary. Not thread-safe."""

    def __init__(
        self, mesh: SupervisedMesh, record: RequestAttemptLog, rng: Random, stopped: threading.Event
    ) -> None:
        self.mesh = mesh
        self.rng = rng
        self._record = record
        self._stopped = stopped
        self._at = 0
        self._enrol = {node.name: mesh.get_enrollment_target(node) for node in mesh.nodes}
        self._root = mesh.root
        self._domain = mesh.domain
        self.pin = mesh.membership.pin

    @property
    def is_stopped(self) -> bool:
        """Whether the client should start no new operations."""
        return self._stopped.is_set()

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the client is stopped."""
        self._stopped.wait(seconds)

    def send_to_admin_api(self, operation: WorkloadOperation) -> RequestAttempt:
        """Send an operation to the admin API as a named operator, with retries."""
        return self._send_with_retries(with_operator_header(operation), lambda node: node.console())

    def send_to_enrollment_port(self, operation: WorkloadOperation) -> RequestAttempt:
        """Send an operation to the enrollment port without a client certificate, with retries."""
        return self._send_with_retries(operation, lambda node: self._enrol[node.name])

    def send_to_mutual_tls_port(
        self, operation: WorkloadOperation, identity: SimulatedMember
    ) -> RequestAttempt:
        """Send an operation to the mutual TLS port as a member, with retries."""
        return self._send_with_retries(
            operation, lambda node: self.make_mutual_tls_target(node, identity)
        )

    def send_operation_once(
        self, operation: WorkloadOperation, target: HTTPTarget
    ) -> RequestAttempt:
        """Send an operation once to one target and record the result."""
        began_ms = boottime_ms()
        drop_after_s = (
            self.rng.uniform(*DROP_AFTER_S) if self.rng.random() < DROP_PROBABILITY else 0.0
        )
        return self._record_attempt(
            operation, target.node, began_ms, send_request(target, operation.request, drop_after_s)
        )

    def make_mutual_tls_target(self, node: ProxiedNode, identity: SimulatedMember) -> HTTPTarget:
        """Return a target for a node's mutual TLS port that authenticates as this member."""
        address = (node.address, node.port + 1)
        return HTTPTarget(node.name, address, identity.context, f"{node.name}.{self._domain}")

    def make_client_tls_context(self, leaf: bytes, issuing: bytes, key: bytes) -> ssl.SSLContext:
        """Return a client TLS context for this certificate chain and key."""
        context = ssl.create_default_context(cadata=self._root)
        with _create_temporary_file(
            (encode_certificate_pem(leaf) + encode_certificate_pem(issuing)).encode() + key
        ) as path:
            context.load_cert_chain(path)
        return context

    def _send_with_retries(
        self, operation: WorkloadOperation, target_for: Callable[[ProxiedNode], HTTPTarget]
    ) -> RequestAttempt:
        """Retry across the key holders until the response is final or the timeout expires."""
        pause, deadline_ms = threading.Event(), boottime_ms() + int(RETRY_TIMEOUT_S * 1000)
        while True:
            holders = self.mesh.ca_key_holder_nodes
            node = holders[self._at % len(holders)]
            attempt = self.send_operation_once(operation, target_for(node))
            if attempt.outcome in ("done", "wrong") or is_final_rejection(attempt):
                return attempt
            if boottime_ms() > deadline_ms:
                return attempt
            if attempt.code != ErrorCode.RENEWAL_IN_PROGRESS:
                self._at += 1
            pause.wait(PAUSE_S * (1 + self.rng.random()))

    def _record_attempt(
        self, operation: WorkloadOperation, node: str, began_ms: int, reply: RequestResult
    ) -> RequestAttempt:
        facts = dict(operation.known)
        detail = "" if reply.outcome == "done" else reply.text.decode(errors="replace")
        outcome = reply.outcome
        if outcome == "done":
            try:
                facts |= operation.read(reply.text)
            except msgspec.MsgspecError as error:
                outcome, detail = "wrong", f"the answer is not what it should be: {error}"
        attempt = RequestAttempt(
            operation.op,
            operation.kind,
            operation.host,
            node,
            began_ms,
            began_ms + reply.took_ms,
            outcome,
            reply.code,
            detail,
            facts,
        )
        self._record.append(attempt)
        return attempt


def with_operator_header(operation: WorkloadOperation) -> WorkloadOperation:
    """Add the operator header, which the mesh requires for administrative decisions."""
    headers = {**(operation.request.headers or {}), OPERATOR_HEADER: OPERATOR}
    return replace(operation, request=replace(operation.request, headers=headers))


def is_final_rejection(attempt: RequestAttempt) -> bool:
    """Return whether the attempt failed with an error that a retry cannot change."""
    if attempt.code == ErrorCode.CONFLICT and IN_PROGRESS_TEXT in attempt.detail:
        return False  # an identical request is still being processed
    return attempt.outcome == "refused" and attempt.code not in TRANSIENT_CODES


def compute_certificate_sha256(leaf: bytes) -> str:
    """Return the SHA-256 of a certificate, which unlike its serial identifies its content."""
    return sha256(leaf).hexdigest()


@contextlib.contextmanager
def _create_temporary_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file with `content`, since `ssl` loads only from files."""
    with tempfile.NamedTemporaryFile(buffering=0) as file:  # conda-forge's Python has no memfd
        file.write(content)
        yield file.name
