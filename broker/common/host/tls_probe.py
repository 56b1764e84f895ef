"""Read the certificates that a port presents, even from an old device.

The handshake accepts any protocol version, cipher and certificate. That is safe only because it
sends no client certificate and no data but a fixed farewell, so its context never leaves this
module. `common.certfiles.chain_check` judges the result.
"""

import socket
import ssl
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.host import farewell
from broker.common.host.starttls import connect_and_prepare_for_tls_handshake
from broker.common.settings.probe_target import TLSProbeTarget
from broker.wire.processes.work import PresentedChain

ADDRESSES_MAX: Final = 4
CHAIN_BYTES_MAX: Final = 32_768
CHAIN_LENGTH_MAX: Final = 8
CLOSE_TIMEOUT_S: Final = 2 * farewell.TIMEOUT_S
REFUSAL_LIFETIME_MS: Final = 3_600_000
QUIET_REFUSAL_LIFETIME_MS: Final = 24 * REFUSAL_LIFETIME_MS
REFUSALS_MAX: Final = 256

Refusals = dict[tuple[TLSProbeTarget, str, int], int]
"""When a server with one key type may be asked for the other again, by target, name and leaf.

A server logs the failed handshake, so a caller that probes often keeps this between probes.
"""

_RSA_KEY_ALGORITHM: Final = bytes.fromhex("06092a864886f70d010101")
"""The DER of the OID rsaEncryption, which a certificate has only in its public key."""


def fetch_presented_chains(
    target: TLSProbeTarget,
    addresses: Sequence[str],
    server_name: str,
    *,
    timeout_s: float,
    total_s: float,
    on_connected: Callable[[socket.socket], None] = lambda _socket: None,
    refusals: Refusals | None = None,
    is_quiet: bool = False,
) -> tuple[tuple[PresentedChain, ...], str]:
    """Return every chain that a target presents at its addresses, and why others did not answer.

    Each address is asked as a current client would ask, and then for the other key type. That takes
    TLS 1.2, because `ssl` cannot restrict the signature algorithms of TLS 1.3. An address that does
    not answer is no fault if another does, since clients try the next one too.

    `timeout_s` is as in `fetch_certificate_chain`, and `total_s` limits all connections together.
    If the server `is_quiet`, one refusal of a key type counts for all its names and addresses.
    An error begins with its address, unless the target is that address.
    """
    deadline_ms = boottime_ms() + int(total_s * 1000)
    refusals = {} if refusals is None else refusals

    def fetch(address: str, key_type: str = "") -> tuple[bytes, ...]:
        left_s = (deadline_ms - boottime_ms()) / 1000 - CLOSE_TIMEOUT_S
        if left_s <= 0:
            raise TimeoutError
        step_s = min(timeout_s, left_s / 2)
        at_address = replace(target, host=address)
        return fetch_certificate_chain(at_address, server_name, step_s, on_connected, key_type)

    chains = []
    errors = []
    for address in addresses[:ADDRESSES_MAX]:
        try:
            chain = fetch(address)
        except OSError as error:
            place = "" if address == target.host else f"{address}: "
            errors.append(place + _describe_error(error))
            continue
        chains.append(PresentedChain(address, chain))
        key = (replace(target, host=address), server_name, hash(chain[0]))
        if is_quiet:
            key = (replace(target, host=""), "", hash(chain[0]))
        # MariaDB has only one certificate, and blocks a host after too many failed handshakes.
        if target.scheme == "mysql" or boottime_ms() < refusals.get(key, 0):
            continue
        other_type = "ECDSA" if _RSA_KEY_ALGORITHM in chain[0] else "RSA"
        try:
            chains.append(PresentedChain(address, fetch(address, other_type), other_type))
        except TimeoutError:
            pass
        except OSError:
            if len(refusals) >= REFUSALS_MAX:
                refusals.clear()
            lifetime_ms = QUIET_REFUSAL_LIFETIME_MS if is_quiet else REFUSAL_LIFETIME_MS
            refusals[key] = boottime_ms() + lifetime_ms
    return tuple(chains), "; ".join(errors)


def lacks_ecdsa_ciphers(target: TLSProbeTarget, server_name: str, timeout_s: float = 2.0) -> bool:
    """Return whether a server speaks TLS 1.2, but has no cipher suite for an ECDSA key."""
    try:
        fetch_certificate_chain(target, server_name, timeout_s, key_type="ECDSA")
    except OSError as error:
        return "ALERT_HANDSHAKE_FAILURE" in str(error)
    return False


def fetch_certificate_chain(
    target: TLSProbeTarget,
    server_name: str,
    timeout_s: float,
    on_connected: Callable[[socket.socket], None] = lambda _socket: None,
    key_type: str = "",
) -> tuple[bytes, ...]:
    """Return the unverified DER certificates that a target presents, leaf first.

    `timeout_s` limits the connection and the handshake separately. `on_connected` receives the
    socket, so that another thread can abort the handshake. `key_type` is `RSA` or `ECDSA` to accept
    only that kind of certificate.

    Raises:
        OSError: The connection failed, or the server presented no certificate or a huge chain.
    """
    with (
        connect_and_prepare_for_tls_handshake(target, timeout_s) as connection,
        _create_permissive_tls_context(key_type).wrap_socket(
            connection, server_hostname=server_name or None, do_handshake_on_connect=False
        ) as tls_socket,
    ):
        on_connected(tls_socket)
        try:
            tls_socket.do_handshake()
        except OSError:
            # Up to TLS 1.2, a server that wants a client certificate aborts after sending its own.
            if not (chain := _get_unverified_chain(tls_socket)):
                raise
        else:
            chain = _get_unverified_chain(tls_socket)
            farewell.end_session(tls_socket, target)
    if not chain:
        raise ConnectionError("the server presented no certificate")
    if sum(map(len, chain[:CHAIN_LENGTH_MAX])) > CHAIN_BYTES_MAX:
        raise ConnectionError(f"the server presented more than {CHAIN_BYTES_MAX} bytes")
    return chain[:CHAIN_LENGTH_MAX]


def _describe_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        if error.reason == "WRONG_VERSION_NUMBER":  # the answer is not a TLS record
            return "the port is open, but does not use TLS"
        return f"the TLS handshake failed ({error.reason or 'no reason'})"
    return "timed out" if isinstance(error, TimeoutError) else str(error.strerror or error)


@cache
def _create_permissive_tls_context(key_type: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    if key_type:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(f"{f'a{key_type}:!eNULL' if key_type else 'ALL'}:!aNULL:@SECLEVEL=0")
    context.options |= ssl.OP_LEGACY_SERVER_CONNECT  # for servers that predate RFC 5746
    return context


def _get_unverified_chain(tls_socket: ssl.SSLSocket) -> tuple[bytes, ...]:
    """Return the peer's chain, which `getpeercert` withholds after a failed handshake."""
    return tuple(tls_socket.get_unverified_chain())
