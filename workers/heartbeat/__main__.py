"""The heartbeat process: `python -m workers.heartbeat SETTINGS [--once]`."""

import sys

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from workers.heartbeat.loop import HeartbeatLoop, compute_request_timeout_ms
from workers.shared.loop import run_worker
from workers.shared.peers.session_factory import make_peer_session_factory


def build_heartbeat_loop(settings: Settings, _paths: Paths) -> HeartbeatLoop:
    return HeartbeatLoop(
        settings,
        make_peer_session_factory(
            compute_request_timeout_ms(settings.heartbeat.interval.ms) / 1000
        ),
    )


if __name__ == "__main__":
    sys.exit(run_worker(build_heartbeat_loop))
