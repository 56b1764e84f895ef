"""Tests for the minimal XML-RPC client, checked against the standard library's implementation."""

import contextlib
import socket
import threading
import xmlrpc.client
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from broker.common.runtime.paths import Paths
from broker.common.runtime.xmlrpc import XMLRPCFaultError, call_xmlrpc_method
from tests.support.polling import PATIENCE_S

TABLE = [
    {"name": "a<b&c", "group": "g", "pid": 17, "statename": "RUNNING", "exitstatus": -1},
    {"name": "", "group": "g", "pid": 0, "statename": "STOPPED", "exitstatus": 0, "spawnerr": ""},
]


@contextmanager
def running_xmlrpc_server(path: Path, answer: Callable[[bytes], bytes]) -> Iterator[None]:
    """Serve one XML-RPC request on the Unix socket at `path`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        listener.listen(1)

        def serve_one_request() -> None:
            connection, _ = listener.accept()
            with connection:
                request = b""
                while not request.endswith(b"</methodCall>"):
                    request += connection.recv(65_536)
                # The client disconnects from an oversized response.
                with contextlib.suppress(BrokenPipeError):
                    connection.sendall(answer(request.partition(b"\r\n\r\n")[2]))

        thread = threading.Thread(target=serve_one_request)
        thread.start()
        yield
        thread.join(PATIENCE_S)


def make_http_200_response(body: str) -> bytes:
    """Wrap `body` in an HTTP 200 response, as supervisord does."""
    return b"HTTP/1.0 200 OK\r\nContent-Type: text/xml\r\n\r\n" + body.encode()


@pytest.mark.parametrize("result", [TABLE, [], True, "text", 4, [["x", 1], {"a": False}]])
def test_call_decodes_every_type_that_supervisord_returns(paths: Paths, result: Any) -> None:
    answer = xmlrpc.client.dumps((result,), methodresponse=True)
    with running_xmlrpc_server(paths.supervisor_socket, lambda _: make_http_200_response(answer)):
        assert call_xmlrpc_method(paths.supervisor_socket, "m", (), PATIENCE_S) == result


def test_call_escapes_arguments(paths: Paths) -> None:
    seen: list[Any] = []

    def record_call_and_return_true(request: bytes) -> bytes:
        seen.append(xmlrpc.client.loads(request.decode()))
        return make_http_200_response(xmlrpc.client.dumps((True,), methodresponse=True))

    with running_xmlrpc_server(paths.supervisor_socket, record_call_and_return_true):
        call_xmlrpc_method(
            paths.supervisor_socket, "supervisor.startProcess", ("a<b>&c:d", False), PATIENCE_S
        )
    assert seen == [(("a<b>&c:d", False), "supervisor.startProcess")]


def test_fault_response_raises_fault_error_with_its_code(paths: Paths) -> None:
    fault = xmlrpc.client.dumps(xmlrpc.client.Fault(6, "SHUTDOWN_STATE"))
    with (
        running_xmlrpc_server(paths.supervisor_socket, lambda _: make_http_200_response(fault)),
        pytest.raises(XMLRPCFaultError, match="SHUTDOWN_STATE") as caught,
    ):
        call_xmlrpc_method(paths.supervisor_socket, "m", (), PATIENCE_S)
    assert caught.value.number == 6


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"HTTP/1.0 500 Internal Server Error\r\n\r\nno",
        b"HTTP/1.0 200 OK\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\n<methodResponse/>",
        b"HTTP/1.0 200 OK\r\n\r\n<methodResponse><params><param><value><int>x</int>",
        b"HTTP/1.0 200 OK\r\n\r\n" + b"x" * 1_100_000,
    ],
)
def test_malformed_or_oversized_response_raises_value_error_or_os_error(
    paths: Paths, answer: bytes
) -> None:
    with (
        running_xmlrpc_server(paths.supervisor_socket, lambda _: answer),
        pytest.raises((ValueError, OSError)),
    ):
        call_xmlrpc_method(paths.supervisor_socket, "m", (), PATIENCE_S)


@pytest.mark.long
def test_missing_or_silent_server_raises_os_error(paths: Paths) -> None:
    with pytest.raises(OSError, match="No such file"):
        call_xmlrpc_method(paths.supervisor_socket, "m", (), PATIENCE_S)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as deaf:
        deaf.bind(str(paths.supervisor_socket))
        deaf.listen(1)
        with pytest.raises(TimeoutError):
            call_xmlrpc_method(paths.supervisor_socket, "m", (), 0.1)
