"""Probes TLS ports to find out whether clients get the deployed certificate, and accept it.

The probe sends the certificate's server name as SNI to select the right virtual host. Any program
could own the port, so text from its certificates is sanitized and truncated before it is displayed.
"""

import socket
import threading
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker.common.certfiles import chain_check
from broker.common.certfiles.x509_fields import PARSE_ERRORS, get_sans, load_third_party_certificate
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.host.tls_probe import Refusals, fetch_presented_chains
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.common.units import Millis, UnixSeconds
from broker.wire.processes.work import PresentedChain
from workers.renewal import port_budget
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.outcomes import ProbeResult, ServedCertificate, judge_served_certificates
from workers.shared.certificates.keyless_store import compute_chain_id
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

TIMEOUT_S: Final = 3.0
TARGET_TIMEOUT_MS: Final = 10_000
"""For all addresses and key types of one target."""
WAIT_MS: Final = 10_000
"""How long a port may keep serving the old certificate while its service reloads."""

RETRY_DELAY_MS: Final = 250
THREADS_MAX: Final = 64

_refusals: Final[Refusals] = {}
"""Shared by all probers, which may be created for a single probe."""
_accepted: Final[dict[object, tuple[ServedCertificate, range]]] = {}
"""The verdicts on good chains, and the times at which each holds."""
ACCEPTED_S = 600
ACCEPTED_MAX = 256

ProbeFunction = Callable[[str, str], ServedCertificate]
"""Takes a target and a server name, and returns the certificate served there."""


