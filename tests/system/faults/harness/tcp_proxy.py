"""A TCP proxy in front of a node, used to inject partitions and latency."""

import asyncio
import contextlib
import threading
from collections.abc import Coroutine
from typing import Any

from tests.support.asyncio_server import stop_listening

Address = tuple[str, int]

CHUNK_BYTES = 65_536
CLOSE_S = 5.0


class TCPProxy:
    """A TCP proxy that forwards connections from `front` to `back` on a background thread.

    When cut, it resets existing and new connections, like an unplugged host behind a router. When
    delayed, it holds back every chunk.
    """

    def __init__(self, front: Address, back: Address) -> None:
        self._front = front
        self._back = back
        self._delay_s = 0.0
        self._is_cut = False
        self._open: set[asyncio.StreamWriter] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._run_event_loop, name=f"wire-{front[0]}", daemon=True
        )
        self._bound = threading.Event()
        self._bind_error = ""
        self._thread.start()
        self._bound.wait(CLOSE_S)
        if self._bind_error:
            raise OSError(self._bind_error)

    def cut(self) -> None:
        """Reset open connections and reject new ones."""
        self._run_on_proxy_thread(self._reset_connections())

    def set_forwarding_delay(self, seconds: float) -> None:
        """Delay every forwarded chunk by `seconds`."""
        self._delay_s = seconds

    def restore_normal_forwarding(self) -> None:
        """Resume forwarding without delay."""
        self._is_cut = False
        self._delay_s = 0.0

    def close(self) -> None:
        """Close all connections and stop the proxy thread."""
        if self._thread.is_alive():
            self._run_on_proxy_thread(self._reset_connections())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(CLOSE_S)

    def _run_on_proxy_thread(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(CLOSE_S)

    async def _reset_connections(self) -> None:
        self._is_cut = True
        for writer in tuple(self._open):
            writer.transport.abort()

    def _run_event_loop(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            server = self._loop.run_until_complete(
                asyncio.start_server(self._handle_connection, *self._front)
            )
        except OSError as error:
            self._bind_error = str(error)
            self._loop.close()
            return
        finally:
            self._bound.set()
        self._loop.run_forever()
        self._loop.run_until_complete(stop_listening(server))
        self._loop.run_until_complete(self._cancel_tasks())
        self._loop.close()

    async def _cancel_tasks(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if self._is_cut:
            writer.transport.abort()
            return
        try:
            upstream = await asyncio.open_connection(*self._back)
        except OSError:
            writer.transport.abort()
            return
        await asyncio.gather(
            self._forward_stream(reader, upstream[1]), self._forward_stream(upstream[0], writer)
        )

    async def _forward_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._open.add(writer)
        try:
            while chunk := await reader.read(CHUNK_BYTES):
                if self._delay_s:
                    await asyncio.sleep(self._delay_s)
                writer.write(chunk)
                await writer.drain()
            if writer.can_write_eof():
                writer.write_eof()
        except OSError:
            writer.transport.abort()
        finally:
            self._open.discard(writer)
            with contextlib.suppress(OSError):
                writer.close()
