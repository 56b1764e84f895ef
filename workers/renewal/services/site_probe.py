"""Present valid and revoked client certificates to a site, by each path that clients take.

The CA signs two test certificates for a locally generated key. One is revoked only in the newest
CRL, and the other in every CRL. They are fetched only once a site needs them.
"""

import tempfile
import threading
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Self

from cryptography import x509

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.deploy.sites import FAILURES, Result
from broker.common.errors import NotAMemberError
from broker.common.host import tls_probe, tls_session
from broker.common.runtime.paths import Paths
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.wire.hostname import is_ip_address
from broker.wire.hosts.renewal import CRLTestCertificatesBody
from broker.wire.node import NodeEndpoint
from broker.wire.routes import mesh_routes
from workers.renewal import client_paths
from workers.renewal.services import site_verdict
from workers.renewal.services.site_verdict import Client, Observation, Response, SiteTestPlan
from workers.shared.certificates.crl_lookup import CRL_FILE, is_serial_revoked
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.pem import encode_certificate_pem
from workers.shared.certificates.store import CertificateStore
from workers.shared.membership import load_membership
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.session import PeerSession

CALL_TIMEOUT_S: Final = 10.0
REUSE_MS: Final = 30_000
"""Test certificates last a minute. Any server refuses an expired one, which would prove nothing."""
RELOAD_PAUSES_S: Final = (1, 4)
"""A server may still be finishing a reload, so a new fault has to last through these."""


class ProbeCertificates(NamedTuple):
    """The files of the certificates to present, the revoked ones' serials, and this host's name."""

    pairs: dict[Client, tuple[Path, Path]]
    serials: dict[Client, int]
    crl_number: int
    server_name: str


class SiteProber:
    """Runs one round of tests, and then deletes the test certificates."""

    def __init__(self, paths: Paths, primary: NodeEndpoint, canceled: threading.Event) -> None:
        self._paths = paths
        self._primary = primary
        self._canceled = canceled
        self._directory = tempfile.TemporaryDirectory(dir=paths.run)
        self._clients: ProbeCertificates | None = None
        self._fetched_ms = self._connections = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.cleanup()

    def get_clients(self) -> ProbeCertificates:
        if self._clients is None or boottime_ms() - self._fetched_ms > REUSE_MS:
            self._fetched_ms = boottime_ms()
            self._clients = fetch_clients(self._paths, self._primary, Path(self._directory.name))
        return self._clients

    def observe(self, plan: SiteTestPlan) -> Observation | None:
        """Test a site for its record. Return None if a test would prove nothing now."""
        self._connections = 0
        if not plan.site.is_required and (seen := self._look_without_certificate(plan)):
            return seen._replace(connections=self._connections)
        if not self._is_on_own_crl(plan.revoked):
            return None
        seen = self.try_paths(plan)
        for pause_s in RELOAD_PAUSES_S:
            if not site_verdict.needs_confirmation(plan, seen) or self._canceled.wait(pause_s):
                break
            seen = self.try_paths(plan)
        if seen.result in FAILURES and not self._is_on_own_crl(plan.revoked):
            return None  # a long test has fetched newer certificates
        return seen._replace(connections=self._connections)

    def try_paths(self, plan: SiteTestPlan) -> Observation:
        """Try every address, because another server block may answer at one of them."""
        paths = [self._try_path(plan, address) for address in _list_addresses(plan)]
        if not paths:
            return Observation("unreachable", plan.targets[0], wall_clock_s())
        if plan.fallback and paths[0].result == "unreachable":
            paths[0] = self._try_path(plan, plan.fallback)
        return site_verdict.combine(plan.site, paths)

    def connect(self, address: str, name: str, client: Client) -> Response:
        if self._canceled.is_set():
            return Response(site_verdict.UNREACHABLE)
        pair = None if client == "none" else self.get_clients().pairs[client]
        response = fetch_response(address, name, pair)
        self._connections += 1
        return response

    def _try_path(self, plan: SiteTestPlan, address: str) -> Observation:
        connect = partial(self.connect, address, plan.site.name)
        result = site_verdict.classify(connect, plan.revoked, needs_verdict=plan.needs_verdict)
        return Observation(result, address, wall_clock_s())

    def _look_without_certificate(self, plan: SiteTestPlan) -> Observation | None:
        """Return the result of a site that is to get no certificate, which takes no CA."""
        if parse_tls_probe_target(plan.targets[0]).scheme == "mysql":
            return Observation("skipped", plan.targets[0], at=0)
        result: Result = "unreachable"
        addresses = _list_addresses(plan)
        for address in [one for one in addresses if one in plan.targets] or addresses:
            response = self.connect(address, plan.site.name, "none")
            if response.text == site_verdict.UNREACHABLE:
                continue
            if response.has_asked:
                return None
            result = "public"
        return Observation(result, plan.targets[0], wall_clock_s())

    def _is_on_own_crl(self, client: Client) -> bool:
        """A site cannot have a CRL that is still on its way to this node."""
        return is_serial_revoked(self._paths.trust / CRL_FILE, self.get_clients().serials[client])


def _list_addresses(plan: SiteTestPlan) -> list[str]:
    name = "" if is_ip_address(plan.site.name) else plan.site.name
    paths = (path for target in plan.targets for path in client_paths.list_paths(target, plan.sans))
    return list(dict.fromkeys(path.target for path in paths if path.name == name))


def fetch_response(address: str, name: str, pair: tuple[Path, Path] | None) -> Response:
    """Connect with a client certificate and its key, and return how the server responds."""
    target = parse_tls_probe_target(address)
    session = tls_session.run(target, name, pair)
    has_asked = session.asks_for_certificate
    if session.outcome == "answered":
        return Response(session.response.decode("latin-1"), has_asked)
    if session.outcome == "refused" and has_asked:
        return Response(site_verdict.REFUSED)
    if session.outcome != "silent":  # such as a forwarded port whose container is down
        return Response(site_verdict.UNREACHABLE)
    if pair and not has_asked:  # a server that hangs asks for nothing either
        try:
            tls_probe.fetch_certificate_chain(target, name, tls_session.CONNECT_TIMEOUT_S)
        except OSError:
            return Response(site_verdict.UNREACHABLE)
    return Response(site_verdict.SILENT, has_asked)


def fetch_clients(paths: Paths, primary: NodeEndpoint, directory: Path) -> ProbeCertificates:
    """Have the CA sign the test certificates, and write them to `directory`."""
    membership = load_membership(paths)
    live = None
    if membership is not None:
        live = CertificateStore(paths.certificates, membership.host).load_live_certificate()
    if membership is None or live is None:
        raise NotAMemberError("this host has no usable certificate yet")
    key, csr = make_key_and_csr(membership.host)
    with PeerSession(paths, membership, timeout_s=CALL_TIMEOUT_S) as session:
        answer = call_route(
            session, primary, mesh_routes.CRL_TEST_CERTIFICATES, CRLTestCertificatesBody(csr)
        )
    own = live.tls_listener_chain_path, live.key
    clients = ProbeCertificates({"own": own}, {}, answer.crl_number, membership.server_name)
    leaves: dict[Client, bytes] = {"newest": answer.newest, "always": answer.always}
    for client, leaf in leaves.items():
        file = directory / f"{client}.pem"
        chain = encode_certificate_pem(leaf) + encode_certificate_pem(answer.issuing)
        file.write_bytes(key + chain.encode())
        clients.pairs[client] = file, file
        clients.serials[client] = x509.load_der_x509_certificate(leaf).serial_number
    return clients
