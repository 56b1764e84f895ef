"""`python -m workers.watchdog SETTINGS`: supervisord's event listener."""

import sys

import zmq

from broker.client import BrokerClient, Subscription
from broker.common.clock import boottime_ms
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logfile import LogFile
from broker.common.runtime.logs import log, setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import KILL_PRIVILEGES
from broker.common.settings.sections import Settings
from broker.wire.ids import Service
from workers.shared.loop import get_process_instance_name
from workers.watchdog.loop import WAKE_EVENTS, Watchdog, run_watchdog
from workers.watchdog.supervisor_client import SupervisorClient


def main(settings: Settings, paths: Paths) -> int:
    """Run the watchdog until it is stopped. With `--once`, check and report one time."""
    setup_logs(settings, "watchdog", stream=LogFile(paths.log / "watchdog.log"))
    log(EventName.PROCESS_STARTED, service="watchdog")
    instance = get_process_instance_name(Service.WATCHDOG)
    with (
        zmq.Context() as context,
        BrokerClient(paths, Service.WATCHDOG, instance, context=context) as client,
        Subscription(paths, WAKE_EVENTS, context=context) as events,
    ):
        dead_after_ms = settings.broker.worker_dead_after.ms
        watchdog = Watchdog(client, SupervisorClient(paths.supervisor_socket), paths, dead_after_ms)
        if has_once_flag():
            client.introduce()
            watchdog.run_iteration(boottime_ms(), hinted=True)
            return Exit.FAILED if watchdog.state.table_error else Exit.OK
        return run_watchdog(watchdog, client, events)


if __name__ == "__main__":
    sys.exit(run_process(main, privileges=KILL_PRIVILEGES, runs_in_rehearsal=True))
