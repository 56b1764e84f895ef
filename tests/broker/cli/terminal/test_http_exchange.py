"""The command line's HTTP exchange with the admin API."""

import socket

import pytest

from broker.cli.api.exchange import InvalidHTTPError, Response, encode_request, read_response

LIMIT = 10


def read(raw: bytes) -> Response:
    client, server = socket.socketpair()
    with client, server:
        server.sendall(raw)
        server.shutdown(socket.SHUT_WR)
        return read_response(client, LIMIT)


@pytest.mark.parametrize(
    ("rest", "body"),
    [
        (b"Content-Length: 2\r\n\r\nokextra", b"ok"),
        (b"Content-Length: 0\r\n\r\nextra", b""),
        (b"\r\nuntil EOF", b"until EOF"),
        (b"\r\n" + b"x" * 50, b"x" * (LIMIT + 1)),
        (b"Content-Length: 999999999999\r\n\r\n" + b"x" * 50, b"x" * (LIMIT + 1)),
    ],
)
def test_body_ends_at_its_length_or_eof_or_past_the_limit(rest: bytes, body: bytes) -> None:
    response = read(b"HTTP/1.0 429 Too Many Requests\r\nRetry-After: 3\r\n" + rest)
    assert (response.status, response.headers["retry-after"], response.body) == (429, "3", body)


@pytest.mark.parametrize(
    "raw", [b"", b"HTTP/1.0 200 OK\r\nA: b", b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nok"]
)
def test_incomplete_response_counts_as_a_closed_connection(raw: bytes) -> None:
    with pytest.raises(ConnectionResetError):
        read(raw)


@pytest.mark.parametrize(
    "head",
    [
        b"",
        b"SSH-2.0-OpenSSH\r\n",
        b"HTTP/1.0 200 OK\r\nContent-Length: -1\r\n",
        b"HTTP/1.0 200 OK\r\n" + b"A: b\r\n" * 200,
        b"HTTP/1.0 200 OK\r\nA: " + b"b" * 9000 + b"\r\n",
    ],
    ids=["empty", "other protocol", "negative length", "many headers", "long header"],
)
def test_malformed_response_is_rejected(head: bytes) -> None:
    with pytest.raises(InvalidHTTPError):
        read(head + b"\r\n")


@pytest.mark.parametrize(("target", "value"), [("/a b", "x"), ("/é", "x"), ("/", "x\r\nB: y")])
def test_text_cannot_add_lines_to_a_request(target: str, value: str) -> None:
    with pytest.raises(InvalidHTTPError):
        encode_request("GET", target, {"A": value}, b"")
