"""Only one supervisord gets a node's socket, however close together two of them start."""

import errno
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

import pytest
from supervisor import loggers
from supervisor.http import supervisor_af_unix_http_server as UnixServer  # noqa: N812
from supervisor.medusa import asyncore_25 as asyncore

from broker.common.runtime.heap_sharing import HeapSharing
from tests.support.polling import POLL_S, eventually
from workers.shared.supervisord.preload import PreloadedPrograms
from workers.shared.supervisord.server_options import PreloadingServerOptions

REPLACES_SOCKET_WITHIN_S = 1.0
"""A stock supervisord removes a socket that seems stale, and binds its own after 0.3 s."""


@pytest.fixture(autouse=True)
def close_sockets(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the sockets that supervisord leaves to the end of its process."""
    with ExitStack() as opened:

        class ClosedAtEnd(socket.socket):
            def __init__(self, *args, **kwargs) -> None:
                super().__init__(*args, **kwargs)
                opened.enter_context(self)

        monkeypatch.setattr(socket, "socket", ClosedAtEnd)
        yield
        asyncore.socket_map.clear()


def open_socket(file: Path) -> None:
    options = PreloadingServerOptions(PreloadedPrograms(frozenset(), "", ""), HeapSharing.ACTIVE)
    options.logger = loggers.getLogger()
    options.rpcinterface_factories = []
    access = {"chmod": 0o700, "chown": (-1, -1), "username": None, "password": None}
    options.server_configs = [
        {"family": socket.AF_UNIX, "file": str(file), "section": "unix_http_server", **access}
    ]
    options.make_http_servers(type("Supervisord", (), {"options": options}))


@pytest.mark.long
def test_second_supervisord_leaves_a_socket_that_is_not_yet_listening(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    file = Path("supervisor.sock")
    listen = UnixServer.postbind
    second = []

    def start_second_then_listen(server: UnixServer) -> None:
        monkeypatch.setattr(UnixServer, "postbind", listen)
        second.append(pool.submit(open_socket, file))
        wait(second, REPLACES_SOCKET_WITHIN_S)
        listen(server)

    def serve_until_second_ends() -> bool:
        asyncore.poll(POLL_S)
        return second[0].done()

    monkeypatch.setattr(UnixServer, "postbind", start_second_then_listen)
    with ThreadPoolExecutor(1) as pool:
        open_socket(file)
        eventually(serve_until_second_ends)
    with pytest.raises(OSError, match=str(errno.EADDRINUSE)):
        second[0].result()
