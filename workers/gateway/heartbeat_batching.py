"""Lets the heartbeats of a large mesh reach the broker in batches.

A process that wakes for each heartbeat spends most of its time refilling the processor's caches.
"""

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import web

from broker.wire.routes import mesh_routes

PATH = mesh_routes.HEARTBEAT.path
CONNECTIONS_MIN = 400
"""With fewer members, too few heartbeats arrive in one period to be worth the delay."""
PERIOD_S = 0.2
BATCH_MAX = 32
"""Further heartbeats do not wait, so that a batch stays well below the limit on open requests."""

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def batch_heartbeats(handle: Handler, count_connections: Callable[[], int]) -> Handler:
    """Wrap `handle` so that, in a large mesh, a heartbeat waits for the end of the period."""
    batch = asyncio.Semaphore(BATCH_MAX)

    async def wait_and_handle(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == PATH and count_connections() >= CONNECTIONS_MIN and not batch.locked():
            async with batch:
                await asyncio.sleep(-asyncio.get_running_loop().time() % PERIOD_S)
        return await handle(request)

    return wait_and_handle
