"""Entry point of the ACME server: `python -m workers.acme SETTINGS`."""

import asyncio
import sys

from broker.common.runtime.logs import setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import RequiredPrivileges
from broker.common.settings.sections import Settings
from broker.wire.events import CertificateChanged, RoleChanged
from broker.wire.ids import Service
from workers.acme import provider_watch
from workers.acme.limits import build_acme_server_limits
from workers.acme.service import ACMEServer
from workers.shared.httpserver.lifecycle import run_listeners
from workers.shared.httpserver.routes import BrokerRequester


def main(settings: Settings, paths: Paths) -> int:
    """Serve until stopped and return the exit status."""
    setup_logs(settings, Service.ACME)
    limits = build_acme_server_limits(settings.listen)
    tasks = []  # the loop keeps only weak references, and cancels them when it ends

    def build_server(broker: BrokerRequester) -> ACMEServer:
        tasks.append(asyncio.create_task(provider_watch.watch(paths, settings.outbound, broker)))
        return ACMEServer(settings, paths, broker, limits)

    wake_events = (CertificateChanged, RoleChanged)
    return asyncio.run(
        run_listeners(paths, Service.ACME, wake_events, build_server, once=has_once_flag())
    )


if __name__ == "__main__":
    sys.exit(run_process(main, privileges=RequiredPrivileges(listens=("acme",))))
