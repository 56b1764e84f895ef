"""The failover process: `python -m workers.failover SETTINGS [--once]`."""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.common.runtime.logs import setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from workers.failover.loop import FailoverLoop, compute_probe_timeout_ms
from workers.failover.mdns_thread import MDNSThread
from workers.shared.loop import run_worker_loop
from workers.shared.peers.session_factory import make_peer_session_factory

if TYPE_CHECKING:
    from workers.failover.mdns import ZeroconfBackend


def main(settings: Settings, paths: Paths) -> int:
    """Run the failover loop, and withdraw the mDNS announcement on exit."""
    setup_logs(settings, FailoverLoop.service.value)

    def open_backend(on_change: Callable[[], None]) -> ZeroconfBackend:
        from workers.failover.mdns import ZeroconfBackend  # noqa: PLC0415 (saves 5 MB when mDNS is disabled)

        return ZeroconfBackend(settings.discovery, on_change)

    with MDNSThread(open_backend, settings.broker.worker_dead_after.ms) as mdns_thread:
        mdns = mdns_thread if settings.discovery.mdns else None
        open_session = make_peer_session_factory(
            compute_probe_timeout_ms(settings.failover.tick.ms) / 1000
        )
        loop = FailoverLoop(settings, mdns, open_session)
        return run_worker_loop(loop, settings, paths, once=has_once_flag())


if __name__ == "__main__":
    sys.exit(run_process(main))
