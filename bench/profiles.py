"""`python -m bench.profiles`: write cProfile reports for the broker to `bench/profiles/`.

The broker runs in this process, without sockets. Compare shares rather than times, because cProfile
slows down Python calls but not C code.
"""

import cProfile
import io
import pstats
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.large_ledger import list_journaled_member_identities
from bench.standalone_broker import make_csr, temporary_mesh_home
from bench.timed_broker import TimedBroker, open_timed_broker
from broker.wire.base import Request
from broker.wire.ids import Service
from broker.wire.node import GetNode
from broker.wire.renewal import RenewCallerCertificate
from tests.support.mesh.renewal_harness import make_heartbeat_request

OUTPUT_DIR = Path("bench/profiles")
MEMBERS = 640
WARM_UP = 64
LINES = 40


def main() -> int:
    """Write one profile each for renewals, heartbeats and reads."""
    OUTPUT_DIR.mkdir(exist_ok=True)
    with temporary_mesh_home(MEMBERS) as paths, open_timed_broker(paths) as broker:
        peers = list_journaled_member_identities(broker.in_process_broker.ledger, MEMBERS)
        renewals = [RenewCallerCertificate(peer, make_csr(peer.host)) for peer in peers]
        beats = [make_heartbeat_request(peer, broker.pin) for peer in peers]
        _write_cpu_profile(broker, "renewal", Service.GATEWAY, renewals)
        # A member's first heartbeat changes state.
        broker.cpu_time_per_request_us(Service.GATEWAY, beats)
        _write_cpu_profile(broker, "heartbeat", Service.GATEWAY, beats)
        _write_cpu_profile(broker, "read", Service.CONSOLE, [GetNode()] * MEMBERS)
    return 0


def _write_cpu_profile(
    broker: TimedBroker, name: str, service: Service, requests: Sequence[Request]
) -> None:
    broker.cpu_time_per_request_us(service, requests[:WARM_UP])
    profile = cProfile.Profile()
    profile.enable()
    broker.cpu_time_per_request_us(service, requests[WARM_UP:], clock=lambda: 0.0)
    profile.disable()
    text = io.StringIO()
    found = pstats.Stats(profile, stream=text).strip_dirs()
    found.sort_stats("tottime").print_stats(LINES)
    found.sort_stats("cumulative").print_stats(LINES)
    lines = (line.rstrip() for line in text.getvalue().splitlines())
    (OUTPUT_DIR / f"{name}.txt").write_text("\n".join(lines).strip() + "\n")


if __name__ == "__main__":
    sys.exit(main())
