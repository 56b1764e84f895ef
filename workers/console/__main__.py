"""Entry point of the console process: `python -m workers.console SETTINGS`."""

import asyncio
import sys

from broker.common.runtime.logs import setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import RequiredPrivileges
from broker.common.settings.sections import Settings
from broker.wire.events import BundleChanged, CertificateChanged
from broker.wire.ids import Service
from workers.console.service import ConsoleService
from workers.shared.httpserver.lifecycle import run_listeners
from workers.shared.httpserver.limits import HTTPServerLimits, cap_connections_to_fd_limit
from workers.shared.httpserver.routes import BrokerRequester


def main(settings: Settings, paths: Paths) -> int:
    """Serve until stopped and return the exit status."""
    setup_logs(settings, Service.CONSOLE)
    limits = cap_connections_to_fd_limit(
        HTTPServerLimits(body_bytes=settings.listen.body_limit), server_count=4
    )

    def build_console(broker: BrokerRequester) -> ConsoleService:
        return ConsoleService(settings, paths, broker, limits)

    wake_events = (CertificateChanged, BundleChanged) if settings.listen.dashboard_https else ()
    return asyncio.run(
        run_listeners(paths, Service.CONSOLE, wake_events, build_console, once=has_once_flag())
    )


if __name__ == "__main__":
    privileges = RequiredPrivileges(listens=("dashboard", "dashboard_https", "metrics"))
    sys.exit(run_process(main, privileges=privileges, runs_in_rehearsal=True))
