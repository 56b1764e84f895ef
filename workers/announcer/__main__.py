"""The announcer process: `python -m workers.announcer SETTINGS`."""

import sys

import zmq

from broker.client import BrokerClient, Subscription
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log, setup_logs
from broker.common.runtime.main import run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.signals import StopSignal
from broker.common.settings.sections import Settings
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from workers.announcer.loop import AnnouncerLoop
from workers.shared.loop import get_process_instance_name


def run(settings: Settings, paths: Paths) -> int:
    service = Service.ANNOUNCER
    setup_logs(settings, service.value)
    log(EventName.PROCESS_STARTED, service=service.value)
    with (
        StopSignal() as stop,
        zmq.Context() as context,
        BrokerClient(paths, service, get_process_instance_name(service), context=context) as client,
        Subscription(paths, (WorkAvailable,), context=context) as events,
    ):
        return AnnouncerLoop(settings, paths, client).run(events, stop)


def main() -> int:
    return run_process(run)


if __name__ == "__main__":
    sys.exit(main())
