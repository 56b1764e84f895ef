"""A minimal XML-RPC client for supervisord's Unix socket (see http://xmlrpc.com/spec.md).

The standard library's client imports HTTP, TLS and email parsing, which adds 2.5 MB to a process
that must stay small. Each call uses one HTTP/1.0 connection, so the response ends at end of file.
"""

import socket
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

ANSWER_BYTES_MAX = 1_048_576
READ_BYTES = 65_536
OK = b"200"


class XMLRPCFaultError(Exception):
    """An XML-RPC fault. `number` is one of supervisord's fault codes."""

    def __init__(self, number: int, text: str) -> None:
        super().__init__(text)
        self.number = number


def call_xmlrpc_method(
    path: Path, method: str, arguments: tuple[str | bool, ...], timeout_s: float
) -> Any:
    """Call an XML-RPC method on the Unix socket at `path` and return its result.

    Only string and boolean arguments are supported. `timeout_s` applies to each socket operation.

    Raises:
        XMLRPCFaultError: The server returned a fault.
        OSError: The server is not responding.
        ValueError: The response is not valid XML-RPC.
    """
    response = _send_request_and_read_response(path, _encode_request(method, arguments), timeout_s)
    head, _, body = response.partition(b"\r\n\r\n")
    if head.split(b" ", 2)[1:2] != [OK]:
        raise ValueError(f"unexpected status line {head[:80]!r}")
    try:
        return _parse_response(ET.fromstring(body))  # noqa: S314 (trusted local input from supervisord)
    except (ET.ParseError, TypeError, IndexError) as error:
        raise ValueError(f"invalid XML-RPC response: {error}") from None


def _encode_request(method: str, arguments: tuple[str | bool, ...]) -> bytes:
    params = "".join(
        f"<param><value>{_encode_value(argument)}</value></param>" for argument in arguments
    )
    body = (
        f"<methodCall><methodName>{method}</methodName><params>{params}</params></methodCall>"
    ).encode()
    head = f"POST /RPC2 HTTP/1.0\r\nContent-Type: text/xml\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


def _encode_value(argument: str | bool) -> str:  # noqa: FBT001 (a value, not a switch)
    if isinstance(argument, bool):
        return f"<boolean>{argument:d}</boolean>"
    text = argument.replace("&", "&amp;").replace("<", "&lt;")
    return f"<string>{text}</string>"


def _send_request_and_read_response(path: Path, request: bytes, timeout_s: float) -> bytes:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(timeout_s)
        connection.connect(str(path))
        connection.sendall(request)
        response = bytearray()
        while chunk := connection.recv(READ_BYTES):
            response += chunk
            if len(response) > ANSWER_BYTES_MAX:
                raise ValueError("the response is too large")
        return bytes(response)


def _parse_response(response: ET.Element) -> Any:
    fault = response.find("fault/value")
    if fault is not None:
        details = _parse_value(fault)
        raise XMLRPCFaultError(int(details["faultCode"]), str(details["faultString"]))
    result = response.find("params/param/value")
    if result is None:
        raise ValueError("the response has neither a result nor a fault")
    return _parse_value(result)


def _parse_value(value: ET.Element) -> Any:
    if not len(value):  # a value without a type is a string
        return value.text or ""
    typed = value[0]
    match typed.tag:
        case "int" | "i4":
            return int(typed.text or "")
        case "boolean":
            return typed.text == "1"
        case "array":
            return [_parse_value(item) for item in typed.iterfind("data/value")]
        case "struct":
            return {member.findtext("name"): _parse_value(member[1]) for member in typed}
        case _:
            return typed.text or ""
