"""`--test-lists`: determine which CRL each service on this host has loaded.

A service does not report its CRL, so it is inferred from the client certificates that the service
rejects. The CA signs two test certificates for a locally generated key. The first is revoked only
in the newest CRL, and the second in every CRL. Each port in `[renewal] probe` is tried with these
two, with this host's certificate, and with no certificate. The connections do not verify the
server, and they send at most an HTTP HEAD request.

In TLS 1.3 the client finishes the handshake before the server checks the client certificate, and
nginx reports a rejection only in its HTTP response. The result is therefore based on what happens
after the handshake.

A site in `[check] sites` may refuse this host for not being on its list, so only the revocation
check's own verdict in the response counts there.
"""

import select
import ssl
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from msgspec.structs import replace

from broker.clock import boottime_ms
from broker.errors import MeshError, NotAMemberError
from broker.host.starttls import connect_and_prepare_for_tls_handshake
from broker.runtime.exit_codes import Exit
from broker.runtime.logs import setup_logs
from broker.runtime.paths import Paths
from broker.settings.advertised_addresses import split_host_and_port
from broker.settings.probe_target import (
    LOCAL_HOST,
    TLSProbeTarget,
    list_server_names,
    parse_tls_probe_target,
)
from broker.settings.sections import Settings
from broker.settings.validation import is_loopback
from broker.wire.console_api import CRLProbeReport, CRLProbeResult, CRLState
from broker.wire.mesh_api import CRLTestCertificatesBody
from broker.wire.node import NodeEndpoint
from broker.wire.renewal import CRLTestCertificatesReply
from broker.wire.revocation_checks import SITES_MAX, ReportSites
from workers.renewal.client_paths import list_lan_targets
from workers.renewal.services import site_logic
from workers.shared.certificates.crl_lookup import CRL_FILE, is_serial_revoked
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.certificates.pem import encode_certificate_pem
from workers.shared.certificates.store import CertificateStore
from workers.shared.membership import load_membership
from workers.shared.peers.session import PeerSession

CALL_TIMEOUT_S: Final = 10.0
DIAL_TIMEOUT_S: Final = 3.0
REJECTION_TIMEOUT_S: Final = 2.0
"""How long to wait for a rejection. A service that is still silent is waiting for a request."""
HEAD_LENGTH: Final = 4096
RETRY_MS: Final = 1_000
CRL_ARRIVAL_MS: Final = 15_000
"""How long a site gets to enforce a CRL that may have been signed just now."""
RELOAD_MS: Final = 5_000
"""How long a service gets to finish a reload that it has accepted."""
FAULTS: Final = {
    "old": "has an outdated CRL, so it may admit revoked clients",
    "none": "admits revoked clients",
    "open": "admits any client, even a revoked one",
    "error": "answers / with the same error for valid and revoked clients, so it may admit both",
    "shut": "refuses valid clients, such as this host",
}

Pairs = dict[str, tuple[Path, Path] | None]


def report_each_service(settings: Settings, paths: Paths) -> int:
    """Check each port in `[renewal] probe`, print a `CRLProbeReport` and return the exit status.

    The primary's `NodeEndpoint` is read as JSON from standard input.
    """
    setup_logs(settings, "renewal", stream=sys.stderr)
    primary = msgspec.json.decode(sys.stdin.buffer.read(), type=NodeEndpoint)
    try:
        results = _probe_crls_loaded_by_services(settings, paths, primary)
    except MeshError as error:
        results = CRLProbeReport(trouble=error.detail)
    sys.stdout.write(msgspec.json.encode(results).decode() + "\n")
    return Exit.OK


@contextmanager
def _fetch_test_certificates(
    paths: Paths, primary: NodeEndpoint
) -> Iterator[tuple[int, str, Pairs]]:
    """Yield the newest CRL's number, this host's name and the certificates to present."""
    membership = load_membership(paths)
    live = (
        CertificateStore(paths.certificates, membership.host).load_live_certificate()
        if membership
        else None
    )
    if membership is None or live is None:
        raise NotAMemberError("this host has no usable certificate yet")
    key, csr = make_key_and_csr(membership.host)
    with PeerSession(paths, membership, timeout_s=CALL_TIMEOUT_S) as session:
        answer = session.call(
            primary, "POST", "/v1/listed", CRLTestCertificatesBody(csr), CRLTestCertificatesReply
        )
    with tempfile.TemporaryDirectory(dir=paths.run) as temp_dir:
        pairs: Pairs = {
            "none": None,
            "own": (live.tls_listener_chain_path, live.key),
        }
        for name, leaf in (("newest", answer.newest), ("always", answer.always)):
            file = Path(temp_dir, f"{name}.pem")
            chain = encode_certificate_pem(leaf) + encode_certificate_pem(answer.issuing)
            file.write_bytes(key + chain.encode())
            pairs[name] = (file, file)
        yield answer.crl_number, membership.server_name, pairs


