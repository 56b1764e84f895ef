"""Fakes of the broker, worker context and members for testing CA-initiated (push) renewal."""

import select
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from broker.common.errors import LeaseLostError, MeshError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import RenewalSettings
from broker.wire.base import Ack, Body, Request
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    InstallCertificateBody,
    RekeyCSRReply,
    RekeyCSRRequestBody,
    RenewalAnswer,
    RenewWithLease,
)
from broker.wire.node import NodeEndpoint
from broker.wire.processes.work import (
    CompleteWork,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RenewMember,
)
from tests.support.polling import FOREVER_S
from workers.shared.push_renewal.report import RenewalStats
from workers.shared.push_renewal.runner import PushRenewalRunner

TERM = 7


def make_renewal_settings(**changes: Any) -> RenewalSettings:
    """Return `[renewal]` with these settings."""
    return parse_settings({"renewal": changes}, "sweep settings").renewal


def member(host: str) -> RenewMember:
    """Return the work item for renewing `host`."""
    endpoint = NodeEndpoint(host, ("127.0.0.1",), 1, 1, f"{host}.test.internal")
    return RenewMember(host, "cd", endpoint, "1", 0, TERM)  # type: ignore[arg-type]  # unused


class FakeBroker:
    """A fake broker that hands out renewal jobs, signs CSRs and records results.

    Errors queued in `refusals` are raised before it replies normally.
    """

    def __init__(self, hosts: Iterable[str] = (), *, ttl_ms: int = 60_000) -> None:
        self.due = [member(host) for host in hosts]
        self.ttl_ms = ttl_ms
        self.granted: dict[int, str] = {}
        self.asked: list[Request] = []
        self.posted: list[Request] = []
        self.signed: Counter[str] = Counter()
        self.results: dict[str, Any] = {}
        self.released: list[str] = []
        self.refusals: dict[type[Request], list[MeshError]] = {}
        self.local_waits = False
        self.next_in_ms = 5000
        self.before: Callable[[Request], None] = lambda _: None
        self.after_post: Callable[[], None] = lambda: None

    def ask(self, request: Request, kind: type[Any], /) -> Any:
        """Record the request and reply as the broker would."""
        self.asked.append(request)
        self.before(request)
        waiting = self.refusals.get(type(request))
        if waiting:
            raise waiting.pop(0)
        reply = self._build_reply(request)
        assert isinstance(reply, kind)
        return reply

    def post(self, request: Request, /) -> None:
        """Record a request that needs no reply."""
        self.posted.append(request)
        self.after_post()

    def first_lease(self) -> Lease:
        """Return the work lease for the first member, which starts the CA-initiated renewal run."""
        lease = self._lease_next_member(LeaseWork()).lease
        assert lease is not None
        return lease

    def expire_lease(self, host: str) -> None:
        """Expire the work lease for renewing a member."""
        self.granted = {number: name for number, name in self.granted.items() if name != host}

    def _build_reply(self, request: Request) -> object:
        match request:
            case LeaseWork():
                assert not request.local
                return self._lease_next_member(request)
            case RenewWithLease():
                host = self._host_for_lease(request.lease_id)
                self.signed[host] += 1
                return RenewalAnswer(issued(host))
            case CompleteWork():
                self.results[self._host_for_lease(request.lease_id)] = request.result
                del self.granted[request.lease_id]
            case ReleaseLease():
                self.released.append(self._host_for_lease(request.lease_id))
                del self.granted[request.lease_id]
            case _:
                raise AssertionError(f"unexpected request during push renewal: {request}")
        return Ack()

    def _lease_next_member(self, _: LeaseWork) -> LeaseWorkReply:
        if self.local_waits:
            return LeaseWorkReply(None, 0, local_waits=True)
        if not self.due:
            return LeaseWorkReply(None, self.next_in_ms)
        item = self.due.pop(0)
        number = len(self.asked) + 1
        self.granted[number] = item.host
        return LeaseWorkReply(Lease(number, self.ttl_ms, item), 0)

    def _host_for_lease(self, lease_id: int) -> str:
        if lease_id not in self.granted:
            raise LeaseLostError(f"lease {lease_id} is over")
        return self.granted[lease_id]


