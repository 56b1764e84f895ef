"""Announce or discover a primary over mDNS, using the failover worker's backend.

`announce HOST` advertises HOST at this machine's addresses until standard input closes. `discover`
prints the first discovered service as JSON.
"""

import sys
import threading

import msgspec

from broker.common.host.addresses import detect_addresses
from broker.common.settings.sections import Discovery
from broker.wire.cluster.failover_probes import DiscoveredMDNSService, MDNSAnnouncement
from broker.wire.cluster.mdns_name import build_mdns_service_label, format_host_name_for_txt_record
from tests.support.polling import eventually
from workers.failover.mdns import ZeroconfBackend

MESH = "0badcafe"
TIMEOUT_S = 10.0


def main() -> int:
    """Run the subcommand given on the command line."""
    changed = threading.Event()
    backend = ZeroconfBackend(Discovery(), changed.set)
    try:
        if sys.argv[1] == "announce":
            backend.announce(_build_announcement(sys.argv[2]))
            sys.stdout.write("ready\n")
            sys.stdout.flush()
            sys.stdin.read()
        else:
            service = eventually(lambda: _next_discovered_service(backend), TIMEOUT_S)
            sys.stdout.write(msgspec.json.encode(service).decode())
    finally:
        backend.close()
    return 0


def _build_announcement(host: str) -> MDNSAnnouncement:
    label = build_mdns_service_label(host, MESH)
    txt = {
        "role": "primary",
        "fingerprint": MESH,
        "term": "1",
        "host": format_host_name_for_txt_record(host),
    }
    return MDNSAnnouncement(label, 7642, detect_addresses(), f"{label}.local.", txt)


def _next_discovered_service(backend: ZeroconfBackend) -> DiscoveredMDNSService | None:
    change = backend.pop_service_change()
    return backend.resolve(change[0]) if change is not None else None


if __name__ == "__main__":
    sys.exit(main())
