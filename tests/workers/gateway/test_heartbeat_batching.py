"""Which requests the gateway delays in order to handle them together."""

import asyncio
from types import SimpleNamespace

import pytest

from workers.gateway.heartbeat_batching import batch_heartbeats


@pytest.mark.parametrize(
    ("connections", "path", "undelayed"),
    [(399, "/v1/heartbeat", 40), (400, "/v1/hello", 40), (400, "/v1/heartbeat", 8)],
)
def test_up_to_32_heartbeats_of_a_large_mesh_wait(connections, path, undelayed):
    handled = []

    async def handle(request):
        handled.append(request.number)
        return request.number

    async def send_all():
        batched = batch_heartbeats(handle, lambda: connections)
        requests = (SimpleNamespace(path=path, number=number) for number in range(40))
        return await asyncio.gather(*map(batched, requests))

    assert asyncio.run(send_all()) == list(range(40))
    assert handled[:undelayed] == list(range(40 - undelayed, 40))