class TLSPortProber:
    """Polls the configured ports until they serve the new certificate or the timeout expires.

    Args:
        roots: The DER roots that clients trust. Without any, chains are not verified.
        revoked_serials: The serials, in hex, that are known to be revoked.
    """

    def __init__(
        self,
        waiter: HookProcessWaiter,
        *,
        wait_ms: int = WAIT_MS,
        probe_function: ProbeFunction | None = None,
        roots: Sequence[bytes] = (),
        revoked_serials: Container[str] = (),
    ) -> None:
        self._waiter = waiter
        self._wait_ms = wait_ms
        self._probe_function = probe_function or partial(
            fetch_served_certificate, roots=roots, revoked_serials=revoked_serials
        )

    def get_max_probe_duration_ms(self, targets: Sequence[str]) -> int:
        """Return how long polling these targets can take."""
        return self._wait_ms + len(targets) * TARGET_TIMEOUT_MS if targets else 0

    def start_deadline_ms(self) -> Millis:
        """Return until when ports may take to switch after a reload that has just finished."""
        return Millis(boottime_ms() + self._wait_ms)

    def poll(
        self, probe: Callable[[], ProbeResult], deadline_ms: Millis, *, back_off: bool = False
    ) -> ProbeResult:
        """Repeat a probe until it succeeds or time runs out."""
        pauses = 1
        while True:
            result = probe()
            if result.served or boottime_ms() + RETRY_DELAY_MS > deadline_ms:
                return result
            for _ in range(min(pauses, (deadline_ms - boottime_ms()) // RETRY_DELAY_MS)):
                if self._waiter.stopping():
                    raise WorkerShuttingDownError
                self._waiter.wait(RETRY_DELAY_MS)
            if back_off and result.served_serial:
                pauses *= 3

    def probe_target(self, target: str, serial: str, name: str) -> ProbeResult:
        if not isinstance(threading.current_thread(), _ProbeThread):
            self._waiter.extend_heartbeat_deadline(TARGET_TIMEOUT_MS)
        return judge_served_certificates(target, serial, self._probe_function(target, name))


class _ProbeThread(threading.Thread):
    """Must not use the waiter, whose connection to the broker is not thread-safe."""


def run_together(probes: Sequence[Callable[[], object]], waiter: HookProcessWaiter) -> None:
    """Run probes in threads, so that their timeouts overlap. The caller repeats any that fail.

    Raises:
        WorkerShuttingDownError: A stop was requested.
    """

    def run(probe: Callable[[], object]) -> None:
        with suppress(OSError):
            probe()

    threads = [_ProbeThread(target=run, args=(p,), daemon=True) for p in probes[:THREADS_MAX]]
    with suppress(RuntimeError):  # the system's limit on threads
        for thread in threads:
            thread.start()
    while any(thread.is_alive() for thread in threads):
        if waiter.stopping():
            raise WorkerShuttingDownError
        waiter.wait(RETRY_DELAY_MS)


def fetch_served_certificate(
    target: str,
    name: str,
    roots: Sequence[bytes] = (),
    revoked_serials: Container[str] = (),
    *,
    is_public: bool = False,
) -> ServedCertificate:
    """Return the certificates served for SNI `name`, or a result without a serial if TLS fails.

    With `is_public`, the `roots` are unrelated CAs, and not those of a rollover.
    """
    try:
        parsed = parse_tls_probe_target(target)
        found = socket.getaddrinfo(parsed.host, parsed.port, type=socket.SOCK_STREAM)
    except ValueError as error:
        return ServedCertificate(problem=str(error))
    except OSError as error:
        return ServedCertificate(problem=f"cannot resolve the host: {error.strerror}")
    chains, error_text = fetch_presented_chains(
        parsed,
        list(dict.fromkeys(str(entry[4][0]) for entry in found)),
        name,
        timeout_s=TIMEOUT_S,
        total_s=TARGET_TIMEOUT_MS / 1000,
        refusals=_refusals,
        is_quiet=parsed.is_quiet or port_budget.is_quiet(target),
    )
    if not chains:
        return ServedCertificate(problem=error_text)
    if len({chain.address for chain in chains}) == 1:
        chains = tuple(replace(chain, address="") for chain in chains)
    try:
        first, *others = (
            _examine(chain, name, roots, revoked_serials, is_public=is_public) for chain in chains
        )
    except PARSE_ERRORS:
        return ServedCertificate(problem="it presented a malformed certificate")
    return replace(first, others=tuple(others))


def _examine(
    chain: PresentedChain,
    name: str,
    roots: Sequence[bytes],
    revoked_serials: Container[str],
    *,
    is_public: bool,
) -> ServedCertificate:
    """Judge a chain. One that was accepted is verified again only now and then, or at expiry."""
    key = (chain, name, tuple(roots))
    now = wall_clock_s()
    served, valid = _accepted.get(key, (None, range(0)))
    if served is None or now not in valid:
        served = _verify(chain, name, roots, now, is_public=is_public)
        if len(_accepted) >= ACCEPTED_MAX:
            _accepted.clear()
        if not served.problem:
            expiry = load_third_party_certificate(chain.certificates[0]).not_valid_after_utc
            _accepted[key] = served, range(now, min(now + ACCEPTED_S, int(expiry.timestamp())))
    if served.serial in revoked_serials:
        return replace(served, problem="it is revoked", remark="", lacks_intermediate=False)
    return served


def _verify(
    chain: PresentedChain, name: str, roots: Sequence[bytes], now: UnixSeconds, *, is_public: bool
) -> ServedCertificate:
    certificates = chain.certificates
    leaf = load_third_party_certificate(certificates[0])
    serial = format(leaf.serial_number, "x")
    issuer = chain_check.format_name(leaf.issuer)
    served = ServedCertificate(
        serial,
        address=chain.address,
        key_type=chain.key_type,
        issuer=issuer,
        chain=compute_chain_id(certificates),
    )
    if name and {name, f"*.{name.partition('.')[2]}"}.isdisjoint(get_sans(leaf)):
        subject = chain_check.format_name(leaf.subject)
        served = replace(served, foreign_identity=f"subject {subject}, issuer {issuer}")
    if not roots:
        return served
    if problem := chain_check.find_chain_problem(certificates, roots, now):
        if problem.kind == "missing_intermediate":
            detail = f"{problem.detail}; have the service load fullchain.pem"
            return replace(served, problem=detail, lacks_intermediate=True)
        return replace(served, problem=problem.detail)
    if not is_public and chain_check.lacks_cross_certificate(certificates, roots, now):
        return replace(served, remark=chain_check.MISSING_CROSS_CERTIFICATE)
    return served
