"""A server that stops still answers the connections that it has accepted."""

import asyncio
import socket

import pytest
from aiohttp import web

from tests.support.polling import PATIENCE_S
from workers.shared.httpserver import connection
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.server import HTTPServer

FOREVER_S = 3600
LIMITS = HTTPServerLimits(
    body_bytes=2048, drain_s=FOREVER_S, header_s=FOREVER_S, keepalive_s=FOREVER_S
)


async def answer(_request):
    return web.Response(status=204)


async def send_during_shutdown(request):
    """Connect, send `request` once the server is stopping, and read until it disconnects."""
    server, listener = HTTPServer("check", answer, LIMITS), socket.create_server(("127.0.0.1", 0))
    server.open(listener, None)
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    try:
        async with asyncio.timeout(PATIENCE_S):
            closing = asyncio.create_task(server.close())
            while not any(one._is_closing for one in server._server.connections):  # noqa: ASYNC110
                await asyncio.sleep(0)
            writer.write(request)
            response = await reader.read()
            await closing
    finally:
        writer.close()
    return response


@pytest.mark.parametrize(
    ("request_text", "grace_s", "status_line"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", FOREVER_S, b"HTTP/1.1 204 No Content"),
        (b"", 0.01, b""),
    ],
    ids=["late", "silent"],
)
def test_shutdown_waits_briefly_for_a_first_request(
    monkeypatch, request_text, grace_s, status_line
):
    monkeypatch.setattr(connection, "FIRST_REQUEST_WAIT_S", grace_s)
    response = asyncio.run(send_during_shutdown(request_text))
    assert response.partition(b"\r\n")[0] == status_line
