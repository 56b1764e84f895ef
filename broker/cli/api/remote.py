"""API clients for `--node` (another socket, or a loopback port) and `--print-request`."""

import os
import shlex
import socket
import sys
from pathlib import Path
from typing import override
from urllib.parse import urlsplit

import click
import msgspec

from broker.cli.api.client import APIClient
from broker.cli.terminal import user_input
from broker.cli.user_files import expand_user_path
from broker.common.errors import BadCredentialError, FileRejectedError, MeshError, UnavailableError
from broker.common.sentences import Command, Sentence
from broker.common.text import decode_text, remove_whitespace
from broker.wire.base import RedactedRepr

SOCKET_PREFIX = "unix:"
TOKEN_VARIABLE = "CERTMESH_TOKEN_FILE"
TOKEN_BYTES_MAX = 4096
LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})


class TCPAPIClient(APIClient):
    """Client for the admin API on the dashboard port. It uses plain HTTP, so loopback only."""

    def __init__(self, address: tuple[str, int], timeout_ms: int, token_file: Path) -> None:
        host, port = address
        super().__init__(Path(), timeout_ms, _build_unreachable_error(f"{host}:{port}"))
        self._address = address
        self._token_file = token_file

    @override
    def connect(self, timeout_s: float) -> socket.socket:
        return socket.create_connection(self._address, timeout_s)

    @override
    def build_headers(self) -> dict[str, str]:
        """Return the Host header, and an Authorization header with the API token.

        Raises:
            BadCredentialError: The token file cannot be read.
        """
        token = _read_token(self._token_file)
        host, port = self._address
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        return {"Host": authority, "Authorization": f"Bearer {token}"}

    @property
    @override
    def curl_arguments(self) -> str:
        """The `curl` arguments. The shell reads the token from its file, so it is never printed."""
        host, port = self._address
        file = shlex.quote(str(self._token_file))
        return f'-H "Authorization: Bearer $(cat {file})" http://{host}:{port}'


def _read_token(file: Path) -> str:
    hint = Sentence(t"to create a token, {Command('certmesh token create', on='that node')}")
    try:
        token = remove_whitespace(decode_text(user_input.read_bytes(file, TOKEN_BYTES_MAX)))
        token.encode("ascii")
    except user_input.UnreadableError as error:
        raise BadCredentialError(error.message, hint=hint) from None
    except FileRejectedError, ValueError:
        raise BadCredentialError(f"{file} does not contain a valid token", hint=hint) from None
    return token


class PrintRequestClient(APIClient):
    """Client for `--print-request`: prints each request as a `curl` command and sends only GETs."""

    def __init__(self, api: APIClient) -> None:
        self._api = api

    @override
    def request[R: msgspec.Struct](
        self, method: str, path: str, response_type: type[R], body: msgspec.Struct | None = None
    ) -> R:
        """Print the request. Send it if it is a GET; otherwise exit with status 0."""
        sys.stderr.write(
            f"curl {_format_curl_options(method, body)}{self._api.curl_arguments}{path}\n"
        )
        if method != "GET":
            raise click.exceptions.Exit(0)
        return self._api.request(method, path, response_type, body)


def create_client_for_node(node: str, timeout_ms: int, operator: str) -> APIClient:
    """Create a client for the address given with `--node`.

    Raises:
        click.UsageError: The address is invalid or not loopback, or no token file is set.
    """
    if node.startswith(SOCKET_PREFIX):
        path = expand_user_path(node.removeprefix(SOCKET_PREFIX))
        return APIClient(path, timeout_ms, _build_unreachable_error(str(path)), operator)
    url = urlsplit(node)
    if url.scheme != "http" or url.hostname not in LOOPBACK or not url.port:
        raise click.UsageError(
            f"--node must be unix:PATH or http://127.0.0.1:PORT, not {node}; to reach another "
            "host, use a tunnel (ssh -L 7641:127.0.0.1:7641 HOST)"
        )
    file = os.environ.get(TOKEN_VARIABLE, "")
    if not file:
        raise click.UsageError(
            f"{node} requires an API token: set {TOKEN_VARIABLE} to the token file"
        )
    return TCPAPIClient((url.hostname or "", url.port), timeout_ms, expand_user_path(file))


def _build_unreachable_error(address: str) -> MeshError:
    return UnavailableError(f"cannot connect to {address}", hint="check that the node is running")


def _format_curl_options(method: str, body: msgspec.Struct | None) -> str:
    method_option = "" if method == "GET" else f"-X {method} "
    if body is None:
        return method_option
    # Never print a body that contains secrets: have curl read it from stdin.
    text = (
        "@-" if isinstance(body, RedactedRepr) else shlex.quote(msgspec.json.encode(body).decode())
    )
    return f"{method_option}-H 'Content-Type: application/json' -d {text} "
