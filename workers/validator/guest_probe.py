"""Probe the TLS port of a guest (a device that runs no node) to see its certificate.

The name is resolved once, and only addresses that a challenge could use are contacted.
"""

import socket
import ssl

from msgspec.structs import replace

from broker.runtime.probe_target import parse_tls_probe_target
from broker.runtime.tls_probe import fetch_certificate_chain
from broker.wire.work import GuestProbeResult, ProbeGuest
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.validator.logic import ChallengeError, get_address_rejection_reason
from workers.validator.resolver import NameResolver
from workers.validator.validation import SocketHandle

TIMEOUT_S = 5.0
"""For the connection, and again for the handshake, which is slow on small devices."""
ADDRESSES_MAX = 4
LEAF_BYTES_MAX = 65_536


def fetch_certificate_served_by_guest(
    resolver: NameResolver, sockets: OpenSockets, item: ProbeGuest
) -> GuestProbeResult:
    """Connect to a guest device's TLS port and return its certificate, or why there is none.

    The certificate comes from the first address that answers.
    """
    target = parse_tls_probe_target(item.target)
    try:
        addresses = resolver.addresses(target.host)
    except ChallengeError as error:
        return GuestProbeResult(error=error.detail)
    rejections = {a: get_address_rejection_reason(a, item.networks) for a in addresses}
    allowed = [address for address, reason in rejections.items() if not reason]
    errors = [] if allowed else [f"not contacted: {a} {why}" for a, why in rejections.items()]

    def register(connection: socket.socket) -> None:
        sockets.register(SocketHandle(connection))

    for address in allowed[:ADDRESSES_MAX]:
        try:
            chain = fetch_certificate_chain(
                replace(target, host=address), item.server_name, TIMEOUT_S, register
            )
        except ssl.SSLError as error:
            errors.append(f"{address}: the TLS handshake failed ({error.reason or 'no reason'})")
        except TimeoutError:
            errors.append(f"{address}: timed out")
        except OSError as error:
            errors.append(f"{address}: {error.strerror or error}")
        else:
            return GuestProbeResult(chain[0][:LEAF_BYTES_MAX], len(chain))
    return GuestProbeResult(error="; ".join(errors[:ADDRESSES_MAX]))
