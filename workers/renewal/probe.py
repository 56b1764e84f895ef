"""Probes TLS ports to find out which certificate they serve.

A target is `tcp://HOST:PORT`, where HOST is a name, an IPv4 address or `[IPv6]`. The probe sends
this node's server name as SNI to select the right virtual host. TLS starts immediately, or after
the SSLRequest message for `postgresql://HOST:PORT`. Other STARTTLS protocols (SMTP, LDAP) are not
supported. Check those from a hook instead.

Only the serial is compared, to see whether the service reloaded. The chain was verified before
installation, and any program could own the port, so the connection is not verified. Names from an
unrelated certificate are sanitized and truncated before they are displayed.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from cryptography import x509

from broker.certfiles.x509_fields import PARSE_ERRORS, get_sans
from broker.clock import boottime_ms
from broker.runtime.probe_target import parse_tls_probe_target
from broker.runtime.tls_probe import fetch_certificate_chain
from broker.text import replace_unprintable
from broker.units import Millis
from workers.renewal.hook import HookProcessWaiter
from workers.renewal.logic import ProbeResult
from workers.shared.peers.threaded_calls import WorkerShuttingDownError

TIMEOUT_S: Final = 3.0
WAIT_MS: Final = 10_000
"""How long a port may keep serving the old certificate while its service reloads."""

RETRY_DELAY_MS: Final = 250

PROBE_ERRORS: tuple[type[Exception], ...] = (OSError, *PARSE_ERRORS)
NAME_LENGTH_MAX: Final = 60


class ServedCertificate(msgspec.Struct, frozen=True):
    """The certificate that a port served. `serial` is empty if the port did not respond.

    `foreign_identity` holds the subject and issuer if the certificate is not for the requested
    name.
    """

    serial: str = ""
    foreign_identity: str = ""


ProbeFunction = Callable[[str, str], ServedCertificate]
"""Takes a target and a server name, and returns the certificate served there."""


class TLSPortProber:
    """Polls the configured ports until they serve the new certificate or the timeout expires."""

    def __init__(
        self,
        waiter: HookProcessWaiter,
        *,
        wait_ms: int = WAIT_MS,
        probe_function: ProbeFunction | None = None,
    ) -> None:
        self._waiter = waiter
        self._wait_ms = wait_ms
        self._probe_function = probe_function or fetch_served_certificate

    def probe(self, targets: Sequence[str], serial: str, name: str) -> tuple[ProbeResult, ...]:
        """Poll each target until it serves `serial` or time runs out, and return the results.

        Args:
            targets: Entries of `[renewal] probe`.
            serial: The expected serial, in hex.
            name: The SNI name to send.

        Raises:
            WorkerShuttingDownError: A stop was requested while waiting for a port.
        """
        deadline_ms = Millis(boottime_ms() + self._wait_ms)
        return tuple(
            self._poll_target_until_serial_served(target, serial, name, deadline_ms)
            for target in targets
        )

    def probe_each_target_once(
        self, targets: Sequence[str], serial: str, name: str
    ) -> tuple[ProbeResult, ...]:
        return tuple(self._probe_target(target, serial, name) for target in targets)

    def get_max_probe_duration_ms(self, targets: Sequence[str]) -> int:
        """Return the maximum duration of `probe`."""
        return self._wait_ms + len(targets) * int(2 * TIMEOUT_S * 1000) if targets else 0

    def _poll_target_until_serial_served(
        self, target: str, serial: str, name: str, deadline_ms: Millis
    ) -> ProbeResult:
        while True:
            result = self._probe_target(target, serial, name)
            if result.served or boottime_ms() + RETRY_DELAY_MS > deadline_ms:
                return result
            if self._waiter.stopping():
                raise WorkerShuttingDownError
            self._waiter.wait(RETRY_DELAY_MS)

    def _probe_target(self, target: str, serial: str, name: str) -> ProbeResult:
        self._waiter.extend_heartbeat_deadline(int(2 * TIMEOUT_S * 1000))
        served = self._probe_function(target, name)
        return ProbeResult(target, served.serial, serial, served.foreign_identity)


def fetch_served_certificate(target: str, name: str) -> ServedCertificate:
    """Return the certificate served for SNI `name`, or an empty result if TLS fails."""
    try:
        chain = fetch_certificate_chain(parse_tls_probe_target(target), name, TIMEOUT_S)
        return _summarize_certificate(x509.load_der_x509_certificate(chain[0]), name)
    except PROBE_ERRORS:
        return ServedCertificate()


def _summarize_certificate(leaf: x509.Certificate, name: str) -> ServedCertificate:
    serial = format(leaf.serial_number, "x")
    if not name or name in get_sans(leaf):
        return ServedCertificate(serial)
    subject, issuer = (
        _format_distinguished_name(leaf.subject),
        _format_distinguished_name(leaf.issuer),
    )
    return ServedCertificate(serial, f"subject {subject}, issuer {issuer}")


def _format_distinguished_name(name: x509.Name) -> str:
    return replace_unprintable(name.rfc4514_string())[:NAME_LENGTH_MAX] or "(empty)"
