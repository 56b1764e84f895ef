"""The roster-sync process: `python -m workers.roster_sync SETTINGS [--once]`."""

import sys

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from workers.roster_sync.loop import RosterSyncLoop
from workers.roster_sync.peer_calls import SHORT_TIMEOUT_MS
from workers.shared.loop import run_worker
from workers.shared.peers.session_factory import make_peer_session_factory


def build_roster_sync_loop(settings: Settings, _paths: Paths) -> RosterSyncLoop:
    return RosterSyncLoop(settings, make_peer_session_factory(SHORT_TIMEOUT_MS / 1000))


if __name__ == "__main__":
    sys.exit(run_worker(build_roster_sync_loop))
