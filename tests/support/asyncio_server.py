"""Stop an asyncio server without leaking the connections that it has just accepted."""

import asyncio


async def stop_listening(server: asyncio.Server) -> None:
    """Close the server once every accepted socket has its transport.

    asyncio creates the transport one loop iteration after `accept`. If the server is closed by
    then, that fails silently, and the socket causes a ResourceWarning in some later test.
    """
    for listener in server.sockets:
        server.get_loop().remove_reader(listener.fileno())
    await asyncio.sleep(0)
    server.close()
