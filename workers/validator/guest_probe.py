"""Probe the TLS port of a guest (a device that runs no node) to see its certificate.

The name is resolved once, and only addresses that a challenge could use are contacted.
"""

import socket

from broker.host.tls_probe import ADDRESSES_MAX, fetch_presented_chains
from broker.settings.probe_target import parse_tls_probe_target
from broker.wire.work import GuestProbeResult, ProbeGuest
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.validator.logic import ChallengeError, get_address_rejection_reason
from workers.validator.resolver import NameResolver
from workers.validator.validation import SocketHandle

TIMEOUT_S = 7.0
"""For the connection and any greeting, and again for the handshake, which is slow on small devices.

A mail server may delay its greeting for six seconds to catch spammers.
"""
TOTAL_S = 17.0


def fetch_served_certificate(
    resolver: NameResolver, sockets: OpenSockets, item: ProbeGuest
) -> GuestProbeResult:
    """Return every chain that a guest device's TLS port presents, or why there is none."""
    target = parse_tls_probe_target(item.target)
    try:
        addresses = resolver.addresses(target.host)
    except ChallengeError as error:
        return GuestProbeResult(error=error.detail)
    rejections = {a: get_address_rejection_reason(a, item.networks) for a in addresses}
    allowed = [address for address, reason in rejections.items() if not reason]
    if not allowed:
        errors = [f"not contacted: {address} {why}" for address, why in rejections.items()]
        return GuestProbeResult(error="; ".join(errors[:ADDRESSES_MAX]))

    def register(connection: socket.socket) -> None:
        sockets.register(SocketHandle(connection))

    chains, error_text = fetch_presented_chains(
        target,
        allowed,
        item.server_name,
        timeout_s=TIMEOUT_S,
        total_s=TOTAL_S,
        on_connected=register,
    )
    if not chains:
        return GuestProbeResult(error=error_text)
    first = chains[0].certificates
    return GuestProbeResult(first[0], len(first), chains=chains)