def probe_sites(settings: Settings, paths: Paths, primary: NodeEndpoint) -> ReportSites:
    """Present each site with a certificate that every CRL revokes."""
    by_state = defaultdict(list)
    with _fetch_test_certificates(paths, primary) as (_, _, pairs):
        pairs["newest"] = pairs["always"]  # a CRL that is on its way must not let the test in
        is_conclusive = _is_on_own_crl(paths, pairs["always"])  # not just after a CA switch
        for site in settings.check.sites[:SITES_MAX]:
            by_state[_probe_site(parse_tls_probe_target(site), settings, pairs, 0)].append(site)
    admitting = tuple(by_state["none"]) if is_conclusive else ()
    return ReportSites(tuple(by_state["newest"]), admitting, tuple(by_state["shut"]))


def _is_on_own_crl(paths: Paths, pair: tuple[Path, Path] | None) -> bool:
    assert pair is not None
    leaf = x509.load_pem_x509_certificate(pair[0].read_bytes())
    return is_serial_revoked(paths.trust / CRL_FILE, leaf.serial_number)


def probe_service(
    paths: Paths,
    primary: NodeEndpoint,
    targets: Sequence[str],
    sans: Sequence[str],
    last: site_logic.CRLTest,
    *,
    expects_newest: bool,
) -> site_logic.CRLTest | None:
    """Test each port by every client path. Return None if a test would prove nothing now.

    A service that has checked a CRL must go on doing so, wherever it did. If those names or ports
    are gone, it must do so at a new one. Stopping it neither raises nor clears a fault.
    """
    if last.fault and _has_stopped(targets):
        return None
    with _fetch_test_certificates(paths, primary) as (_, _, pairs):
        if not _is_on_own_crl(paths, pairs["newest"]):
            return None
        readers, passed, unchecked, excused = set(last.readers), set(), {}, {}
        for name, address, is_main in _iter_client_paths(targets, sans):
            parsed = parse_tls_probe_target(address)
            path, place = f"{name}:{parsed.port}", f"{name} at {address}" if name else address
            connect = _make_client_certificate_probe(
                parsed, name or parsed.host, pairs, HEAD_LENGTH
            )
            is_reader = path in readers
            faults = replace(last, readers=tuple(readers)).list_faulty_states(path)
            faults |= {"old"} if expects_newest else set()
            if (state := _wait_for_reload(connect, faults, is_reader=is_reader)) in faults:
                known = tuple(sorted(readers | {path} if is_main else readers))
                return replace(last, fault=f"{place} {FAULTS[state]}", readers=known)
            is_excused = last.is_excused(path) and not is_reader
            must_answer = is_main and not is_excused
            if state == "silent" and last.fault and (must_answer or _has_stopped(targets)):
                return None
            if not is_main:
                continue
            if state in {"newest", "old", "checked"}:
                passed.add(parsed.port)
                readers = readers - {path} if state == "checked" else readers | {path}
            elif is_excused:
                excused[path] = f"{place} "
                if state == "open":
                    last = replace(last, made_public=last.made_public | {path})
            elif state != "silent":
                unchecked[parsed.port] = f"{place} {FAULTS[state]}"
    if readers and not passed:
        moved = (text for port, text in unchecked.items() if port not in last.public_ports)
        kept = "" if last.fault.startswith(tuple(excused.values())) else last.fault
        return replace(last, fault=next(moved, kept))
    public_ports = tuple(sorted(unchecked.keys() - passed))
    made_public = last.made_public.intersection(excused)
    return site_logic.CRLTest(
        "", tuple(sorted(readers)), public_ports, tuple(sorted(excused)), made_public
    )


def _wait_for_reload(
    connect: Callable[[str], site_logic.ServiceResponse], faults: set[str], *, is_reader: bool
) -> str:
    """Return a site's state, once it is not among `faults` or a reload has had time to finish."""
    deadline_ms = boottime_ms() + RELOAD_MS
    while True:
        state = site_logic.infer_crl_after_reload(connect, is_reader=is_reader)
        if state not in faults or boottime_ms() >= deadline_ms:
            return state
        select.poll().poll(RETRY_MS)


