"""Fetch the identity provider's keys regularly, so that a failure shows before anyone signs in."""

import asyncio
from contextlib import suppress

from broker.common.errors import MeshError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import OutboundSettings
from broker.wire.base import Ack
from broker.wire.people.login import GetLogin, LoginView, ReportProvider
from workers.shared.httpserver.routes import BrokerRequester

INTERVAL_S = 300.0
RETRY_S = 15.0


async def watch(paths: Paths, outbound: OutboundSettings, broker: BrokerRequester) -> None:
    """Run until canceled. A single failure, as during the provider's restart, is not reported."""
    has_failed = False
    while True:
        delay_s = RETRY_S
        with suppress(MeshError):
            error = ""
            if config := (await broker.ask(GetLogin(), LoginView)).config:
                error = await _try_provider(paths, outbound, config.issuer)
                if has_failed or not error:
                    await broker.ask(ReportProvider(config.issuer, error), Ack)
            has_failed = bool(error)
            delay_s = RETRY_S if error else INTERVAL_S
        await asyncio.sleep(delay_s)


async def _try_provider(paths: Paths, outbound: OutboundSettings, issuer: str) -> str:
    from workers.shared.oidc import OIDCProvider  # noqa: PLC0415 (requests takes memory)

    try:
        await OIDCProvider(paths, outbound, issuer).ask(OIDCProvider.fetch_keys)
    except PeerUnreachableError as error:
        return f"{error.detail[:700]}; {error.hint}"
    return ""
