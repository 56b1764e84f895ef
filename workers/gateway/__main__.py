"""Entry point of the gateway process: `python -m workers.gateway SETTINGS`."""

import asyncio
import sys

from broker.common.runtime.logs import setup_logs
from broker.common.runtime.main import has_once_flag, run_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.privileges import RequiredPrivileges
from broker.common.settings.sections import Settings
from broker.wire.events import CertificateChanged, RoleChanged
from broker.wire.ids import Service
from workers.gateway.limits import build_gateway_limits
from workers.gateway.service import Gateway
from workers.shared.httpserver.lifecycle import run_listeners
from workers.shared.httpserver.routes import BrokerRequester


def main(settings: Settings, paths: Paths) -> int:
    """Serve until stopped and return the exit status."""
    setup_logs(settings, Service.GATEWAY)
    limits = build_gateway_limits(settings.listen)

    def build_gateway(broker: BrokerRequester) -> Gateway:
        return Gateway(settings, paths, broker, limits)

    wake_events = (CertificateChanged, RoleChanged)
    return asyncio.run(
        run_listeners(paths, Service.GATEWAY, wake_events, build_gateway, once=has_once_flag())
    )


if __name__ == "__main__":
    privileges = RequiredPrivileges(listens=("enroll", "mesh", "http", "check"))
    sys.exit(run_process(main, privileges=privileges))