def _iter_client_paths(
    targets: Sequence[str], sans: Sequence[str]
) -> Iterator[tuple[str, str, bool]]:
    """Yield each server name with each address, and whether that is the configured address."""
    for target in targets:
        main = parse_tls_probe_target(target)
        is_on_lan = main.host == LOCAL_HOST and not main.is_loopback_only
        addresses = (target, *sorted(list_lan_targets(target) if is_on_lan else ()))
        for name, address in product(list_server_names(target, sans), addresses):
            yield name, address, address == target


def _has_stopped(targets: Sequence[str]) -> bool:
    return not all(map(_is_listening, targets))


def _is_listening(target: str) -> bool:
    try:
        with connect_and_prepare_for_tls_handshake(parse_tls_probe_target(target), DIAL_TIMEOUT_S):
            return True
    except OSError:
        return False


def _probe_crls_loaded_by_services(
    settings: Settings, paths: Paths, primary: NodeEndpoint
) -> CRLProbeReport:
    with _fetch_test_certificates(paths, primary) as (crl_number, name, pairs):
        results = tuple(
            CRLProbeResult(
                target,
                site_logic.infer_crl_loaded_by_service(
                    _make_client_certificate_probe(parse_tls_probe_target(target), name, pairs)
                ),
            )
            for target in settings.renewal.probe
        )
        deadline_ms = boottime_ms() + CRL_ARRIVAL_MS
        sites = tuple(
            CRLProbeResult(
                site, _probe_site(parse_tls_probe_target(site), settings, pairs, deadline_ms)
            )
            for site in settings.check.sites
        )
    return CRLProbeReport(crl_number, results, sites=sites)


def _probe_site(
    site: TLSProbeTarget,
    settings: Settings,
    pairs: Pairs,
    deadline_ms: int,
) -> CRLState:
    """Probe a site on this host if only a local proxy can reach the check, and else by its name."""
    is_local = is_loopback(split_host_and_port(settings.listen.check)[0])

    def connect(which: str) -> site_logic.ServiceResponse:
        for host in (LOCAL_HOST, site.host) if is_local else (site.host,):
            target = TLSProbeTarget(site.scheme, host, site.port)
            response = probe_service_with_client_cert(target, site.host, pairs[which], HEAD_LENGTH)
            if response != site_logic.UNREACHABLE:
                return response
        return site_logic.UNREACHABLE

    # Another server block may answer for the name on one of this host's addresses.
    own = TLSProbeTarget(site.scheme, LOCAL_HOST, site.port)
    targets = map(parse_tls_probe_target, list_lan_targets(own.url) if is_local else ())
    on_lan = {
        site_logic.judge_refusal(
            probe_service_with_client_cert(target, site.host, pairs["always"], HEAD_LENGTH)
        )
        for target in targets
    }
    if "none" in on_lan:
        return "none"
    while (state := site_logic.infer_crl_enforced_by_proxy(connect)) == "old":
        if boottime_ms() >= deadline_ms:
            break
        select.poll().poll(RETRY_MS)
    return "shut" if state == "newest" and "shut" in on_lan else state


def _make_client_certificate_probe(
    target: TLSProbeTarget, name: str, pairs: Pairs, length: int = site_logic.STATUS_LENGTH
) -> Callable[[str], site_logic.ServiceResponse]:
    """Return a function that connects to `target` with a named certificate from `pairs`."""
    return lambda which: probe_service_with_client_cert(target, name, pairs[which], length)


def probe_service_with_client_cert(
    target: TLSProbeTarget,
    name: str,
    pair: tuple[Path, Path] | None,
    length: int = site_logic.STATUS_LENGTH,
) -> site_logic.ServiceResponse:
    """Connect with the given client certificate and key, and return how the service responds.

    The result is the first bytes of the response, or one of `REFUSED`, `SILENT` and `UNREACHABLE`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if target.scheme == "tcp":
        context.set_alpn_protocols(["http/1.1"])
    if pair is not None:
        context.load_cert_chain(*pair)
    try:
        tcp_socket = connect_and_prepare_for_tls_handshake(target, DIAL_TIMEOUT_S)
    except OSError:
        return site_logic.UNREACHABLE
    try:
        with tcp_socket, context.wrap_socket(tcp_socket, server_hostname=name) as tls_socket:
            if tls_socket.selected_alpn_protocol() is not None:
                request = f"HEAD / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n"
                tls_socket.sendall(request.encode())
            tls_socket.settimeout(REJECTION_TIMEOUT_S)
            response = tls_socket.recv(length)
    except TimeoutError:
        return site_logic.SILENT
    except OSError:
        return site_logic.REFUSED
    return response.decode("latin-1") or site_logic.REFUSED