def issued(host: str) -> IssuedCertificateChain:
    """Return a placeholder certificate whose leaf bytes are the hostname."""
    return IssuedCertificateChain("1f", host.encode(), b"issuing", b"root", 0, 0, 0)  # type: ignore[arg-type]  # unused


class FakePeers:
    """Fake members that record every call. The `says` callback sets the outcome and may block."""

    def __init__(self, says: Callable[[str, str], Any] | None = None) -> None:
        self.says = says or (lambda _host, _step: None)
        self.calls: list[tuple[str, str]] = []
        self.timeouts: dict[str, float] = {}
        self.bodies: list[Body] = []
        self.open: set[int] = set()
        self.owners: list[str] = []
        self.in_call = 0
        self.in_call_max = 0
        self.lock = threading.Lock()

    def session(self, owner: str) -> FakePeerSession:
        """Open a session to one member."""
        self.owners.append(owner)
        return FakePeerSession(self)

    def requested_steps(self, host: str) -> list[str]:
        """Return the renewal steps that the worker asked `host` to perform, in order."""
        return [step for name, step in self.calls if name == host]


class FakePeerSession:
    """A fake of the `PeerSession` methods that CA-initiated renewal uses."""

    def __init__(self, town: FakePeers) -> None:
        self._peers = town
        self.broken = threading.Event()
        town.open.add(id(self))

    def call(
        self,
        endpoint: NodeEndpoint,
        method: str,
        path: str,
        body: Body | None,
        kind: type[Any],
        *,
        timeout_s: float | None = None,
    ) -> Any:
        """Record the call and reply as a member would."""
        assert method == "POST"
        assert body is not None
        step = path.rpartition("/")[2]
        town, host = self._peers, endpoint.host
        with town.lock:
            town.calls.append((host, step))
            town.bodies.append(body)
            town.timeouts[step] = timeout_s or 0
            town.in_call += 1
            town.in_call_max = max(town.in_call_max, town.in_call)
        try:
            outcome = town.says(host, step)
            if outcome is Ellipsis:
                self.broken.wait(FOREVER_S)
                raise PeerUnreachableError("cut off")
        finally:
            with town.lock:
                town.in_call -= 1
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, CertificateInstallReply):
            return outcome
        answer = (
            RekeyCSRReply(host.encode())
            if step == "csr"
            else CertificateInstallReply("1f", "served", "")
        )
        assert isinstance(body, RekeyCSRRequestBody if step == "csr" else InstallCertificateBody)
        assert isinstance(answer, kind)
        return answer

    def fetch(self, *_: object, **__: object) -> bytes:
        """Fail the test, because CA-initiated renewal must not call `fetch`."""
        raise AssertionError("push renewal must not call fetch()")

    def abort(self) -> None:
        """Abort the call in progress."""
        self.broken.set()

    def close(self) -> None:
        """Mark this session as closed."""
        self._peers.open.discard(id(self))


class FakeWorkerContext:
    """A fake `WorkerContext` that polls descriptors and stops when the test says so."""

    def __init__(self) -> None:
        self.asked_to_stop = False
        self.waits = 0
        self.paths: Paths = Path("/nonexistent")  # type: ignore[assignment]  # push renewal reads no files

    def wait(self, ms: int, /, *fds: int) -> None:
        """Wait until a descriptor is readable or the timeout expires."""
        self.waits += 1
        poller = select.poll()
        for descriptor in fds:
            poller.register(descriptor, select.POLLIN)
        poller.poll(0 if self.asked_to_stop else ms)

    def stopping(self) -> bool:
        """Return whether a stop was requested."""
        return self.asked_to_stop


def run_push_renewal(
    broker: FakeBroker, peers: FakePeers, seat: FakeWorkerContext | None = None, **settings: Any
) -> RenewalStats:
    """Run CA-initiated renewal to completion."""
    context, stats = seat or FakeWorkerContext(), RenewalStats()
    found = PushRenewalRunner(broker, context, peers.session, make_renewal_settings(**settings))
    try:
        found.run(broker.first_lease(), stats)
    finally:
        found.close()
    return stats
