"""`python -m bench.broker_profile`: print where the broker spends the time of a renewal.

The broker runs in this process, without sockets. Compare shares rather than times, because cProfile
slows down Python calls but not C code.
"""

import cProfile
import secrets
from collections.abc import Sequence
from contextlib import closing
from typing import Any, cast

from bench.standalone_broker import make_csr, temporary_mesh_home
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.settings.loading import load_settings
from broker.common.units import UnixSeconds
from broker.server.periodic import PeriodicTasks
from broker.wire.base import ErrorReply
from broker.wire.hosts.renewal import RenewCallerCertificate
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker

MEMBERS = 640
IN_FLIGHT = 16


def main() -> None:
    with temporary_mesh_home(MEMBERS) as paths:
        settings = load_settings(paths.settings)
        subsystems = InProcessBroker.open_ledger_and_build_subsystems(settings, paths)
        broker = InProcessBroker(paths, settings, cast("Any", None), subsystems)
        with closing(broker.ledger):
            requests = _make_renewals(broker)
            batch = broker.dispatcher.start_request_batch()
            PeriodicTasks(subsystems).run(batch, boottime_ms(), wall_clock_s())
            broker.dispatcher.finish(batch, [])
            with cProfile.Profile() as profile:
                _dispatch(broker, requests)
    profile.print_stats("cumulative")


def _make_renewals(broker: InProcessBroker) -> list[RenewCallerCertificate]:
    peers = (
        AuthenticatedPeer(row.serial, member.host, row.fingerprint, UnixSeconds(row.not_after))
        for member, row in broker.ledger.list_members_page("m", MEMBERS)
        if row is not None
    )
    return [RenewCallerCertificate(peer=peer, csr=make_csr(peer.host)) for peer in peers]


def _dispatch(broker: InProcessBroker, requests: Sequence[RenewCallerCertificate]) -> None:
    worker = broker.register_worker(Service.GATEWAY)
    for start in range(0, len(requests), IN_FLIGHT):
        group = requests[start : start + IN_FLIGHT]
        calls = [(worker, request, secrets.token_bytes(16)) for request in group]
        for answer in broker.dispatch_request_batch(calls):
            if isinstance(answer.reply, ErrorReply):
                raise TypeError(f"request failed: {answer.reply}")


if __name__ == "__main__":
    main()
